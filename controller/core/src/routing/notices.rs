//! Tells each node whether it is being drained, and which other nodes it checks its links to.

use crate::context::LeaderContext;
use crate::effect::Effect;
use crate::events::node_ports;
use crate::ids::NodeId;
use crate::model::command::NodeState;
use crate::state::node::Liveness;
use crate::state::routes::{LinkPeer, NodeNotice};
use bellows_types::capability::NODE_NOTICES;

/// Each node checks the nodes with the next ids. Up to nine nodes all check each other; in a larger cluster the work grows with its size only.
const MAX_PEERS: usize = 8;

/// Sends the notices that have changed. Runs once in a tick at most, because it looks at every node.
pub fn send_notices(ctx: &mut LeaderContext<'_>) {
    if !std::mem::take(&mut ctx.state.route_changes.nodes_changed) {
        return;
    }
    // Each node that connects to a new leader would change the peers of eight others, so those wait for the last one.
    let is_ring_complete = !ctx.view().may_miss_replicas();
    ctx.state.route_changes.nodes_changed = !is_ring_complete;
    node_ports::collect(ctx);
    let linked =
        ctx.state.nodes().filter(|(_, status)| status.liveness != Liveness::Lost && !status.facts.ingress.is_empty());
    let mut ring: Vec<_> =
        linked.map(|(node, status)| LinkPeer { node, address: status.facts.ingress.clone() }).collect();
    ring.sort_by_key(|peer| peer.node);
    let nodes: Vec<NodeId> =
        ctx.state.nodes().filter(|(_, status)| status.facts.has(NODE_NOTICES)).map(|(node, _)| node).collect();
    for node in nodes {
        let draining =
            ctx.model.nodes.get(&node).is_some_and(|known| matches!(known.state, NodeState::Draining { .. }));
        let session = ctx.state.node_mut(node).and_then(|status| status.session.as_mut());
        let Some(session) = session.filter(|session| session.live) else { continue };
        let is_known = |sent: &NodeNotice| {
            sent.draining == draining && (!is_ring_complete || sent.peers.iter().eq(peers_of(node, &ring)))
        };
        if !session.notice.as_deref().is_some_and(is_known) {
            let notice = NodeNotice { draining, peers: peers_of(node, &ring).cloned().collect() };
            session.notice = Some(Box::new(notice.clone()));
            ctx.effects.push(Effect::Notice { node, session: session.id, notice });
        }
    }
}

fn peers_of(node: NodeId, ring: &[LinkPeer]) -> impl Iterator<Item = &LinkPeer> {
    let (before, after) = ring.split_at(ring.partition_point(|peer| peer.node <= node));
    after.iter().chain(before).filter(move |peer| peer.node != node).take(MAX_PEERS)
}
