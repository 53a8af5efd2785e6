//! `bellows stats`.

use std::collections::BTreeMap;
use std::time::Duration;

use bellows_proto::operator::{ReplicaUsage, StatsRequest, StatsResponse};
use clap::Args;
use serde::Serialize;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, views};
use crate::tenant_scope::{TenantFlags, TenantScope};
use crate::units;

const AFTER: &str = "\
Columns: CPU and the rates are averages over --interval. CPU% is the share of the replica's limit. PEAK is the highest memory use so \
far. READ and WRITTEN count block devices. RECEIVED and SENT count the replica's network, including headers and loopback.

Examples:
  bellows stats                          all replicas of the tenant
  bellows stats web --watch              the replicas of an app, updated until Ctrl-C
  bellows stats node-1                   all replicas on a node
  bellows stats 1-2-57 --interval 0s     a single reading, without rates

JSON: {replicas: [{id, app, tenant, node, attempt, cpu_us, memory_bytes, memory_peak_bytes, processes, read_bytes, written_bytes, \
received_bytes, sent_bytes, connections, frozen, cpu_limit_milli, memory_limit_bytes, rates: {interval_ms, cpu_milli, \
read_bytes_per_s, written_bytes_per_s, received_bytes_per_s, sent_bytes_per_s} or null}], unheard: [NODE]}; with --watch one such \
document per line";

/// Show the CPU, memory, disk and network use of replicas
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct StatsArgs {
    /// App name, replica id or node name [default: all replicas of the tenant]
    #[arg(value_name = "APP|REPLICA|NODE", conflicts_with = "all_tenants")]
    subject: Option<String>,

    /// Print a new table after every interval
    #[arg(short, long)]
    watch: bool,

    /// Time between two readings
    #[arg(long, value_name = "DURATION", value_parser = units::duration_ms, default_value = "1s")]
    interval: u64,

    #[command(flatten)]
    tenants: TenantFlags,
}

pub async fn run(arguments: StatsArgs, globals: &Globals) -> Result<(), Failure> {
    if arguments.watch && arguments.interval == 0 {
        return Err(Failure::usage("--watch needs an --interval longer than 0s"));
    }
    let mut connection = Connection::open(globals)?;
    let scope = if arguments.subject.is_some() {
        TenantScope::of(&globals.tenant)
    } else {
        arguments.tenants.or_current(&mut connection, globals).await?
    };
    let subject = arguments.subject.clone().unwrap_or_default();
    let request = StatsRequest { tenant: scope.requested(), subject, all_tenants: scope.is_all() };
    let mut before = read(&mut connection, &request).await?;
    if arguments.interval == 0 {
        return show(&StatsDocument::new(&before, None), &arguments, &scope, globals);
    }
    loop {
        tokio::time::sleep(Duration::from_millis(arguments.interval)).await;
        let now = read(&mut connection, &request).await?;
        show(&StatsDocument::new(&now, Some(&before)), &arguments, &scope, globals)?;
        if !arguments.watch {
            return Ok(());
        }
        before = now;
    }
}

async fn read(connection: &mut Connection, request: &StatsRequest) -> Result<StatsResponse, Failure> {
    connection.call(async |client| client.stats(request.clone()).await).await
}

#[derive(Serialize, Debug)]
struct StatsDocument {
    replicas: Vec<ReplicaStats>,
    unheard: Vec<String>,
}

#[derive(Serialize, Debug)]
struct ReplicaStats {
    id: String,
    app: String,
    tenant: Option<String>,
    node: String,
    attempt: u32,
    cpu_us: u64,
    memory_bytes: u64,
    memory_peak_bytes: Option<u64>,
    processes: u64,
    read_bytes: u64,
    written_bytes: u64,
    received_bytes: u64,
    sent_bytes: u64,
    connections: u64,
    frozen: bool,
    cpu_limit_milli: u64,
    memory_limit_bytes: u64,
    rates: Option<Rates>,
    #[serde(skip)]
    at_ms: u64,
}

#[derive(Serialize, Debug, PartialEq, Eq)]
struct Rates {
    interval_ms: u64,
    cpu_milli: u64,
    read_bytes_per_s: u64,
    written_bytes_per_s: u64,
    received_bytes_per_s: u64,
    sent_bytes_per_s: u64,
}

impl StatsDocument {
    fn new(now: &StatsResponse, before: Option<&StatsResponse>) -> Self {
        let earlier: Vec<ReplicaStats> =
            before.into_iter().flat_map(|before| &before.usages).map(ReplicaStats::new).collect();
        let earlier: BTreeMap<(&str, u32), &ReplicaStats> =
            earlier.iter().map(|row| ((&row.id[..], row.attempt), row)).collect();
        let with_rates = |usage: &ReplicaUsage| {
            let row = ReplicaStats::new(usage);
            let rates = earlier.get(&(&row.id[..], row.attempt)).and_then(|before| row.rates_since(before));
            ReplicaStats { rates, ..row }
        };
        Self { replicas: now.usages.iter().map(with_rates).collect(), unheard: now.unheard.clone() }
    }
}

impl ReplicaStats {
    fn new(row: &ReplicaUsage) -> Self {
        let usage = row.usage.unwrap_or_default();
        let limits = usage.limits.unwrap_or_default();
        Self {
            id: usage.replica.as_ref().map(views::replica_id).unwrap_or_default(),
            app: row.app.clone(),
            tenant: views::non_empty(row.tenant.clone()),
            node: row.node.clone(),
            attempt: usage.attempt,
            cpu_us: usage.cpu_us,
            memory_bytes: usage.memory_bytes,
            memory_peak_bytes: Some(usage.memory_peak_bytes).filter(|peak| *peak > 0),
            processes: usage.processes,
            read_bytes: usage.read_bytes,
            written_bytes: usage.written_bytes,
            received_bytes: usage.received_bytes,
            sent_bytes: usage.sent_bytes,
            connections: usage.connections,
            frozen: usage.frozen,
            cpu_limit_milli: limits.cpu_milli,
            memory_limit_bytes: limits.memory_bytes,
            rates: None,
            at_ms: usage.at_ms,
        }
    }

    /// Returns nothing if no time has passed. Both readings must be of the same attempt.
    fn rates_since(&self, before: &Self) -> Option<Rates> {
        let interval_ms = self.at_ms.checked_sub(before.at_ms).filter(|interval| *interval > 0)?;
        let per_second = |now: u64, before: u64| now.saturating_sub(before).saturating_mul(1_000) / interval_ms;
        Some(Rates {
            interval_ms,
            // 1,000 µs of CPU time in 1 ms are one CPU, which is 1,000 thousandths.
            cpu_milli: self.cpu_us.saturating_sub(before.cpu_us) / interval_ms,
            read_bytes_per_s: per_second(self.read_bytes, before.read_bytes),
            written_bytes_per_s: per_second(self.written_bytes, before.written_bytes),
            received_bytes_per_s: per_second(self.received_bytes, before.received_bytes),
            sent_bytes_per_s: per_second(self.sent_bytes, before.sent_bytes),
        })
    }
}

fn show(
    document: &StatsDocument,
    arguments: &StatsArgs,
    scope: &TenantScope,
    globals: &Globals,
) -> Result<(), Failure> {
    for node in &document.unheard {
        output::message!("warning: node {node} did not answer");
    }
    match (globals.json(), arguments.watch) {
        (true, true) => output::json_line(document),
        (true, false) => output::json(document),
        (false, _) => table(document, arguments, scope),
    }
}

fn table(document: &StatsDocument, arguments: &StatsArgs, scope: &TenantScope) -> Result<(), Failure> {
    let mut table = scope.table(&[
        "REPLICA",
        "APP",
        "NODE",
        ">CPU",
        ">CPU%",
        ">MEMORY",
        ">LIMIT",
        ">PEAK",
        ">PROCESSES",
        ">READ/s",
        ">WRITTEN/s",
        ">RECEIVED/s",
        ">SENT/s",
        "STATE",
    ]);
    for row in &document.replicas {
        let rate = |of: fn(&Rates) -> u64| row.rates.as_ref().map(of);
        let bytes = |of: fn(&Rates) -> u64| rate(of).map(units::show_bytes).unwrap_or_default();
        let share = rate(|rates| rates.cpu_milli).filter(|_| row.cpu_limit_milli > 0);
        let cells = vec![
            row.id.clone(),
            row.app.clone(),
            row.node.clone(),
            rate(|rates| rates.cpu_milli).map(units::show_cpu).unwrap_or_default(),
            share.map(|milli| format!("{}%", milli * 100 / row.cpu_limit_milli)).unwrap_or_default(),
            units::show_bytes(row.memory_bytes),
            units::show_bytes(row.memory_limit_bytes),
            row.memory_peak_bytes.map(units::show_bytes).unwrap_or_default(),
            row.processes.to_string(),
            bytes(|rates| rates.read_bytes_per_s),
            bytes(|rates| rates.written_bytes_per_s),
            bytes(|rates| rates.received_bytes_per_s),
            bytes(|rates| rates.sent_bytes_per_s),
            (if row.frozen { "frozen" } else { "running" }).to_owned(),
        ];
        table.row(scope.cells(row.tenant.as_deref().unwrap_or_default(), cells));
    }
    if arguments.watch {
        output::line("")?;
    }
    match &arguments.subject {
        // A node or a replica is not looked up in a tenant.
        Some(subject) => table.print(&format!("{subject} has no running replicas.")),
        None => scope.print(&table, "running replicas", ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bellows_proto::types::Usage;

    fn reading(attempt: u32, at_ms: u64, counter: u64) -> StatsResponse {
        let usage = Usage { attempt, at_ms, cpu_us: counter, sent_bytes: counter, ..Usage::default() };
        let usages = vec![ReplicaUsage { usage: Some(usage), app: "web".to_owned(), ..ReplicaUsage::default() }];
        StatsResponse { usages, unheard: Vec::new() }
    }

    #[test]
    fn rates_compare_two_readings_of_one_attempt() {
        let before = reading(1, 1_000, 500_000);
        let rates = |now: StatsResponse| StatsDocument::new(&now, Some(&before)).replicas.remove(0).rates;
        let half_a_cpu = rates(reading(1, 3_000, 1_500_000)).expect("two readings");
        assert_eq!((half_a_cpu.interval_ms, half_a_cpu.cpu_milli, half_a_cpu.sent_bytes_per_s), (2_000, 500, 500_000));
        assert_eq!(rates(reading(2, 3_000, 10)), None, "another attempt");
        assert_eq!(rates(reading(1, 1_000, 500_000)), None, "no time");
        assert_eq!(rates(reading(1, 2_000, 3)).expect("counters that were reset").cpu_milli, 0);
    }
}
