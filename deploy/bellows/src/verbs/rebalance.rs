//! `bellows rebalance`.

use bellows_proto::operator::{RebalanceRequest, RebalanceResponse, ReplicaMove};
use bellows_types::ReplicaId;
use clap::Args;
use serde_json::{Value, json};

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Table};

const AFTER: &str = "\
Rebalancing repairs `spread`, relieves nodes that stay overloaded, and fills nodes that are nearly empty. It is on in new clusters.

Examples:
  bellows rebalance --dry-run     show the moves, also while rebalancing is off
  bellows rebalance --on

JSON: {enabled, moves: [{replica, tenant, app, from, to, started, reason: {code, text}}]}";

/// Show the moves that even out the cluster, or turn them on or off
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
#[group(required = true, multiple = false)]
pub struct RebalanceArgs {
    /// Show the moves under way and those that would follow, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Let the leader move replicas by itself
    #[arg(long)]
    on: bool,
    /// Start no further moves
    #[arg(long)]
    off: bool,
}

pub async fn run(arguments: RebalanceArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let request = RebalanceRequest { enabled: (!arguments.dry_run).then_some(arguments.on) };
    let RebalanceResponse { enabled, moves } = connection.call(async |client| client.rebalance(request).await).await?;
    if globals.json() {
        return output::json(&json!({ "enabled": enabled, "moves": moves.iter().map(view).collect::<Value>() }));
    }
    output::line(if enabled {
        "Rebalancing is on."
    } else {
        "Rebalancing is off; `bellows rebalance --on` turns it on."
    })?;
    let mut table = Table::new(&["REPLICA", "APP", "FROM", "TO", "STATE", "REASON"]);
    for one in moves {
        let state = if one.started { "moving" } else { "planned" };
        let (id, app) = (replica_id(&one), format!("{}/{}", one.tenant, one.app));
        table.row(vec![id, app, one.from, one.to, state.to_owned(), one.reason.unwrap_or_default().text]);
    }
    table.print("No replica needs to move, or none can.")
}

fn replica_id(one: &ReplicaMove) -> String {
    one.replica.and_then(|id| ReplicaId::try_from(id).ok()).map(|id| id.to_string()).unwrap_or_default()
}

fn view(one: &ReplicaMove) -> Value {
    let reason = one.reason.as_ref().map(|reason| json!({ "code": reason.code, "text": reason.text }));
    json!({
        "replica": replica_id(one), "tenant": one.tenant, "app": one.app,
        "from": one.from, "to": one.to, "started": one.started, "reason": reason,
    })
}
