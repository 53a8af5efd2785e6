//! Enforces the deadline of a node's drain. It is read when it has passed, so a drain that is cancelled or extended stops no job.

use bellows_types::reason::Reason;

use super::retire::{may_retire, retire};
use super::shutdown::stop_deadline;
use super::workers;
use crate::context::{ClusterView, LeaderContext};
use crate::ids::AppId;
use crate::placement::layers::files_fit_nowhere;
use crate::state::replica::{OwnershipStatus, Reachability, Replica, ReplicaSlot, RetirementCause, RetirementStage};

/// Stops an app's replicas on nodes whose drain deadline has passed, and its queue workers in time for that.
pub fn enforce_deadlines(ctx: &mut LeaderContext<'_>, app: AppId) {
    let stays = ctx.model.apps.get(&app).is_some_and(|declared| declared.has_volumes());
    let view = ctx.view();
    let is_drained = view.state.apps.get(&app).is_some_and(|status| {
        (status.counts.leaving() > 0 || status.has_discarded)
            && view.state.draining.iter().any(|node| status.per_node.contains_key(node))
    });
    if stays || !is_drained {
        return;
    }
    let replicas = view.replicas_of(app).filter(|(_, replica)| replica.ownership != OwnershipStatus::Orphan);
    // Like a volume, such files hold their replica until the server shuts down.
    let is_held = view.model.apps.get(&app).is_some_and(|declared| files_fit_nowhere(&view, declared));
    let replicas = replicas.filter(|(_, replica)| !is_held || view.shutdown_of(replica.node).is_some());
    let drained: Vec<_> = replicas.filter_map(|(slot, one)| Some((slot, stop_deadline(&view, one)?))).collect();
    for (slot, deadline) in drained {
        if ctx.now >= deadline {
            stop_now(ctx, slot);
        } else {
            // A new leader learns of the replica only after it has read the drain.
            ctx.plan_at(app, deadline);
            stop_queue_worker(ctx, slot);
        }
    }
}

fn stop_now(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let (view, replica, now) = (ctx.view(), ctx.state.replicas.at(slot), ctx.now);
    if may_retire(replica) || may_be_finishing_job(&view, replica) {
        let node = view.node_name(replica.node);
        let text = match view.shutdown_of(replica.node) {
            Some(shutdown) => format!("the server of node {node} shuts down in {}", shutdown.at - now),
            None => format!("the drain deadline of node {node} has passed"),
        };
        retire(ctx, slot, RetirementCause::Drained, Reason::new("drain_deadline", text), Some(now));
    } else if replica.retirement.as_ref().is_some_and(|retirement| retirement.deadline > now) {
        ctx.state.change(slot, |replica| replica.retirement.iter_mut().for_each(|one| one.deadline = now));
    }
}

/// Returns whether a stopping replica may have been given more than its `stop_grace`. This goes by the agent's report, because an
/// earlier leader or session may have ordered the stop.
fn may_be_finishing_job(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let has_only_grace =
        replica.retirement.as_ref().is_some_and(|one| one.stage == RetirementStage::Stopping && !one.after_job);
    // A new leader does not know what kind of app a removed one was.
    let may_take_jobs = || workers::is_worker(view, replica) || !view.model.apps.contains_key(&replica.app);
    replica.reachability == Reachability::Reachable && replica.is_stopping() && !has_only_grace && may_take_jobs()
}

/// See `workers::last_stop_in_drain`.
fn stop_queue_worker(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let (view, replica) = (ctx.view(), ctx.state.replicas.at(slot));
    let Some(at) = workers::last_stop_in_drain(&view, replica).filter(|_| may_retire(replica)) else { return };
    if ctx.now < at {
        return ctx.plan_at(replica.app, at);
    }
    let node = view.node_name(replica.node);
    let text = format!("node {node} is being drained, and a further job might not finish before its deadline");
    retire(ctx, slot, RetirementCause::Drained, Reason::new("drained", text), None);
}
