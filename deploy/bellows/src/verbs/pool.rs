//! `bellows pool`.

use bellows_proto::operator::{ListPoolsRequest, Pool, ResumePoolsRequest};
use bellows_types::pool::HourlyPrice;
use clap::Subcommand;
use serde_json::{Value, json};

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Table};
use crate::units::{show_bytes, show_cpu};

pub const AFTER: &str = "\
Pools are set with `bellows controller --pools FILE`, one YAML document for each:

  name: burst
  size: {cpu: 4, memory: 15Gi}      # what one server offers to replicas
  labels: {zone: a}
  price: 0.12                       # of one server for one hour, in any currency
  spot: true                        # the cloud can take servers back, so they get no volumes
  min: 0
  max: 20
  headroom: 20%                     # or a number of servers
  join_timeout: 10m
  unneeded_after: 5m
  provider: [/usr/local/bin/my-provider]      # is run with `create KEY`, `delete KEY` and `list`

The package has providers for AWS EC2 and Hetzner in /usr/share/bellows/providers.

Example:
  bellows pool ls";

#[derive(Subcommand, Debug)]
pub enum PoolCommand {
    /// List the pools and their servers
    #[command(
        after_help = "Columns: PRICE is that of one server for one hour. COST/H is what the pool's servers cost now, including those that are starting or being deleted. Both need a `price`.\n\nExample:\n  bellows pool ls\n\nJSON: a list of {pool, cpu_milli, memory_bytes, labels, min, max, price, spot, hourly_cost, problems, servers: [{key, state, detail}]}"
    )]
    Ls,
    /// Let the pools delete servers again after a restored backup
    #[command(
        after_help = "Adopt the nodes of `bellows orphan ls` first: those that a pool has added become its servers again.\n\nExample:\n  bellows pool resume\n\nJSON: as `bellows pool ls`"
    )]
    Resume,
}

pub async fn run(command: PoolCommand, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let pools = match command {
        PoolCommand::Ls => connection.call(async |client| client.list_pools(ListPoolsRequest {}).await).await?.pools,
        PoolCommand::Resume => {
            connection.call(async |client| client.resume_pools(ResumePoolsRequest {}).await).await?.pools
        }
    };
    if globals.json() { output::json(&pools.iter().map(view).collect::<Value>()) } else { print(&pools) }
}

fn view(pool: &Pool) -> Value {
    let servers: Value =
        pool.servers.iter().map(|one| json!({ "key": one.key, "state": one.state, "detail": one.detail })).collect();
    let amount = |millionths: Option<u64>| millionths.map(|millionths| millionths as f64 / HourlyPrice::UNIT as f64);
    json!({
        "pool": pool.name, "cpu_milli": pool.size.map(|size| size.cpu_milli),
        "memory_bytes": pool.size.map(|size| size.memory_bytes), "labels": pool.labels,
        "min": pool.min, "max": pool.max, "problems": pool.problems, "servers": servers,
        "price": amount(pool.price_millionths), "spot": pool.spot, "hourly_cost": amount(pool.hourly_cost_millionths),
    })
}

fn print(pools: &[Pool]) -> Result<(), Failure> {
    let mut table =
        Table::new(&["POOL", ">SERVERS", ">MIN", ">MAX", ">CPU", ">MEMORY", "SPOT", ">PRICE", ">COST/H", "LABELS"]);
    let amount = |millionths: Option<u64>| millionths.map_or("-".to_owned(), |amount| HourlyPrice(amount).to_string());
    let mut servers = Table::new(&["SERVER", "STATE", "DETAIL"]);
    for pool in pools {
        let (cpu, memory) =
            pool.size.map(|size| (show_cpu(size.cpu_milli), show_bytes(size.memory_bytes))).unwrap_or_default();
        let labels: Vec<String> = pool.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        table.row(vec![
            pool.name.clone(),
            pool.servers.len().to_string(),
            pool.min.to_string(),
            pool.max.to_string(),
            cpu,
            memory,
            if pool.spot { "yes" } else { "no" }.to_owned(),
            amount(pool.price_millionths),
            amount(pool.hourly_cost_millionths),
            labels.join(" "),
        ]);
        pool.servers.iter().for_each(|one| servers.row(vec![one.key.clone(), one.state.clone(), one.detail.clone()]));
        pool.problems.iter().for_each(|problem| output::message!("warning: pool {}: {problem}", pool.name));
    }
    table.print("There are no node pools; `bellows pool --help` shows how to add one.")?;
    if pools.iter().all(|pool| pool.servers.is_empty()) {
        return Ok(());
    }
    output::line("")?;
    servers.print("")
}
