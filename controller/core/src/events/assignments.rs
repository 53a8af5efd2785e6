//! Accepts a node's replicas only for apps that were given to it. A made-up replica would get the app's secrets and requests.
//!
//! Placements are not in the log. So each agent keeps a proof for each of its apps, and shows them to the next leader.

use std::collections::BTreeSet;

use bellows_types::{AppId, NodeId, Reason, ReplicaId};

use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::{Effect, EventKind, OrderAction};
use crate::input::ReplicaReport;

/// A node keeps about this many proofs of apps that have left it, so that the list is rarely sent again.
const SPARE_PROOFS: usize = 64;
/// Bounds the orders and events that one session can cause with made-up replicas.
const MAX_UNASSIGNED: usize = 4_096;

/// Takes in the proofs of a hello, and drops the allowances that lack one. `reported` has its replicas.
pub(super) fn take_proofs<'r>(
    ctx: &mut LeaderContext<'_>,
    node: NodeId,
    reported: impl Iterator<Item = &'r ReplicaReport>,
) {
    let Some(status) = ctx.state.node_mut(node) else { return };
    let mut allowances = std::mem::take(&mut status.facts.allowances);
    status.unassigned.clear();
    status.assigned.extend(std::mem::take(&mut status.facts.proven_apps));
    // Without accounts, all nodes are trusted.
    if !status.ever_heard && !ctx.model.access.requires_proofs() {
        status.assigned.extend(reported.map(|report| report.app).chain(allowances.iter().map(|one| one.app)));
    }
    allowances.retain(|one| may_report(&ctx.view(), node, one.app, one.id));
    if let Some(status) = ctx.state.node_mut(node) {
        status.facts.allowances = allowances;
    }
}

/// For apps with volumes and for runs, the log names the node. They do not depend on the agent's proofs.
pub(super) fn may_report(view: &ClusterView<'_>, node: NodeId, app: AppId, id: ReplicaId) -> bool {
    let is_unused_id = id.fence == view.state.fence && id.counter > view.state.last_replica;
    let is_recorded = view.model.apps.get(&app).is_some_and(|declared| {
        declared.active_specs().any(|spec| view.model.volume_node(spec) == Some(node))
            || declared.run.as_ref().and_then(|run| run.placed).is_some_and(|placed| placed.node == node)
    });
    !is_unused_id && (is_recorded || view.state.node(node).is_some_and(|status| status.assigned.contains(&app)))
}

/// Stops a replica without counting it. It may be a real one whose proof the agent has lost.
pub(super) fn reject(ctx: &mut LeaderContext<'_>, node: NodeId, report: &ReplicaReport) {
    let may_order = ctx.state.has_quorum && !ctx.model.observing;
    let Some(status) = ctx.state.node_mut(node).filter(|_| may_order) else { return };
    if status.unassigned.len() >= MAX_UNASSIGNED || !status.unassigned.insert(report.id) {
        return;
    }
    let is_first = status.unassigned.len() == 1;
    let text = format!(
        "node {} reports replica {}, which it was not given; it gets no requests or secrets, and is stopped",
        ctx.view().node_name(node),
        report.id
    );
    let reason = Reason::new("not_assigned", text);
    if is_first {
        ctx.emit(EventKind::Refused, EventSubject::node(node), reason.clone());
    }
    let grace = ctx.view().stop_times(report.app).0;
    ctx.order(node, report.id, OrderAction::Stop { only_if_idle: false, grace }, reason);
}

/// Forgets the apps that have left a node. It runs after a heartbeat, when the leader knows all replicas there.
pub(super) fn forget_unused(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let Some(status) = ctx.state.node(node) else { return };
    if status.assigned.len() <= status.replicas.len() + status.allowances.len() + SPARE_PROOFS {
        return;
    }
    let mut used: BTreeSet<AppId> = ctx.view().replicas_of_node(node).map(|replica| replica.app).collect();
    used.extend(status.allowances.values().map(|granted| granted.allowance.app));
    // The result of a run is reported until it is in the log.
    used.extend(status.assigned.iter().filter(|app| ctx.model.active_run(**app).is_some()));
    if let Some(status) = ctx.state.node_mut(node).filter(|status| status.assigned != used) {
        status.assigned = used;
        send(ctx, node);
    }
}

pub(super) fn send(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let Some(status) = ctx.state.node(node) else { return };
    let apps = status.assigned.iter().copied().collect();
    ctx.effects.extend(status.live_session().map(|session| Effect::Assignments { node, session: session.id, apps }));
}
