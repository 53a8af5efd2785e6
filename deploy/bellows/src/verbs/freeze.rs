//! `bellows freeze` and `bellows thaw`.

use bellows_proto::operator::{FreezeRequest, FreezeResponse};
use bellows_types::ReplicaId;
use clap::Args;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, views};
use crate::units;

const AFTER_FREEZE: &str = "\
Examples:
  bellows freeze 1-2-57                  a parked replica, which gets no new requests
  bellows freeze 1-2-57 --force          also one that serves: its requests wait until it is thawed

The replica stays frozen until `bellows thaw`, until it is unparked or stopped, or until its agent restarts.

JSON: {id, frozen, memory_before_bytes, memory_after_bytes}. The kernel reclaims file pages; other memory only with swap";

/// Suspend all processes of a parked replica and reclaim its memory
#[derive(Args, Debug)]
#[command(after_help = AFTER_FREEZE)]
pub struct FreezeArgs {
    /// The replica's id
    replica: ReplicaId,

    /// Also freeze a replica that receives requests
    #[arg(long)]
    force: bool,
}

/// Resume a frozen replica
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bellows thaw 1-2-57\n\nJSON: {id, frozen}")]
pub struct ThawArgs {
    /// The replica's id
    replica: ReplicaId,
}

pub async fn freeze(arguments: FreezeArgs, globals: &Globals) -> Result<(), Failure> {
    let FreezeArgs { replica, force } = arguments;
    let FreezeResponse { memory_before_bytes: before, memory_after_bytes: after } =
        set_frozen(replica, true, force, globals).await?;
    if globals.json() {
        return output::json(&serde_json::json!({
            "id": replica.to_string(), "frozen": true, "memory_before_bytes": before, "memory_after_bytes": after,
        }));
    }
    let (before, after) = (units::show_bytes(before), units::show_bytes(after));
    output::line(&format!("{replica} frozen; it uses {after} of memory instead of {before}"))
}

pub async fn thaw(arguments: ThawArgs, globals: &Globals) -> Result<(), Failure> {
    let replica = arguments.replica;
    set_frozen(replica, false, false, globals).await?;
    if globals.json() {
        return output::json(&serde_json::json!({ "id": replica.to_string(), "frozen": false }));
    }
    output::line(&format!("{replica} resumed"))
}

/// Idempotent, so the call may be retried.
async fn set_frozen(
    replica: ReplicaId,
    frozen: bool,
    force: bool,
    globals: &Globals,
) -> Result<FreezeResponse, Failure> {
    let mut connection = Connection::open(globals)?;
    let request = FreezeRequest { replica: Some(views::wire_replica_id(replica)), frozen, force };
    connection.call(async |client| client.freeze(request).await).await
}
