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
  bellows node rm n1 --dry-run           name the data that would be stranded
  bellows node rm n1

JSON: {id, node, state: \"removed\", stranded_volumes, stranded_services}; the state is null with --dry-run";

/// Remove a node that will not return; its replicas are replaced at once
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct NodeRmArgs {
    /// The node's name
    node: String,
    /// Only name the data that would be stranded
    #[arg(long)]
    dry_run: bool,
}

pub async fn run(arguments: NodeRmArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let NodeRmArgs { node, dry_run } = arguments;
    let request = RemoveNodeRequest { node: node.clone(), idempotency_key: connection::idempotency_key(), dry_run };
    let response = connection.call(async |client| client.remove_node(request.clone()).await).await?;
    let (volumes, services) = (response.stranded_volumes, response.stranded_services);
    let (state, done, are) =
        if dry_run { (None, "would be removed", "would be") } else { (Some("removed"), "removed", "are") };
    let mut text = format!("{node} {done}");
    if !volumes.is_empty() {
        text += &format!(
            "\nThese volumes {are} stranded: {}. They return when the server joins again; `bellows volume restore` replaces them.",
            volumes.join(", ")
        );
    }
    if !services.is_empty() {
        text += &format!(
            "\nThe files that these services wrote outside volumes {are} stranded: {}. If the server joins again, a Compose service that has written nothing since returns to them; `bellows orphan ls` lists those of the others. A change of its image, command or environment before that deletes them.",
            services.join(", ")
        );
    }
    let view = json!({
        "id": format!("n{}", response.id), "node": node, "state": state, "stranded_volumes": volumes, "stranded_services": services,
    });
    output::result(globals, &view, &text)
}
