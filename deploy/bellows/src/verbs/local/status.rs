//! `bellows local status`.

use std::collections::BTreeMap;

use bellows_local::cluster::HostStatus;
use bellows_local::{Cluster, HostRole};
use bellows_proto::operator::ListNodesRequest;
use clap::Args;
use serde_json::json;

use super::failure;
use super::faults::show_rate;
use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::views::NodeView;
use crate::output::{self, Table};
use crate::{execution, units};

/// List the hosts with their processes and network faults
#[derive(Args, Debug)]
#[command(after_help = "\
Columns: PID is the process of the controller or agent, if it runs. PROCESSES counts all processes of the host, including replicas. NODE \
is the node's state in the cluster, if the controller answers.

Examples:
  bellows local status
  bellows local status -o json | jq -r '.[] | select(.alive | not) | .host'

JSON: a list of {host, role, address, alive, pid, processes, cut: null | [] (all others) | [host], rate_bits, loss_permille, node: \
null | {liveness, state, replicas, load_permille}}")]
pub struct LocalStatusArgs {}

pub fn run(cluster: &Cluster, globals: &Globals) -> Result<(), Failure> {
    let hosts = cluster.status().map_err(failure)?;
    let leads = hosts.iter().any(|seen| seen.host.role == HostRole::Member && seen.server.is_some());
    let nodes = if leads { execution::client(nodes(cluster, globals))? } else { BTreeMap::new() };
    if globals.json() {
        return output::json(&hosts.iter().map(|seen| document(seen, &nodes)).collect::<Vec<_>>());
    }
    table(&hosts, &nodes)
}

/// Returns nothing if the controller does not answer: the hosts are shown without it.
async fn nodes(cluster: &Cluster, globals: &Globals) -> Result<BTreeMap<String, NodeView>, Failure> {
    let globals = Globals { credential: Some(cluster.credential()), ..globals.clone() };
    let mut connection = Connection::open(&globals)?;
    let response = connection.call(async |client| client.list_nodes(ListNodesRequest {}).await).await;
    let nodes = response.map(|response| response.nodes).unwrap_or_default();
    Ok(nodes.into_iter().map(NodeView::from).map(|node| (node.node.clone(), node)).collect())
}

fn document(seen: &HostStatus, nodes: &BTreeMap<String, NodeView>) -> serde_json::Value {
    let node = nodes.get(seen.host.node_name()).map(|node| {
        json!({
            "liveness": node.liveness, "state": node.state,
            "replicas": node.replicas, "load_permille": node.load_permille,
        })
    });
    json!({
        "host": seen.host.name,
        "role": seen.host.role,
        "address": seen.host.address,
        "alive": seen.server.is_some(),
        "pid": seen.server,
        "processes": seen.processes,
        "cut": seen.cut,
        "rate_bits": seen.slow.rate_bits,
        "loss_permille": seen.slow.loss_permille,
        "node": node,
    })
}

fn table(hosts: &[HostStatus], nodes: &BTreeMap<String, NodeView>) -> Result<(), Failure> {
    let headings = ["HOST", "ADDRESS", "RUNS", ">PID", ">PROCESSES", "CUT FROM", ">RATE", ">LOSS", "NODE", ">LOAD"];
    let mut table = Table::new(&headings);
    for seen in hosts {
        let node = nodes.get(seen.host.node_name());
        table.row(vec![
            seen.host.name.to_string(),
            seen.host.address.to_string(),
            seen.host.role.verb().to_owned(),
            seen.server.map(|pid| pid.to_string()).unwrap_or_default(),
            seen.processes.to_string(),
            cut(seen),
            seen.slow.rate_bits.map(show_rate).unwrap_or_default(),
            seen.slow.loss_permille.map(|loss| units::show_permille(loss.into())).unwrap_or_default(),
            node.map(NodeView::state_text).unwrap_or_default(),
            node.map(|node| units::show_permille(node.load_permille.into())).unwrap_or_default(),
        ]);
    }
    table.print("There are no hosts.")
}

fn cut(seen: &HostStatus) -> String {
    match seen.cut.as_deref() {
        None => String::new(),
        Some([]) => "all others".to_owned(),
        Some(hosts) => hosts.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
    }
}
