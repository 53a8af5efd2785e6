//! Detects lost nodes. A new leader treats silent nodes as unknown until they report or a grace period ends.

use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::{Effect, EventKind};
use crate::events::{sessions, traffic};
use crate::ids::{AppId, NodeId};
use crate::limits::Limits;
use crate::plan::{allowances, failures};
use crate::routing;
use crate::state::cluster::Timer;
use crate::state::node::{Liveness, NodeStatus};
use crate::state::replica::{Reachability, Replica, ReplicaSlot};
use bellows_types::app::DisconnectPolicy;
use bellows_types::reason::{Reason, count};
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;

/// Starts to watch a declared node.
pub fn add_node(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let name = ctx.model.nodes.get(&node).map_or("", |declared| &declared.name);
    ctx.state.node_names.set(node, name);
    ctx.state.add_node(node, NodeStatus::new(ctx.now));
    schedule_check(ctx, node);
}

/// Checks the node again when it could be late or lost.
pub fn schedule_check(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let Some(status) = ctx.state.node(node) else {
        return;
    };
    if status.liveness != Liveness::Lost {
        let lost = lost_at(status, &ctx.view());
        let late = status.heard + ctx.limits.node_late_after;
        let at = if late > ctx.now { lost.min(late) } else { lost };
        ctx.state.timers.insert((at, Timer::Node(node)));
    }
}

fn lost_at(status: &NodeStatus, view: &ClusterView<'_>) -> Timestamp {
    let mut at = status.heard + view.limits.node_lost_after;
    if !status.ever_heard {
        at = at.max(view.state.reports_due);
    }
    // Also after a report: it may have waited in a connection that the agent has given up.
    status.awaited_since.map_or(at, |since| at.max(since + view.limits.time_to_report(view.model.nodes.len())))
}

/// The leader has not read what agents have sent since this time, because it is overloaded or was paused. The silence
/// of a node says nothing about it meanwhile, and its agent may have to connect again.
///
/// Each node gets as long to report as with a new leader. Only the time in which the leader is not behind counts towards
/// that. It adds up for a node that stays silent, so repeated pauses hide no loss.
pub fn leader_behind(ctx: &mut LeaderContext<'_>, since: Timestamp) {
    if ctx.now < since + ctx.limits.heartbeat {
        return;
    }
    let since = since.max(std::mem::replace(&mut ctx.state.behind_at, ctx.now));
    let delay = ctx.now - since;
    // A wait that has ended does not begin again: the ingresses were told that all replicas are known.
    if since < ctx.state.reports_due && !ctx.state.route_changes.complete {
        ctx.state.reports_due = ctx.state.reports_due + delay;
    }
    for node in ctx.model.nodes.keys() {
        let Some(status) = ctx.state.node_mut(*node) else { continue };
        let still_awaited = status.awaited_since.filter(|awaited| status.heard < *awaited);
        status.awaited_since = Some(still_awaited.map_or(ctx.now, |awaited| awaited + delay));
    }
}

/// Declares the node late or lost if it was silent for too long.
pub fn check(ctx: &mut LeaderContext<'_>, node: NodeId) {
    sessions::accept_rival_after_timeout(ctx, node);
    let Some(status) = ctx.state.node(node) else {
        return;
    };
    if status.liveness == Liveness::Lost {
        return;
    }
    let silence = ctx.now - status.heard;
    if ctx.now < lost_at(status, &ctx.view()) {
        let (now, late) = (ctx.now, ctx.now >= status.heard + ctx.limits.node_late_after);
        if let Some(status) = ctx.state.node_mut(node) {
            status.late = late;
            if now >= status.recent_losses.1 {
                status.recent_losses.0 = 0;
            }
        }
        ctx.state.node_rank_changed(node);
        schedule_check(ctx, node);
        return;
    }
    let session = status.session.as_ref().map(|session| session.id);
    node_lost(ctx, node, silence);
    if let Some(session) = session {
        let why = format!("the controller received nothing for {silence}; connect again");
        ctx.effects.push(Effect::CloseSession { node, session, why, retry: true });
    }
}

fn node_lost(ctx: &mut LeaderContext<'_>, node: NodeId, silence: Millis) {
    let Some(status) = ctx.state.node_mut(node) else {
        return;
    };
    status.liveness = Liveness::Lost;
    status.session = None;
    let (heard, replicas) = (status.heard, count(status.replicas.len() as u64, "replica", "replicas"));
    let what = match status.ever_heard {
        true => format!("was silent for {silence}; it ran {replicas}"),
        false => format!("has not reported to this leader within {silence}"),
    };
    let text = format!("node {} {what}", ctx.view().node_name(node));
    ctx.emit(EventKind::NodeLost, EventSubject::node(node), Reason::new("node_lost", text));
    traffic::ingress_lost(ctx, node);
    allowances::release_all(ctx, node);
    ctx.state.cancel_bookings_on(node);
    ctx.state.node_changed(node);
    ctx.state.update_accounted();
    failures::note_loss(ctx);
    for slot in ctx.state.replicas_on(node) {
        replica_lost(ctx, slot, heard);
    }
    for slot in ctx.state.replicas_on(node) {
        routing::update_last_resorts(ctx, ctx.state.replicas.at(slot).app);
    }
    ctx.state.room_freed = true;
    // Replicas that were assumed to run on silent nodes may be missing now.
    ctx.plan_all();
}

fn replica_lost(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, heard: Timestamp) {
    let replica = ctx.state.replicas.at(slot);
    let app = replica.app;
    let until = presumed_running_until(ctx, replica, heard).filter(|until| *until > ctx.now);
    routing::keep_as_last_resort(ctx, slot);
    ctx.state.change(slot, |replica| {
        replica.reachability = until.map_or(Reachability::Lost, Reachability::PresumedRunning);
        replica.retirement = None;
    });
    if let Some(until) = until {
        ctx.plan_at(app, until);
    }
}

/// With `when_cut_off: stop_after` the agent ends the replica by itself. The margin allows for clocks that differ.
fn presumed_running_until(ctx: &LeaderContext<'_>, replica: &Replica, heard: Timestamp) -> Option<Timestamp> {
    match ctx.model.apps.get(&replica.app)?.current.spec.template.on_disconnect {
        DisconnectPolicy::KeepRunning => None,
        DisconnectPolicy::StopAfter(length) => Some(heard + length + ctx.limits.cut_off_margin),
    }
}

/// Treats replicas as lost whose agent must have ended them by now.
pub fn give_up_presumed(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(status) = ctx.state.apps.get(&app).filter(|status| status.counts.held > 0) else {
        return;
    };
    let slots: Vec<ReplicaSlot> = status.replicas.values().copied().collect();
    for slot in slots {
        let reachability = ctx.state.replicas.at(slot).reachability;
        if matches!(reachability, Reachability::PresumedRunning(until) if until <= ctx.now) {
            routing::give_up_last_resort(ctx, slot);
            ctx.state.change(slot, |replica| replica.reachability = Reachability::Lost);
        }
    }
}

/// The node sent its hello. A node that returns from a loss is ranked lower for a while.
pub fn node_up(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let (now, limits) = (ctx.now, ctx.limits);
    let Some(status) = ctx.state.node_mut(node) else {
        return;
    };
    let before = std::mem::replace(&mut status.liveness, Liveness::Up);
    status.heard = now;
    status.ever_heard = true;
    status.late = false;
    if before == Liveness::Lost {
        let losses = status.recent_losses.0 + 1;
        let until = now + Limits::doubled(limits.lost_node_penalty, limits.max_lost_node_penalty, losses);
        status.recent_losses = (losses, until);
        let text = format!("node {} is connected again", ctx.view().node_name(node));
        ctx.emit(EventKind::NodeReturned, EventSubject::node(node), Reason::new("node_returned", text));
    }
    set_reachability(ctx, node, |_| Reachability::Reachable);
    ctx.state.node_changed(node);
    ctx.state.room_freed = true;
    schedule_check(ctx, node);
}

/// The node has no session any more. Its replicas keep running.
pub fn node_silent(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let Some(status) = ctx.state.node_mut(node) else {
        return;
    };
    if status.liveness == Liveness::Up {
        status.liveness = Liveness::Unknown;
    }
    ctx.state.node_changed(node);
    traffic::ingress_silent(ctx, node);
    set_reachability(ctx, node, |before| match before {
        Reachability::Reachable => Reachability::Silent,
        other => other,
    });
    schedule_check(ctx, node);
}

fn set_reachability(ctx: &mut LeaderContext<'_>, node: NodeId, next: impl Fn(Reachability) -> Reachability) {
    for slot in ctx.state.replicas_on(node) {
        ctx.state.change(slot, |replica| replica.reachability = next(replica.reachability));
    }
}
