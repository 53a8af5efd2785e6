//! Keeps track of the ports that the agents' flags set, so that admission can refuse routes that would take them.
//!
//! A cluster with accounts stores them. A new leader could otherwise give a tenant the port of a node that is down.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::Millis;

use crate::context::LeaderContext;
use crate::ids::NodeId;
use crate::input::NodePorts;
use crate::model::command::Change;

/// Time for a commit to arrive before its proposal is repeated.
const REPEAT_AFTER: Millis = Millis(1_000);
/// Each different setting is one entry of the log. Further ones follow with the next repetition.
const MAX_ENTRIES_AT_ONCE: usize = 64;

/// Collects the different settings of the nodes, both reported and stored. Visits every node.
pub fn collect(ctx: &mut LeaderContext<'_>) {
    let reported = ctx.state.nodes().map(|(_, status)| &status.facts.ports);
    let stored = ctx.model.nodes.values().map(|node| &node.ports);
    // `collect` would sort the settings of all nodes, although few differ.
    let mut different = BTreeSet::<&NodePorts>::new();
    different.extend(reported.chain(stored));
    ctx.state.node_ports.settings = different.into_iter().cloned().collect();
}

pub fn reported(ctx: &mut LeaderContext<'_>, ports: NodePorts) {
    ctx.state.node_ports.settings.insert(ports);
    ctx.state.node_ports.may_be_unrecorded = true;
}

/// Proposes the reported ports that differ from the stored ones. Visits every node, but only after a change.
///
/// A cluster that has never had an account or a quota stores none.
pub fn record(ctx: &mut LeaderContext<'_>) {
    let known = &ctx.state.node_ports;
    if ctx.model.access.version == 0 || !known.may_be_unrecorded || ctx.now < known.record_due {
        return;
    }
    let mut unrecorded = BTreeMap::<&NodePorts, Vec<NodeId>>::new();
    for (node, status) in ctx.state.nodes().filter(|(_, status)| status.ever_heard) {
        if ctx.model.nodes.get(&node).is_some_and(|stored| stored.ports != status.facts.ports) {
            unrecorded.entry(&status.facts.ports).or_default().push(node);
        }
    }
    let entries = unrecorded.into_iter().take(MAX_ENTRIES_AT_ONCE);
    let changes: Vec<_> = entries.map(|(ports, nodes)| Change::RecordPorts { nodes, ports: ports.clone() }).collect();
    ctx.state.node_ports.may_be_unrecorded = !changes.is_empty();
    ctx.state.node_ports.record_due = ctx.now + REPEAT_AFTER;
    changes.into_iter().for_each(|change| ctx.propose(change));
}

/// Has the nodes compared again, because an agent may have reported other ports since the proposal.
pub fn recorded(ctx: &mut LeaderContext<'_>) {
    ctx.state.node_ports.may_be_unrecorded = true;
    ctx.state.route_changes.nodes_changed = true;
}
