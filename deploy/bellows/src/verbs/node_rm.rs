//! `bellows node rm`.

use bellows_proto::operator::RemoveNodeRequest;
use clap::Args;
use serde_json::json;

use crate::connection::{self, Connection};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;

const AFTER: &str = "\
If the server is still running, run `bellows drain NODE --wait` first. A removed node needs a new token to join again. Its volumes \
are stranded until then, or until they are restored elsewhere.

Examples:
  bellows node rm n1 --dry-run           name the volumes that would be stranded
  bellows node rm n1

JSON: {id, node, state: \"removed\", stranded_volumes}; the state is null with --dry-run";

/// Remove a node that will not return; its replicas are replaced at once
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct NodeRmArgs {
    /// The node's name
    node: String,
    /// Only name the volumes that would be stranded
    #[arg(long)]
    dry_run: bool,
}

pub async fn run(arguments: NodeRmArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let NodeRmArgs { node, dry_run } = arguments;
    let request = RemoveNodeRequest { node: node.clone(), idempotency_key: connection::idempotency_key(), dry_run };
    let response = connection.call(async |client| client.remove_node(request.clone()).await).await?;
    let volumes = response.stranded_volumes;
    let (state, done, are) =
        if dry_run { (None, "would be removed", "would be") } else { (Some("removed"), "removed", "are") };
    let stranded = format!(
        "
These volumes {are} stranded: {}. They return when the server joins again; `bellows volume restore` replaces them.",
        volumes.join(", ")
    );
    let text = format!("{node} {done}{}", if volumes.is_empty() { "" } else { &stranded });
    let view = json!({ "id": format!("n{}", response.id), "node": node, "state": state, "stranded_volumes": volumes });
    output::result(globals, &view, &text)
}
