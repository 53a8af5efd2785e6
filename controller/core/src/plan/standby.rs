//! Keeps an app's standby replicas: wakes them before any start, takes surplus replicas in, and starts missing ones in the background.
//!
//! Standby replicas get only what nothing else needs. They are not part of the wanted count, they never wait as unplaced, and they give
//! their room and their part of `policy.max` to replicas that serve.

use std::cmp::Reverse;

use super::eviction::evict_standby_for_trial;
use super::retire::{is_retirable, retire};
use super::start::start_replicas;
use crate::autoscale::overdue_starts;
use crate::capacity::borrowing::may_start_on_borrowed_cpu;
use crate::capacity::ledger::{available_to, is_pledged};
use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::{EventKind, OrderAction};
use crate::ids::AppId;
use crate::input::Activity;
use crate::model::App;
use crate::placement::measured::{has_outgrown_node, placed_resources};
use crate::state::placement::StartReason;
use crate::state::replica::{OwnershipStatus, Replica, ReplicaRole, ReplicaSlot, RetirementCause};
use crate::state::standby::ReplicaStandby;
use bellows_types::app::{StandbyMode, StandbyTerms};
use bellows_types::reason::{BORROWED_CPU, ROOM, Reason, SCALE_DOWN};
use bellows_types::report::{StandbyReport, StandbyState};
use bellows_types::units::{Millis, Resources};

/// A background start would compete with the first requests of a wake for the disk and the CPU.
pub const REFILL_AFTER_WAKE: Millis = Millis(2_000);
/// After a standby replica gave up its room, a new one would probably have to do the same.
pub const REFILL_AFTER_EVICTION: Millis = Millis(30_000);
/// Room appears whenever another background start is swapped out.
const REFILL_RETRY: Millis = Millis(1_000);

/// From the last report of a start in the background until it is swapped out and its node has measured that.
const ROOM_APPEARS_WITHIN: Millis = Millis(5_000);

/// Ranks standby replicas. The smallest is woken first and retired last. Compared field by field: their order is the policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct StandbyRank {
    has_delayed_wake: bool,
    is_wakeable: Reverse<bool>,
    /// Its code is compiled and its caches are filled.
    has_served: Reverse<bool>,
    /// Ingresses wake the oldest first too.
    id: crate::ids::ReplicaId,
}

fn rank(replica: &Replica) -> StandbyRank {
    StandbyRank {
        has_delayed_wake: replica.has_delayed_wake(),
        is_wakeable: Reverse(replica.is_wakeable()),
        has_served: Reverse(replica.standby.as_ref().is_some_and(|standby| standby.report.has_served)),
        id: replica.id,
    }
}

/// Returns the replicas that are in standby or have been, and that orders can reach.
fn reachable<'a>(view: &ClusterView<'a>, app: AppId) -> impl Iterator<Item = (ReplicaSlot, &'a Replica)> + use<'a> {
    let state = view.state;
    let ids = state.apps.get(&app).into_iter().flat_map(|status| &status.standby.replicas);
    let replicas = ids.filter_map(|id| state.replicas.find(*id)).map(|slot| (slot, state.replicas.at(slot)));
    replicas.filter(|(_, replica)| is_retirable(replica))
}

/// Returns the standby replicas of the serving revision, the best first.
fn ranked<'a>(view: &ClusterView<'a>, app: AppId) -> Vec<(ReplicaSlot, &'a Replica)> {
    let is_kept = |replica: &Replica| replica.is_standby() && replica.role == ReplicaRole::Current;
    let mut replicas: Vec<_> = reachable(view, app).filter(|(_, replica)| is_kept(replica)).collect();
    replicas.sort_by_key(|(_, replica)| rank(replica));
    replicas
}

/// Returns how many standby replicas the app should have now.
pub fn target(view: &ClusterView<'_>, app: AppId) -> u32 {
    target_without(view, app, 0)
}

/// Returns the target once `leaving` replicas have left service.
fn target_without(view: &ClusterView<'_>, app: AppId, leaving: u32) -> u32 {
    let Some(declared) = view.model.apps.get(&app) else { return 0 };
    let (Some(bounds), Some(status)) = (view.bounds(declared), view.state.apps.get(&app)) else {
        return 0;
    };
    if bounds.standby.replicas == 0 || view.is_paused(declared) {
        return 0;
    }
    let most = if declared.stops_first() { bounds.max.min(1) } else { bounds.max };
    let counts = &status.counts;
    bounds.standby.replicas.min((most + leaving).saturating_sub(counts.current + counts.outdated + counts.held))
}

/// Without `policy.standby`, they keep an agent from putting a replica back.
pub(super) fn terms(view: &ClusterView<'_>, declared: &App) -> StandbyTerms {
    let terms = declared.current.spec.standby_terms(&declared.serving().spec).unwrap_or_default();
    StandbyTerms { may_yield: terms.may_yield && view.bounds(declared).is_some_and(|bounds| bounds.min == 0), ..terms }
}

/// Orders `Wake` for the state `Awake` and `Standby` for the others, and assumes that state until the agent reports.
pub(super) fn order(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, state: StandbyState, reason: Reason) -> bool {
    let replica = ctx.state.replicas.at(slot);
    let Some(terms) = ctx.model.apps.get(&replica.app).map(|declared| terms(&ctx.view(), declared)) else {
        return false;
    };
    let is_wake = matches!(state, StandbyState::Awake | StandbyState::WaitingForRoom);
    let action = if is_wake { OrderAction::Wake } else { OrderAction::Standby };
    let Some(order) = ctx.order(replica.node, replica.id, action(Box::new(terms.clone())), reason) else {
        return false;
    };
    ctx.state.change(slot, |replica| {
        let first = StandbyReport { has_served: replica.observed.ready, ..StandbyReport::default() };
        let report =
            StandbyReport { state, terms, ..replica.standby.as_ref().map_or(first, |known| known.report.clone()) };
        let declared = replica.declared_resources();
        replica.set_standby(Some(Box::new(ReplicaStandby { report, order: Some(order), declared })));
        (replica.retirement, replica.observed.parked) = (None, false);
    });
    true
}

/// Wakes up to `count` replicas, and returns how many. Only requests and `policy.min` may take room from idle replicas of other apps.
pub fn wake(ctx: &mut LeaderContext<'_>, app: AppId, count: u32) -> u32 {
    let view = ctx.view();
    let Some(status) = view.state.apps.get(&app).filter(|status| count > 0 && status.counts.standby > 0) else {
        return 0;
    };
    let least =
        view.model.apps.get(&app).and_then(|declared| view.bounds(declared)).map_or(u32::MAX, |bounds| bounds.min);
    let is_urgent = status.requests.held > 0 || status.counts.current < least;
    let is_available = |replica: &Replica| {
        !is_freeing_for_other(&view, replica) && (!replica.has_delayed_wake() || borrows_cpu(&view, replica))
    };
    let candidates = ranked(&view, app).into_iter().filter(|(_, replica)| is_available(replica));
    let candidates: Vec<ReplicaSlot> = candidates.map(|(slot, _)| slot).collect();
    let mut woken = 0;
    for may_take_room in [false, true].into_iter().take(1 + usize::from(is_urgent)) {
        for slot in &candidates {
            let replica = ctx.state.replicas.at(*slot);
            if woken < count && replica.is_standby() && (may_take_room || has_room_to_wake(&ctx.view(), replica)) {
                woken += u32::from(wake_one(ctx, *slot));
            }
        }
    }
    woken
}

fn lacking_for_wake(view: &ClusterView<'_>, replica: &Replica) -> Resources {
    let needed = replica.standby.as_ref().map(|standby| standby.report.needed_to_wake).unwrap_or_default();
    needed - available_to(view, replica.node, replica.app)
}

fn has_room_to_wake(view: &ClusterView<'_>, replica: &Replica) -> bool {
    lacking_for_wake(view, replica) == Resources::default()
}

fn borrows_cpu(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let reported = replica.standby.as_ref().filter(|_| replica.has_delayed_wake()).map(|one| one.report.shortage);
    let lacking = reported.unwrap_or_else(|| lacking_for_wake(view, replica));
    lacking.cpu.0 > 0 && may_start_on_borrowed_cpu(view, replica.app, false, replica.node, lacking)
}

fn wake_one(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) -> bool {
    let replica = ctx.state.replicas.at(slot);
    let (app, subject) = (replica.app, EventSubject::replica(replica.app, replica.id, replica.node));
    let state = if has_room_to_wake(&ctx.view(), replica) { StandbyState::Awake } else { StandbyState::WaitingForRoom };
    let code = if borrows_cpu(&ctx.view(), replica) { BORROWED_CPU } else { "woken" };
    let reason = Reason::new(code, format!("{} wanted; it leaves standby", ctx.view().wanted(app)));
    let is_ordered = order(ctx, slot, state, reason.clone());
    if is_ordered {
        ctx.emit(EventKind::Unparked, subject, reason);
        postpone_refill(ctx, app, REFILL_AFTER_WAKE);
    }
    is_ordered
}

/// Returns whether the only replica that the app may have waits for room to wake. It then claims room as an unplaced replica does.
pub fn is_only_replica_delayed(view: &ClusterView<'_>, app: AppId) -> bool {
    let stops_first = view.model.apps.get(&app).is_some_and(App::stops_first);
    stops_first && reachable(view, app).any(|(_, replica)| replica.has_delayed_wake())
}

/// Returns whether a replica is being swapped out, and another app has booked what that frees.
fn is_freeing_for_other(view: &ClusterView<'_>, replica: &Replica) -> bool {
    replica.standby_state() == Some(StandbyState::SwappingOut) && is_pledged(view, replica)
}

/// Returns whether the app's standby replicas rule out a cold start.
pub fn replaces_cold_start(view: &ClusterView<'_>, declared: &App) -> bool {
    let app = declared.id;
    let Some(status) = view.state.apps.get(&app).filter(|status| status.counts.standby > 0) else { return false };
    // An unused app needs no cold start beside a replica that its next request wakes.
    let is_unused = view.wanted(app) == 1 && status.requests.held == 0 && terms(view, declared).may_yield;
    declared.stops_first() || (is_unused && reachable(view, app).any(|(_, replica)| replica.is_wakeable()))
}

/// Puts a surplus replica into standby instead of stopping it, if there is a place for it. Returns whether it did.
///
/// `is_due`: the replica would be stopped now otherwise.
pub fn take_in(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, is_due: bool) -> bool {
    let (view, replica) = (ctx.view(), ctx.state.replicas.at(slot));
    let (app, observed) = (replica.app, &replica.observed);
    let Some(policy) = view.model.apps.get(&app).and_then(|declared| declared.current.spec.standby()) else {
        return false;
    };
    // Background work goes on in standby, unless the replica is frozen.
    let is_idle = matches!(observed.activity, Activity::Idle { .. }) || is_due || policy.mode == StandbyMode::Running;
    let is_sound = observed.ready || (replica.was_never_ready() && observed.attempt <= 1);
    let is_suited = may_keep(replica);
    if !is_suited || !is_sound || !is_idle || observed.requests > 0 || observed.busy_mark || !has_place(&view, replica)
    {
        return false;
    }
    let subject = EventSubject::replica(app, replica.id, replica.node);
    let state = if observed.ready { StandbyState::SwappingOut } else { StandbyState::Starting };
    let reason = Reason::new("standby", "it is not needed now, and is kept in standby");
    let is_ordered = order(ctx, slot, state, reason.clone());
    if is_ordered {
        ctx.emit(EventKind::Parked, subject, reason);
    }
    is_ordered
}

/// Returns whether the replica may get orders about standby.
pub fn may_keep(replica: &Replica) -> bool {
    replica.role == ReplicaRole::Current && replica.ownership == OwnershipStatus::Declared
}

/// A replica that has served takes the place of one that has not.
fn has_place(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let Some(counts) = view.state.apps.get(&replica.app).map(|status| status.counts) else { return false };
    // An app that misses an evicted replica would wake it again before its capacity is free.
    if replica.is_retiring_for_room() && (replica.is_standby() || counts.current < view.wanted(replica.app)) {
        return false;
    }
    // Until it is parked, it counts against `policy.max` twice.
    let target = target_without(view, replica.app, replica.counts().current);
    if replica.is_standby() {
        return counts.standby < target;
    }
    let is_worse = |(_, other): (ReplicaSlot, &Replica)| other.is_standby() && !rank(other).has_served.0;
    let unserved = || u32::try_from(reachable(view, replica.app).filter(|other| is_worse(*other)).count()).unwrap_or(0);
    counts.standby < target || (replica.observed.ready && counts.standby - unserved() < target)
}

/// Retires the standby replicas that must never serve again. Call it before anything is woken.
pub fn retire_outdated(ctx: &mut LeaderContext<'_>, app: AppId) {
    let is_outdated = |replica: &Replica| !replica.is_awake() && replica.role != ReplicaRole::Current;
    let outdated = reachable(&ctx.view(), app).filter(|(_, replica)| is_outdated(replica));
    for slot in outdated.map(|(slot, _)| slot).collect::<Vec<_>>() {
        let view = ctx.view();
        let node = view.state.replicas.at(slot).node;
        let (cause, reason) = match super::retire::drain_deadline(&view, node) {
            Some(_) => {
                let text = format!("it is in standby, and node {} is being drained", view.node_name(node));
                (RetirementCause::Drained, Reason::new("drained", text))
            }
            None => (
                RetirementCause::Outdated,
                Reason::new("outdated", "it is in standby, and its revision no longer serves"),
            ),
        };
        retire(ctx, slot, cause, reason, None);
    }
}

/// Replaces a start that began in the background and hangs, if it keeps every other replica from starting.
pub fn retire_overdue_start(ctx: &mut LeaderContext<'_>, declared: &App) {
    let slot = overdue_starts::find_blocking(&ctx.view(), declared).and_then(|id| ctx.state.replicas.find(id));
    if let Some(slot) = slot.filter(|slot| is_retirable(ctx.state.replicas.at(*slot))) {
        let text = "it started in the background and has not become ready; requests wait for its place";
        retire(ctx, slot, RetirementCause::Drained, Reason::new("start_overdue", text), None);
    }
}

/// Brings the number and the terms of the standby replicas up to date. Call it after all other starts and retirements.
pub fn plan(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(declared) = ctx.model.apps.get(&app) else { return };
    let has_any = ctx.state.apps.get(&app).is_some_and(|status| !status.standby.replicas.is_empty());
    if !has_any && declared.current.spec.standby().is_none() {
        return;
    }
    evict_standby_for_trial(ctx, app);
    retire_extra(ctx, declared);
    let stale = |(slot, replica): (ReplicaSlot, &Replica)| {
        let report = &replica.standby.as_ref()?.report;
        (report.terms != terms(&ctx.view(), declared)).then_some((slot, report.state))
    };
    let stale: Vec<_> = reachable(&ctx.view(), app).filter_map(stale).collect();
    for (slot, state) in stale {
        order(ctx, slot, state, Reason::new("standby", "the app's standby settings have changed"));
    }
    measure_oversized(ctx, app);
    refill(ctx, declared);
}

/// Sends the terms to replicas that have never been in standby, so that they reserve their measured memory like those that have.
fn measure_oversized(ctx: &mut LeaderContext<'_>, app: AppId) {
    let oversized = ctx.state.apps.get_mut(&app).map(|status| std::mem::take(&mut status.standby.oversized));
    for id in oversized.into_iter().flatten() {
        let is_due = |replica: &Replica| replica.standby.is_none() && is_retirable(replica) && may_keep(replica);
        if let Some(slot) = ctx.state.replicas.find(id).filter(|slot| is_due(ctx.state.replicas.at(*slot))) {
            order(ctx, slot, StandbyState::Awake, Reason::new("standby", "it uses more memory than it declares"));
        }
    }
}

fn retire_extra(ctx: &mut LeaderContext<'_>, declared: &App) {
    let (view, app, spec) = (ctx.view(), declared.id, &declared.serving().spec);
    let target = target(&view, app);
    // It can keep the replica that takes its requests from starting: on another node of its zone, or in its place.
    let placed = placed_resources(&view, app, declared.serving());
    let excludes_others = |replica: &Replica| match has_outgrown_node(replica, placed) {
        true => declared.stops_first() || spec.max_per_node.is_some() || spec.spread.is_some(),
        false => spec.spread.is_some() && !declared.has_volumes(),
    };
    let is_missed = view.state.apps.get(&app).is_some_and(|status| status.counts.current < view.wanted(app));
    let reason = |(place, (slot, replica)): (u32, (ReplicaSlot, &Replica))| match replica.standby_state() {
        Some(StandbyState::NoRoom) if is_missed && excludes_others(replica) => {
            Some((slot, Reason::new(ROOM, "its node has no capacity to wake it")))
        }
        _ if view.is_paused(declared) => Some((slot, Reason::new(SCALE_DOWN, view.pause_cause(declared)?))),
        _ if place >= target => Some((slot, Reason::new(SCALE_DOWN, format!("{target} wanted in standby")))),
        _ => None,
    };
    let extra: Vec<_> = (0..).zip(ranked(&view, app)).filter_map(reason).collect();
    for (slot, reason) in extra {
        retire(ctx, slot, RetirementCause::Surplus, reason, None);
    }
}

/// Returns how many replicas are still to start in the background. Surplus replicas that are being parked will fill their places.
pub fn missing(view: &ClusterView<'_>, app: AppId) -> u32 {
    let counts = view.state.apps.get(&app).map(|status| status.counts).unwrap_or_default();
    target(view, app).saturating_sub(counts.standby + counts.retiring)
}

/// Returns why no replica starts in the background now, apart from the lack of room.
pub fn refill_obstacle(view: &ClusterView<'_>, declared: &App) -> Option<&'static str> {
    let status = view.state.apps.get(&declared.id)?;
    let counts = &status.counts;
    let is_replacing = counts.outdated > 0
        || super::conditions::blocks_starts(view, declared)
        || (declared.stops_first() && counts.leaving() + counts.lost > 0);
    Some(match () {
        () if view.may_miss_replicas() => "not all nodes have reported to this leader yet",
        () if is_replacing || declared.serving().spec.standby().is_none() => "a rollout or a drain is under way",
        () if status.is_backing_off(view.now) => "replicas have crashed",
        () if counts.current_ready < view.wanted(declared.id) || status.unplaced.is_some() => {
            "replicas for service come first"
        }
        () => return None,
    })
}

fn refill(ctx: &mut LeaderContext<'_>, declared: &App) {
    let (view, app) = (ctx.view(), declared.id);
    let missing = missing(&view, app);
    let is_due = view.state.apps.get(&app).is_some_and(|status| status.standby.refill_at <= ctx.now);
    if missing > 0 && (!is_due || refill_obstacle(&view, declared).is_some()) {
        return;
    }
    let lacks_volume = missing > 0 && view.volume_obstacle(app, &declared.serving().spec).is_some();
    let is_short = start_replicas(ctx, app, missing, StartReason::Standby) < missing;
    if is_short {
        postpone_refill(ctx, app, REFILL_RETRY);
    }
    let awaits_other_starts = ctx.state.background_start_seen_at.is_some_and(|at| ctx.now < at + ROOM_APPEARS_WITHIN);
    if let Some(status) = ctx.state.apps.get_mut(&app) {
        status.standby.lacks_room = is_short && !lacks_volume;
        status.standby.awaits_other_starts = awaits_other_starts;
    }
}

pub fn postpone_refill(ctx: &mut LeaderContext<'_>, app: AppId, delay: Millis) {
    let until = ctx.now + delay;
    if let Some(status) = ctx.state.apps.get_mut(&app).filter(|status| status.standby.refill_at < until) {
        status.standby.refill_at = until;
        ctx.plan_at(app, until);
    }
}

/// Ends the pause of an app whose standby replica has made room for a trial. The short delay lets the new revision begin to serve.
pub fn resume_refill(ctx: &mut LeaderContext<'_>, app: AppId) {
    let at = ctx.now + REFILL_RETRY;
    if let Some(status) = ctx.state.apps.get_mut(&app).filter(|status| at < status.standby.refill_at) {
        status.standby.refill_at = at;
        ctx.plan_at(app, at);
    }
}
