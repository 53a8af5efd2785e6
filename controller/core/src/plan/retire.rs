//! Retires replicas: park, wait until the owner reports them idle, stop if still idle. At the deadline they are stopped anyway.

use std::cmp::Reverse;

use crate::capacity::ledger::is_pledged;
use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::{EventKind, OrderAction};
use crate::ids::{AppId, NodeId};
use crate::input::{Activity, Lifecycle};
use crate::model::command::NodeState;
use crate::plan::victims::{keeper_of_files, spread_domain, spread_of, victims};
use crate::plan::{standby, trial, workers};
use crate::rules::{RetirementCost, retirement_cost};
use crate::state::replica::{
    OwnershipStatus, Reachability, Replica, ReplicaRole, ReplicaSlot, Retirement, RetirementCause, RetirementStage,
};
use bellows_types::reason::SCALE_DOWN;
use bellows_types::reason::{ROOM, Reason};
use bellows_types::time::Timestamp;

/// Standby replicas are not among the candidates, because their end does not change the supply.
pub fn may_retire(replica: &Replica) -> bool {
    is_retirable(replica) && !replica.is_standby()
}

/// A replica on a silent node is never stopped, and neither is an orphan.
pub fn is_retirable(replica: &Replica) -> bool {
    replica.reachability == Reachability::Reachable
        && replica.retirement.is_none()
        && replica.ownership.counts()
        && replica.observed.lifecycle < Lifecycle::Stopping
}

/// Retires up to so many current and outdated replicas.
pub fn retire_surplus(ctx: &mut LeaderContext<'_>, app: AppId, current: u32, outdated: u32) {
    for (count, current) in [(current, true), (outdated, false)] {
        if count == 0 {
            continue;
        }
        let role = if current { ReplicaRole::Current } else { ReplicaRole::Outdated };
        for slot in victims(&ctx.view(), app, role, count as usize) {
            if current {
                trial::accept_first_revision(ctx, app, slot);
                // It has no requests to wait for, so it need not be parked first.
                if ctx.state.replicas.at(slot).was_never_ready() && standby::take_in(ctx, slot, true) {
                    continue;
                }
            }
            let (cause, reason) = retirement_reason(&ctx.view(), slot, current);
            retire(ctx, slot, cause, reason, None);
        }
    }
}

fn retirement_reason(view: &ClusterView<'_>, slot: ReplicaSlot, current: bool) -> (RetirementCause, Reason) {
    let replica = view.state.replicas.at(slot);
    let app = replica.app;
    if let Some(paused) = view.model.apps.get(&app).filter(|declared| current && view.is_paused(declared)) {
        let text = match paused.is_stopped_for_run() {
            _ if paused.runs.is_stopped => "an operator has stopped its app",
            _ if paused.runs.has_exited => "another replica of its program has exited for good",
            true => "`before_release` of the next revision may not run beside it",
            false => "its volume is being moved or restored; see `bellows operation ls`",
        };
        return (RetirementCause::Surplus, Reason::new(SCALE_DOWN, text));
    }
    if current {
        let running = view.state.apps.get(&app).map_or(0, |status| status.counts.current);
        let text = format!("{} wanted, {running} running; {}", view.wanted(app), cost_text(replica));
        return (RetirementCause::Surplus, Reason::new(SCALE_DOWN, text));
    }
    if drain_deadline(view, replica.node).is_some() {
        let state = match replica.was_never_ready() {
            _ if view.state.volumes.layer_moves.contains_key(&app) => "it stops so that its files can move",
            true => "it was never ready",
            false => "its replacement is ready",
        };
        let text = format!("node {} is being drained; {state}", view.node_name(replica.node));
        return (RetirementCause::Drained, Reason::new("drained", text));
    }
    if let Some(reason) = view.state.apps.get(&app).and_then(|status| status.to_replace.get(&replica.id)) {
        return (RetirementCause::Drained, reason.clone());
    }
    let serving = view.model.apps.get(&app).map(|declared| declared.serving());
    let moved = view.state.apps.get(&app).and_then(|status| status.moves.running.get(&replica.id));
    if let Some(moved) = moved.filter(|_| serving.is_some_and(|one| one.runs_like(replica.revision))) {
        let text = format!("{}; it is replaced on {}", moved.reason.text, view.node_name(moved.to));
        return (RetirementCause::Moved, Reason { text, ..moved.reason.clone() });
    }
    let number = serving.map_or(0, |serving| serving.number.0);
    let text = format!("revision {number} replaces revision {}", replica.revision);
    (RetirementCause::Outdated, Reason::new("outdated", text))
}

fn cost_text(replica: &Replica) -> String {
    match retirement_cost(replica) {
        RetirementCost::NeverReady => "it was never ready".to_owned(),
        RetirementCost::Parked => "it is already parked and gets no new requests".to_owned(),
        RetirementCost::Unready => "it is not ready".to_owned(),
        RetirementCost::Idle(Reverse(seconds)) => format!("it has been idle for {seconds} s"),
        RetirementCost::Busy(requests) => {
            format!("none is idle, and it has the fewest requests ({requests})")
        }
        RetirementCost::Marked => "none is idle, and all hold their busy mark".to_owned(),
    }
}

pub fn drain_deadline(view: &ClusterView<'_>, node: NodeId) -> Option<Timestamp> {
    match view.model.nodes.get(&node)?.state {
        NodeState::Draining { deadline } => Some(deadline),
        _ => None,
    }
}

/// Starts a retirement. A replica that was never ready is stopped without being parked, unless it holds its mark. Its owner still
/// rejects the stop if it has become ready or busy meanwhile.
pub fn retire(
    ctx: &mut LeaderContext<'_>,
    slot: ReplicaSlot,
    cause: RetirementCause,
    reason: Reason,
    deadline: Option<Timestamp>,
) {
    let replica = ctx.state.replicas.at(slot);
    let (id, node, app) = (replica.id, replica.node, replica.app);
    let never_ready = replica.was_never_ready() && !replica.observed.busy_mark;
    let grace = workers::stop_grace(&ctx.view(), replica);
    let deadline = deadline.unwrap_or(ctx.now + workers::drain_time(&ctx.view(), replica));
    let after_job = match cause {
        _ if never_ready => {
            let is_unused_room = reason.code == ROOM && cause != RetirementCause::Preempted;
            let job_time = workers::job_time_when_idle(&ctx.view(), replica, is_unused_room);
            workers::stop_after_job(&ctx.view(), replica, deadline.min(ctx.now + job_time))
        }
        // An idle surplus replica is parked first, because demand may return.
        RetirementCause::Surplus | RetirementCause::Moved => None,
        _ => workers::stop_after_job(&ctx.view(), replica, deadline),
    };
    let (stage, action) = if deadline <= ctx.now || !ctx.rules.park_first {
        (RetirementStage::Stopping, OrderAction::Stop { only_if_idle: false, grace })
    } else if let Some(action) = after_job {
        (RetirementStage::Stopping, action)
    } else if never_ready {
        (RetirementStage::StoppingIfIdle, OrderAction::Stop { only_if_idle: true, grace })
    } else {
        (RetirementStage::Parking, OrderAction::Park)
    };
    let after_job = matches!(action, OrderAction::StopAfterJob { .. });
    let Some(order) = ctx.order(node, id, action, reason.clone()) else {
        return;
    };
    let kind = if stage == RetirementStage::Parking { EventKind::Parked } else { EventKind::Stopping };
    ctx.emit(kind, EventSubject::replica(app, id, node), reason.clone());
    let retirement = Retirement { cause, reason, since: ctx.now, deadline, stage, never_ready, after_job, order };
    ctx.state.change(slot, |replica| replica.retirement = Some(Box::new(retirement)));
    ctx.plan_at(app, deadline);
}

/// Takes the next step of each retirement of an app.
pub fn advance_all(ctx: &mut LeaderContext<'_>, app: AppId) {
    let mut idle_ones = None;
    for slot in retiring(&ctx.view(), app) {
        advance(ctx, slot, &mut idle_ones);
    }
}

fn retiring(view: &ClusterView<'_>, app: AppId) -> Vec<ReplicaSlot> {
    let Some(status) = view.state.apps.get(&app) else {
        return Vec::new();
    };
    status.retiring.iter().filter_map(|id| status.replicas.get(id)).copied().collect()
}

/// `idle_ones`: see `swap_for_idle`.
fn advance(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, idle_ones: &mut Option<Vec<ReplicaSlot>>) {
    let replica = ctx.state.replicas.at(slot);
    let Some(retirement) = &replica.retirement else {
        return;
    };
    if replica.reachability != Reachability::Reachable || replica.observed.lifecycle >= Lifecycle::Stopping {
        return;
    }
    if workers::is_overtaken_by_release(&ctx.view(), replica, retirement) {
        continue_as_outdated(ctx, slot);
        return advance(ctx, slot, idle_ones);
    }
    let idle = matches!(replica.observed.activity, Activity::Idle { .. });
    let deadline = workers::deadline(&ctx.view(), replica, retirement);
    let app = replica.app;
    let is_stopped_outright = retirement.stage == RetirementStage::Stopping && !retirement.after_job;
    if deadline > retirement.deadline && ctx.now >= retirement.deadline && !is_stopped_outright {
        // One timer at a time, although the deadline moves with each report.
        ctx.state.change(slot, |replica| {
            if let Some(retirement) = &mut replica.retirement {
                retirement.deadline = deadline;
            }
        });
        ctx.plan_at(app, deadline);
        return advance(ctx, slot, idle_ones);
    }
    let stage = retirement.stage;
    let is_surplus = stage == RetirementStage::Parked && retirement.cause == RetirementCause::Surplus;
    if is_surplus && replica.observed.parked && standby::take_in(ctx, slot, ctx.now >= deadline) {
        return;
    }
    let replica = ctx.state.replicas.at(slot);
    match stage {
        RetirementStage::Stopping => {}
        _ if ctx.now >= deadline => stop_at_deadline(ctx, slot),
        RetirementStage::Parking | RetirementStage::StoppingIfIdle => {}
        // Its owner rejected the stop because it is busy, but it was never ready: it is busy starting.
        RetirementStage::Parked if !replica.observed.parked && replica.was_never_ready() => {
            order_stop(ctx, slot, false);
        }
        RetirementStage::Parked if !replica.observed.parked => park(ctx, slot),
        RetirementStage::Parked if idle => order_stop(ctx, slot, true),
        RetirementStage::Parked => {
            swap_for_idle(ctx, slot, idle_ones);
            stop_busy_worker(ctx, slot);
        }
    }
}

/// Gives the replica the whole drain deadline of a release. Until now it could wait for its busy mark without a limit.
fn continue_as_outdated(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let app = ctx.state.replicas.at(slot).app;
    let deadline = ctx.now + ctx.view().stop_times(app).1;
    let reason = retirement_reason(&ctx.view(), slot, false).1;
    ctx.state.change(slot, |replica| {
        if let Some(retirement) = &mut replica.retirement {
            (retirement.cause, retirement.reason) = (RetirementCause::Outdated, reason);
            (retirement.since, retirement.deadline) = (ctx.now, deadline);
        }
    });
    ctx.plan_at(app, deadline);
}

/// Orders the next step with the reason of the retirement.
fn order_step(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, action: OrderAction, stage: RetirementStage) {
    let replica = ctx.state.replicas.at(slot);
    let Some(reason) = replica.retirement.as_ref().map(|retirement| retirement.reason.clone()) else {
        return;
    };
    let after_job = matches!(action, OrderAction::StopAfterJob { .. });
    let Some(order) = ctx.order(replica.node, replica.id, action, reason) else {
        return;
    };
    ctx.state.change(slot, |replica| {
        if let Some(retirement) = &mut replica.retirement {
            (retirement.stage, retirement.order) = (stage, order);
            retirement.after_job = after_job;
        }
    });
}

fn order_stop(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, only_if_idle: bool) {
    let (view, replica) = (ctx.view(), ctx.state.replicas.at(slot));
    let grace = if only_if_idle {
        workers::grace_when_idle(&view, replica, replica.is_retiring_for_room())
    } else {
        workers::stop_grace(&view, replica)
    };
    let stage = if only_if_idle { RetirementStage::StoppingIfIdle } else { RetirementStage::Stopping };
    order_step(ctx, slot, OrderAction::Stop { only_if_idle, grace }, stage);
}

/// A parked worker would take new jobs until its deadline, and then be killed in one.
fn stop_busy_worker(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let (view, replica) = (ctx.view(), ctx.state.replicas.at(slot));
    let retirement =
        replica.retirement.as_deref().filter(|retirement| !workers::waits_until_idle(&view, replica, retirement));
    let deadline = retirement.map(|retirement| workers::final_deadline(&view, replica, retirement));
    if let Some(action) = deadline.and_then(|deadline| workers::stop_after_job(&view, replica, deadline)) {
        order_step(ctx, slot, action, RetirementStage::Stopping);
    }
}

/// Applies a lowered `drain_deadline` to workers that are stopping already. That is how an operator ends one that hangs.
pub fn shorten_stops(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(status) = ctx.state.apps.get_mut(&app) else { return };
    for id in std::mem::take(&mut status.stops_to_shorten) {
        let Some(slot) = ctx.state.replicas.find(id).filter(|slot| ctx.state.replicas.at(*slot).is_stopping()) else {
            continue;
        };
        let (view, replica) = (ctx.view(), ctx.state.replicas.at(slot));
        let deadline = ctx.now + workers::drain_time(&view, replica);
        let Some(action) = workers::stop_after_job(&view, replica, deadline) else { continue };
        let reason = Reason::new("drain_deadline", "it was stopping, and its app's `drain_deadline` was lowered");
        if ctx.order(replica.node, replica.id, action, reason).is_some() {
            ctx.state.change(slot, |replica| {
                replica.retirement.iter_mut().for_each(|one| one.deadline = one.deadline.min(deadline))
            });
        } else {
            ctx.state.apps.entry(app).or_default().stops_to_shorten.insert(id);
        }
    }
}

/// Parks a replica that became ready after its stop was ordered.
fn park(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    order_step(ctx, slot, OrderAction::Park, RetirementStage::Parking);
    ctx.state.change(slot, |replica| {
        if let Some(retirement) = replica.retirement.as_mut().filter(|one| one.stage == RetirementStage::Parking) {
            retirement.never_ready = false;
        }
    });
}

/// Stops a retiring replica without waiting for its requests.
pub fn stop_now(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let now = ctx.now;
    ctx.state.change(slot, |replica| {
        if let Some(retirement) = &mut replica.retirement {
            (retirement.cause, retirement.deadline) = (RetirementCause::Preempted, now);
        }
    });
    stop_at_deadline(ctx, slot);
}

fn stop_at_deadline(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let replica = ctx.state.replicas.at(slot);
    let (id, node, app) = (replica.id, replica.node, replica.app);
    let Some(retirement) = &replica.retirement else {
        return;
    };
    let text = format!("still busy after {}; {}", ctx.now - retirement.since, retirement.reason.text);
    let reason = Reason::new("drain_deadline", text);
    if ctx.state.node(node).and_then(|status| status.live_session()).is_none() {
        return;
    }
    ctx.emit(EventKind::Stopping, EventSubject::replica(app, id, node), reason.clone());
    ctx.state.change(slot, |replica| {
        if let Some(retirement) = &mut replica.retirement {
            retirement.reason = reason;
        }
    });
    order_stop(ctx, slot, false);
}

/// Unparks a surplus replica that stays busy when an idle one can be retired instead. Otherwise it has time until its deadline.
///
/// `idle_ones` are collected at the first call of a plan. Each takes the place of one busy replica.
fn swap_for_idle(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, idle_ones: &mut Option<Vec<ReplicaSlot>>) {
    let view = ctx.view();
    let replica = view.state.replicas.at(slot);
    let surplus = replica.retirement.as_ref().is_some_and(|one| one.cause == RetirementCause::Surplus);
    // The plan would choose it again at once.
    let is_useless = !replica.observed.ready && replica.observed.requests == 0 && !replica.observed.busy_mark;
    if !surplus
        || is_useless
        || replica.is_standby()
        || has_lost_capacity(&view, replica)
        || replica.role != ReplicaRole::Current
        || keeper_of_files(&view, replica.app).is_some()
    {
        return;
    }
    let is_idle = |one: &Replica| {
        matches!(retirement_cost(one), RetirementCost::Idle(_) | RetirementCost::NeverReady | RetirementCost::Unready)
    };
    let idle_ones = idle_ones.get_or_insert_with(|| {
        let others =
            view.replicas_of(replica.app).filter(|(_, one)| one.role == ReplicaRole::Current && may_retire(one));
        others.filter(|(_, one)| is_idle(one)).map(|(slot, _)| slot).collect()
    });
    let spread = spread_of(&view, replica.app);
    let zone = |one: &Replica| spread.map(|spread| spread_domain(&view, spread, one.node));
    let keeps_spread = |other: &Replica| !other.observed.ready || zone(other) == zone(replica);
    if let Some(found) = idle_ones.iter().rposition(|other| keeps_spread(view.state.replicas.at(*other))) {
        idle_ones.swap_remove(found);
        unpark_one(ctx, slot, Reason::new("busy", "it is busy again; an idle replica is retired instead"));
    }
}

/// Returns how many retirements returning demand can cancel.
pub fn unparkable(view: &ClusterView<'_>, app: AppId) -> u32 {
    let Some(status) = view.state.apps.get(&app) else {
        return 0;
    };
    let slots = status.retiring.iter().filter_map(|id| status.replicas.get(id));
    let count = slots.filter(|slot| may_unpark(view, **slot)).count();
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn may_unpark(view: &ClusterView<'_>, slot: ReplicaSlot) -> bool {
    let replica = view.state.replicas.at(slot);
    let early = |one: &Retirement| one.cause != RetirementCause::AppRemoved && one.stage <= RetirementStage::Parked;
    let is_for_trial = |one: &Retirement| {
        one.cause == RetirementCause::Outdated
            && view.state.apps.get(&replica.app).is_some_and(|status| status.trial.replaces_one)
    };
    replica.role == ReplicaRole::Current
        && replica.reachability == Reachability::Reachable
        && replica.observed.lifecycle < Lifecycle::Stopping
        && replica.retirement.as_deref().is_some_and(|one| early(one) && !is_for_trial(one))
        && replica.is_awake()
        && !has_lost_capacity(view, replica)
}

/// Returns whether a replica's capacity is booked, or its CPU is borrowed.
fn has_lost_capacity(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let is_overbooked = view.state.node(replica.node).is_some_and(|node| node.reserved.cpu > node.facts.capacity.cpu);
    is_pledged(view, replica) || (is_overbooked && replica.is_retiring_for_room())
}

/// Unparks up to `count` replicas, the oldest first, and returns how many.
pub fn unpark(ctx: &mut LeaderContext<'_>, app: AppId, count: u32) -> u32 {
    if count == 0 {
        return 0;
    }
    let mut done = 0;
    for slot in retiring(&ctx.view(), app) {
        if done < count && may_unpark(&ctx.view(), slot) {
            let text = format!("{} wanted again", ctx.view().wanted(app));
            done += u32::from(unpark_one(ctx, slot, Reason::new("demand_returned", text)));
        }
    }
    done
}

pub(super) fn unpark_one(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, reason: Reason) -> bool {
    let replica = ctx.state.replicas.at(slot);
    let (id, node, app) = (replica.id, replica.node, replica.app);
    let ordered = ctx.order(node, id, OrderAction::Unpark, reason.clone()).is_some();
    if ordered {
        ctx.state.change(slot, |replica| {
            replica.retirement = None;
            // Counts as supply before the agent confirms, as a starting replica does.
            replica.observed.parked = false;
        });
        ctx.emit(EventKind::Unparked, EventSubject::replica(app, id, node), reason);
    }
    ordered
}

/// Stops discarded replicas without waiting until they are idle. A worker may finish its job.
pub fn stop_discarded(ctx: &mut LeaderContext<'_>, app: AppId) {
    if !ctx.state.apps.get(&app).is_some_and(|status| status.has_discarded) {
        return;
    }
    let discarded = ctx.view().replicas_of(app).filter(|(_, replica)| replica.ownership == OwnershipStatus::Discarded);
    let slots: Vec<ReplicaSlot> = discarded.map(|(slot, _)| slot).collect();
    ctx.state.apps.entry(app).or_default().has_discarded = !slots.is_empty();
    for slot in slots {
        let replica = ctx.state.replicas.at(slot);
        if replica.reachability == Reachability::Reachable && !replica.is_stopping() {
            let reason = match ctx.view().outdated_volume(&replica.origin()) {
                Some(key) => Reason::new(
                    "outdated_volume",
                    format!("this replica uses other data of volume {key} than the cluster has recorded as the newest"),
                ),
                None => Reason::new(
                    "orphan_removed",
                    "it belongs to no recorded app or revision, and an operator has removed or replaced it",
                ),
            };
            let deadline = ctx.now + workers::time_when_discarded(&ctx.view(), replica);
            retire(ctx, slot, RetirementCause::Discarded, reason, Some(deadline));
        }
    }
}

/// Retires all replicas of a removed app.
pub fn retire_removed_app(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(status) = ctx.state.apps.get(&app) else {
        return;
    };
    let slots: Vec<ReplicaSlot> = status.replicas.values().copied().collect();
    let reason = match status.run_of.filter(|owner| ctx.model.apps.contains_key(owner)) {
        Some(_) => Reason::new("run_stopped", "its attempt was given up while its node was silent"),
        None => Reason::new("app_removed", format!("app {} was removed", status.name)),
    };
    for slot in slots {
        let replica = ctx.state.replicas.at(slot);
        if replica.ownership == OwnershipStatus::AppRemoved && is_retirable(replica) {
            retire(ctx, slot, RetirementCause::AppRemoved, reason.clone(), None);
        }
    }
    ctx.state.unplaced.remove(&app);
    advance_all(ctx, app);
}
