//! `bellows quota`.

use bellows_proto::access::{ListQuotasRequest, SetQuotaRequest};
use bellows_proto::types::Quota;
use clap::{Args, Subcommand};

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::views::QuotaView;
use crate::output::{self, Table};
use crate::tenant_scope::TenantFlags;
use crate::units;

#[derive(Subcommand, Debug)]
pub enum QuotaCommand {
    /// Set limits of a tenant; its other limits stay
    #[command(
        after_help = "Example:\n  bellows quota set shop --replicas 50 --cpu 20 --memory 32Gi\n\nJSON: one entry of `bellows quota ls`"
    )]
    Set {
        /// The tenant [default: that of --tenant]
        #[arg(value_name = "TENANT")]
        name: Option<String>,
        #[command(flatten)]
        limits: QuotaFlags,
    },
    /// List quotas, as used/limit
    #[command(after_help = "Example:\n  bellows quota ls\n\n\
        JSON: a list of {tenant, limits, used}, both as {replicas, cpu_milli, memory_bytes, volume_bytes, disk_bytes, priority}")]
    Ls(TenantFlags),
    /// Remove the limits of a tenant
    #[command(
        after_help = "Example:\n  bellows quota rm shop --only cpu,memory\n\nJSON: one entry of `bellows quota ls`"
    )]
    Rm {
        /// The tenant [default: that of --tenant]
        #[arg(value_name = "TENANT")]
        name: Option<String>,
        /// Remove only these limits
        #[arg(long, value_name = "LIMIT", value_delimiter = ',', value_parser = ["replicas", "cpu", "memory", "volumes", "disk", "priority"])]
        only: Vec<String>,
    },
}

#[derive(Args, Debug)]
#[group(required = true)]
pub struct QuotaFlags {
    /// Replicas of all apps and runs
    #[arg(long, value_name = "NUMBER")]
    replicas: Option<u64>,
    /// Sum of their `resources.cpu`, for example 20 or 500m
    #[arg(long, value_parser = units::cpu_milli)]
    cpu: Option<u64>,
    /// Memory that they reserve or use, for example 32Gi
    #[arg(long, value_name = "SIZE", value_parser = size)]
    memory: Option<u64>,
    /// Sum of the sizes of all volumes
    #[arg(long, value_name = "SIZE", value_parser = size)]
    volumes: Option<u64>,
    /// Sum of the tenant's images, and of the size limits of its logs and of its writable layers on disk
    #[arg(long, value_name = "SIZE", value_parser = size)]
    disk: Option<u64>,
    /// Highest `priority` of an app. Without it, a positive priority counts as 0
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    priority: Option<i32>,
}

fn size(text: &str) -> Result<u64, String> {
    if text == "0" { Ok(0) } else { units::bytes(text) }
}

pub async fn run(command: QuotaCommand, connection: &mut Connection, globals: &Globals) -> Result<(), Failure> {
    let (name, set, remove) = match command {
        QuotaCommand::Ls(tenants) => {
            let request = ListQuotasRequest { tenant: tenants.or_named(connection).requested() };
            let quotas = connection.call_access(async |client| client.list_quotas(request.clone()).await).await?.quotas;
            let quotas: Vec<_> = quotas.into_iter().map(QuotaView::from).collect();
            return if globals.json() { output::json(&quotas) } else { table(quotas) };
        }
        QuotaCommand::Set { name, limits: QuotaFlags { replicas, cpu, memory, volumes, disk, priority } } => (
            name,
            Some(Quota {
                replicas,
                cpu_milli: cpu,
                memory_bytes: memory,
                volume_bytes: volumes,
                disk_bytes: disk,
                priority,
                ..Quota::default()
            }),
            None,
        ),
        QuotaCommand::Rm { name, only } => {
            let mark = |limit| (only.is_empty() || only.iter().any(|named| named == limit)).then_some(0);
            let [replicas, cpu_milli, memory_bytes, volume_bytes] = ["replicas", "cpu", "memory", "volumes"].map(mark);
            (
                name,
                None,
                Some(Quota {
                    replicas,
                    cpu_milli,
                    memory_bytes,
                    volume_bytes,
                    disk_bytes: mark("disk"),
                    priority: mark("priority").and(Some(0)),
                    ..Quota::default()
                }),
            )
        }
    };
    let request = SetQuotaRequest { tenant: name.unwrap_or_else(|| globals.tenant.clone()), set, remove };
    let quota = QuotaView::from(connection.call_access(async |client| client.set_quota(request.clone()).await).await?);
    if globals.json() { output::json(&quota) } else { table(vec![quota]) }
}

fn table(quotas: Vec<QuotaView>) -> Result<(), Failure> {
    let mut table = Table::new(&["TENANT", ">REPLICAS", ">CPU", ">MEMORY", ">VOLUMES", ">DISK", ">PRIORITY"]);
    for QuotaView { tenant, limits, used } in quotas {
        table.row(vec![
            tenant,
            cell(used.replicas, limits.replicas, |count| count.to_string()),
            cell(used.cpu_milli, limits.cpu_milli, units::show_cpu),
            cell(used.memory_bytes, limits.memory_bytes, units::show_bytes),
            cell(used.volume_bytes, limits.volume_bytes, units::show_bytes),
            cell(used.disk_bytes, limits.disk_bytes, units::show_bytes),
            cell(used.priority, limits.priority, |priority| priority.to_string()),
        ]);
    }
    table.print("No tenant has a quota. `bellows quota set` gives it one.")
}

fn cell<T: Copy + PartialOrd>(used: Option<T>, limit: Option<T>, show: fn(T) -> String) -> String {
    let text = [used, limit].map(|amount| amount.map_or("-".to_owned(), show)).join("/");
    if limit.is_some() && used > limit { format!("{text} (over)") } else { text }
}
