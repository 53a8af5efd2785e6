//! Records the shutdown that a node's heartbeats announce, and its end when they no longer do.
//!
//! Every heartbeat repeats the notice, so a lost proposal or a change of leader costs one heartbeat.

use bellows_types::NodeId;

use crate::context::LeaderContext;
use crate::model::command::Change;

/// Runs after each heartbeat of the node.
pub(super) fn reported(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let view = ctx.view();
    let time_left = view.state.node(node).and_then(|status| status.measured.shutdown_in);
    let announced = time_left.map(|time| view.now + time);
    let recorded = view.shutdown_of(node).map(|shutdown| shutdown.at);
    let is_news = match (announced, recorded) {
        (None, None) => return,
        // Heartbeats take different times to arrive.
        (Some(announced), Some(recorded)) => announced + view.limits.heartbeat < recorded,
        _ => true,
    };
    if is_news && view.state.has_quorum {
        ctx.propose(Change::SetShutdown { node, at: announced });
    }
    // The node's notice tells its agent how far the drain is.
    ctx.state.route_changes.changed_nodes.insert(node);
}
