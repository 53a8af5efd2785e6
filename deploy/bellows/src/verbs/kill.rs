//! `bellows kill`.

use bellows_proto::operator::KillReplicaRequest;
use bellows_types::ReplicaId;
use clap::Args;
use serde_json::json;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, views};

const AFTER: &str = "\
Example:
  bellows kill 1-2-57                    a worker that ignores SIGTERM, and keeps its capacity or its volume

The replica's job and its open requests are cut off. A replica that is not being stopped is refused.

JSON: {id}";

/// Kill a stopping replica at once, without time for its job
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct KillReplicaArgs {
    /// The replica's id
    replica: ReplicaId,
}

pub async fn run(KillReplicaArgs { replica }: KillReplicaArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let request = KillReplicaRequest { replica: Some(views::wire_replica_id(replica)) };
    connection.call(async |client| client.kill_replica(request).await).await?;
    output::result(globals, &json!({ "id": replica.to_string() }), &format!("{replica} killed"))
}
