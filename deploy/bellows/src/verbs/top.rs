//! `bellows top`.

use bellows_proto::operator::ListAppsRequest;
use clap::{Args, ValueEnum};
use serde::Serialize;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::listing::ListFlags;
use crate::output::Table;
use crate::tenant_scope::{TenantFlags, TenantScope};
use crate::units;

/// Show the busiest apps of all tenants that you may see; in a terminal, until Ctrl-C
#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  bellows top --sort requests\n\nJSON: a list of {app, tenant, wanted, ready, cpu_milli, memory_bytes, requests_per_second, errors_per_second, p99_ms}"
)]
pub struct TopArgs {
    /// What decides the order
    #[arg(long, value_enum, default_value = "cpu")]
    sort: SortBy,
    /// Number of rows
    #[arg(short = 'n', long, default_value_t = 20)]
    rows: usize,
    #[command(flatten)]
    tenants: TenantFlags,
    #[command(flatten)]
    list: ListFlags,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum SortBy {
    Cpu,
    Memory,
    Requests,
    Errors,
}

#[derive(Serialize)]
struct TopRow {
    app: String,
    tenant: String,
    wanted: u32,
    ready: u32,
    cpu_milli: u64,
    memory_bytes: u64,
    requests_per_second: f64,
    errors_per_second: f64,
    /// 0 without requests.
    p99_ms: f64,
}

pub async fn run(mut arguments: TopArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let scope = arguments.tenants.all(&connection);
    arguments.list.watch |= crate::output::is_terminal() && !globals.json();
    let key = |row: &TopRow| match arguments.sort {
        SortBy::Cpu => row.cpu_milli as f64,
        SortBy::Memory => row.memory_bytes as f64,
        SortBy::Requests => row.requests_per_second,
        SortBy::Errors => row.errors_per_second,
    };
    let fetch = async || {
        let mut rows = Vec::new();
        for app in connection.call(async |client| client.list_apps(ListAppsRequest::default()).await).await?.apps {
            let used = app.used.unwrap_or_default();
            let row = TopRow {
                app: app.name,
                tenant: app.tenant,
                wanted: app.wanted,
                ready: app.ready,
                cpu_milli: used.cpu_milli,
                memory_bytes: used.memory_bytes,
                requests_per_second: app.requests_per_second,
                errors_per_second: app.errors_per_second,
                p99_ms: f64::from(app.latency_p99_us) / 1e3,
            };
            rows.extend(arguments.list.selects(&row, app.spec.as_ref().map(|spec| &spec.labels)).then_some(row));
        }
        rows.sort_by(|a, b| key(b).total_cmp(&key(a)));
        rows.truncate(arguments.rows);
        Ok(rows)
    };
    arguments.list.print(globals, fetch, |rows| table(rows, &scope)).await
}

fn table(rows: &[TopRow], scope: &TenantScope) -> Result<(), Failure> {
    let mut table = Table::new(&["TENANT", "APP", "READY", ">CPU", ">MEMORY", ">REQUESTS/S", ">5XX/S", ">P99 MS"]);
    for row in rows {
        let mut cells = vec![
            row.tenant.clone(),
            row.app.clone(),
            format!("{}/{}", row.ready, row.wanted),
            units::show_cpu(row.cpu_milli),
            units::show_bytes(row.memory_bytes),
        ];
        cells.extend([row.requests_per_second, row.errors_per_second].map(|value| format!("{value:.1}")));
        cells.push(if row.p99_ms > 0.0 { format!("{:.1}", row.p99_ms) } else { "-".to_owned() });
        table.row(cells);
    }
    scope.print(&table, "apps", "")
}
