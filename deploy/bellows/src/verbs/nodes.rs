//! `bellows nodes`.

use bellows_proto::operator::ListNodesRequest;
use clap::Args;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::listing::ListFlags;
use crate::output::Table;
use crate::output::views::NodeView;
use crate::{output, units};

const AFTER: &str = "\
Columns: STATE is active, cordoned or draining, followed by `unknown` (no report since the leader changed), `down`, or `unreachable` (by other nodes). LOAD is \
used/capacity of the scarcer resource. CPU and MEMORY are used/capacity. DECLARED is the sum of the `resources` of its replicas. \
STATE also names a limit of the kernel that allows no more replicas, and says `upgrade this node` if an outdated agent gets none.

Examples:
  bellows nodes
  bellows nodes -o json | jq -r '.[] | select(.ready) | .node'

JSON: a list of {id, node, ready, liveness: up|unknown|down, state: active|cordoned|draining, replicas, load_permille, load_age_ms, \
pressure_permille, headroom, limited_by, capacity: {cpu_milli, memory_bytes}, used, declared, labels, version, architecture: amd64|arm64, link_address, needs_upgrade, \
broken_links: [{from, cause}]}";

/// List nodes with their load
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct NodesArgs {
    #[command(flatten)]
    list: ListFlags,
}

pub async fn run(arguments: NodesArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let fetch = async || {
        let nodes = connection.call(async |client| client.list_nodes(ListNodesRequest {}).await).await?.nodes;
        Ok(nodes
            .into_iter()
            .map(NodeView::from)
            .filter(|node| arguments.list.selects(node, Some(&node.labels)))
            .collect())
    };
    arguments.list.print(globals, fetch, table).await
}

fn table(nodes: &[NodeView]) -> Result<(), Failure> {
    let mut table = Table::new(&[
        "NODE",
        "STATE",
        ">REPLICAS",
        ">LOAD",
        ">CPU",
        ">MEMORY",
        ">DECLARED",
        "VERSION",
        "ARCH",
        "LABELS",
    ]);
    for node in nodes {
        let labels: Vec<String> = node.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        table.row(vec![
            node.node.clone(),
            match &node.limited_by {
                Some(limit) if node.headroom == Some(0) => format!("{}, out of {limit}", node.state_text()),
                _ if node.needs_upgrade => format!("{}, upgrade this node", node.state_text()),
                _ => node.state_text(),
            },
            node.replicas.to_string(),
            units::show_permille(u64::from(node.load_permille)),
            format!("{}/{}", units::show_cpu(node.used.cpu_milli), units::show_cpu(node.capacity.cpu_milli)),
            format!("{}/{}", units::show_bytes(node.used.memory_bytes), units::show_bytes(node.capacity.memory_bytes)),
            format!("{} {}", units::show_cpu(node.declared.cpu_milli), units::show_bytes(node.declared.memory_bytes)),
            node.version.clone(),
            node.architecture.clone().unwrap_or_default(),
            labels.join(" "),
        ]);
    }
    table.print("There are no nodes. `bellows token` shows how a server joins.")?;
    for node in nodes {
        let (Some(link), Some(address)) = (node.broken_links.first(), &node.link_address) else { continue };
        output::line(&format!("{} cannot reach {} at {address}: {}", link.from, node.node, link.cause))?;
    }
    Ok(())
}
