//! What the shutdown of a node's server adds to its drain: earlier stops, and all replacements at once.

use bellows_types::reason::Reason;
use bellows_types::report::ShutdownProgress;
use bellows_types::{AppId, Millis, NodeId, Timestamp};

use super::retire::{drain_deadline, is_retirable, retire};
use super::workers::stop_grace;
use crate::context::{ClusterView, LeaderContext};
use crate::placement::layers::services_to_move;
use crate::state::replica::{OwnershipStatus, Reachability, Replica, ReplicaRole, RetirementCause};

/// Returns when the drain of its node stops a replica, even if it is busy or has no replacement.
///
/// Before a shutdown, that leaves time for the order to arrive and for the replica's `stop_grace`. The first half of the
/// notice always remains for the replacement to start.
pub fn stop_deadline(view: &ClusterView<'_>, replica: &Replica) -> Option<Timestamp> {
    let deadline = drain_deadline(view, replica.node)?;
    let Some(shutdown) = view.shutdown_of(replica.node) else { return Some(deadline) };
    let half = Millis((shutdown.at - shutdown.noticed).0 / 2);
    let lead = (stop_grace(view, replica) + view.limits.node_late_after).min(half);
    Some(deadline.min(Timestamp(shutdown.at.0 - lead.0)))
}

/// Counts an app's replicas that wait for a replacement on nodes that shut down. No budget delays those replacements.
pub fn replicas_to_replace(view: &ClusterView<'_>, app: AppId) -> u32 {
    let Some(status) = view.state.apps.get(&app).filter(|status| status.counts.outdated > 0) else { return 0 };
    if !status.leaving_per_node.keys().any(|node| view.shutdown_of(*node).is_some()) {
        return 0;
    }
    let waits = |replica: &Replica| {
        replica.role == ReplicaRole::Outdated
            && replica.reachability != Reachability::Lost
            && replica.retirement.is_none()
            && !replica.is_stopping()
            && !replica.is_standby()
            && view.shutdown_of(replica.node).is_some()
    };
    view.replicas_of(app).map(|(_, replica)| u32::from(waits(replica))).sum()
}

/// Stops a replica whose files a volume or its stored layer has yet to get, because the shutdown would delete them.
pub fn save_files(ctx: &mut LeaderContext<'_>, app: AppId) {
    let view = ctx.view();
    if view.state.draining.is_empty() {
        return;
    }
    let loses_files = |one: &Replica| {
        view.shutdown_of(one.node).is_some() && (view.has_files_to_save(app, one.node) || is_unstored(&view, one))
    };
    let unsaved = view.replicas_of(app).filter(|(_, one)| is_retirable(one) && loses_files(one));
    for slot in unsaved.map(|(slot, _)| slot).collect::<Vec<_>>() {
        let reason = Reason::new("drain_deadline", "its server shuts down, and only a stop saves its files");
        retire(ctx, slot, RetirementCause::Drained, reason, Some(ctx.now));
    }
}

fn is_unstored(view: &ClusterView<'_>, replica: &Replica) -> bool {
    replica.ownership != OwnershipStatus::Orphan && view.state.volumes.unstored(replica.node).contains(&replica.id)
}

/// Returns `None` unless the node's server shuts down.
pub fn progress(view: &ClusterView<'_>, node: NodeId) -> Option<ShutdownProgress> {
    view.shutdown_of(node)?;
    let stays = |replica: &Replica| {
        replica.ownership == OwnershipStatus::Orphan
            || view.model.apps.get(&replica.app).is_some_and(|declared| declared.has_volumes())
    };
    let unsaved =
        view.model.volumes.iter().filter(|(key, volume)| volume.node == node && view.files_for(key).is_some());
    let mut progress = ShutdownProgress { replicas: unsaved.map(|_| 1).sum(), ..ShutdownProgress::default() };
    let failed_copies = view.state.volumes.unstored(node).iter().filter(|id| view.state.replicas.get(**id).is_none());
    progress.replicas += failed_copies.map(|_| 1).sum::<u32>();
    for app in services_to_move(view, node) {
        progress.replicas += 1;
        progress.without_capacity += u32::from(!view.state.volumes.layer_moves.contains_key(&app));
    }
    for replica in view.replicas_of_node(node) {
        if is_unstored(view, replica) {
            progress.replicas += 1;
        } else if !stays(replica) {
            progress.replicas += 1;
            progress.without_capacity += u32::from(lacks_capacity(view, replica));
        }
    }
    Some(progress)
}

/// Returns whether nothing is under way that would let the replica stop before its deadline.
fn lacks_capacity(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let Some((declared, status)) = view.model.apps.get(&replica.app).zip(view.state.apps.get(&replica.app)) else {
        return false;
    };
    let is_ending = replica.retirement.is_some() || replica.is_stopping();
    let has_starting_replica = status.counts.current > status.counts.current_ready;
    let may_get_capacity = view.state.bookings.has_app(replica.app)
        || view.state.pools.pools.iter().any(|pool| pool.spec.suits(&declared.serving().spec));
    status.unplaced.is_some() && !is_ending && !has_starting_replica && !may_get_capacity
}
