//! Tells each node whether it is being drained, how far its shutdown is, and which other nodes it checks its links to.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use crate::context::LeaderContext;
use crate::effect::Effect;
use crate::events::node_ports;
use crate::ids::NodeId;
use crate::plan::shutdown;
use crate::state::node::Liveness;
use crate::state::routes::{LinkPeer, NodeNotice};

/// Each node checks the nodes with the next ids. Up to nine nodes all check each other; in a larger cluster the work grows with its size only.
const MAX_PEERS: usize = 8;

/// Sends the notices that have changed. Runs once in a tick at most, so that the changes of many nodes share a notice.
pub fn send_notices(ctx: &mut LeaderContext<'_>) {
    if std::mem::take(&mut ctx.state.route_changes.nodes_changed) {
        node_ports::collect(ctx);
    }
    let mut due = std::mem::take(&mut ctx.state.route_changes.changed_nodes);
    for node in &due {
        update_ring(ctx, *node);
    }
    // Each node that connects to a new leader changes the peers of eight others, so those wait for the last one.
    if !ctx.view().may_miss_replicas() {
        due.append(&mut ctx.state.route_changes.outdated_peers);
    }
    for node in due {
        send_notice(ctx, node);
    }
}

fn update_ring(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let status = ctx.state.node(node).filter(|status| status.liveness != Liveness::Lost);
    let address = status.map(|status| status.facts.ingress.clone()).filter(|address| !address.is_empty());
    let changes = &mut ctx.state.route_changes;
    if changes.link_ring.get(&node) == address.as_ref() {
        return;
    }
    match address {
        Some(address) => changes.link_ring.insert(node, address),
        None => changes.link_ring.remove(&node),
    };

    // Every node from the eighth before it in the ring checks it, also one that is not in the ring itself.
    let ring = &changes.link_ring;
    let before = ring.range(..node).rev().chain(ring.range((Excluded(node), Unbounded)).rev());
    let first = before.map(|(first, _)| *first).nth(MAX_PEERS - 1);
    let declared = &ctx.model.nodes;
    let earlier = declared.range(..node).rev().chain(declared.range((Excluded(node), Unbounded)).rev());
    for (other, _) in earlier {
        changes.outdated_peers.insert(*other);
        if Some(*other) == first {
            break;
        }
    }
}

fn send_notice(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let draining = ctx.state.draining.contains(&node);
    let peers = peers_of(node, &ctx.state.route_changes.link_ring);
    let notice = NodeNotice { draining, peers, shutdown: shutdown::progress(&ctx.view(), node) };
    let status = ctx.state.node_mut(node);
    let Some(session) = status.and_then(|status| status.session.as_mut()).filter(|session| session.live) else {
        return;
    };
    if session.notice.as_deref() != Some(&notice) {
        session.notice = Some(Box::new(notice.clone()));
        ctx.effects.push(Effect::Notice { node, session: session.id, notice });
    }
}

fn peers_of(node: NodeId, ring: &BTreeMap<NodeId, String>) -> Vec<LinkPeer> {
    let next = ring.range((Excluded(node), Unbounded)).chain(ring.range(..node)).take(MAX_PEERS);
    next.map(|(node, address)| LinkPeer { node: *node, address: address.clone() }).collect()
}
