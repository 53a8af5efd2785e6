//! Makes room for a new revision on a full cluster.

use super::retire::{is_retirable, may_retire, retire};
use super::start::with_request;
use super::victims::retirement_rank;
use crate::capacity::ranks::is_start_hopeless;
use crate::context::{ClusterView, LeaderContext};
use crate::ids::AppId;
use crate::model::{App, Revision};
use crate::placement::filters::{PlacementRequest, exceeds_max_per_node, fits_instead, has_reached_max_per_node};
use crate::placement::measured::{UnusedMemoryFilter, follows_peak, placed_spec};
use crate::rules::{RetirementCost, retirement_cost};
use crate::state::bookings::{Booking, BookingPurpose};
use crate::state::replica::{Replica, ReplicaRole, ReplicaSlot, RetirementCause};
use bellows_types::reason::{ROOM, Reason};

/// The reason for the end of a good replica that was not ready when a trial needed its place.
pub const UNREADY_FOR_TRIAL: &str = "unready_for_trial";

/// Retires an old replica for a new one, a test replica or a `before_release` run, and returns it. Call it when no
/// lower rank has capacity to give.
pub fn replace_own_replica(ctx: &mut LeaderContext<'_>, app: AppId, is_trial: bool) -> Option<ReplicaSlot> {
    match ctx.model.app_waiting_for_run(app) {
        Some(released) => evict_for_run(ctx, app, released),
        None if is_trial => evict_for_trial(ctx, ctx.model.apps.get(&app)?),
        None => evict_for_rollout(ctx, ctx.model.apps.get(&app)?),
    }
}

/// Waits until all new replicas are ready and none is retiring, so at most one replica is missing because of this.
fn evict_for_rollout(ctx: &mut LeaderContext<'_>, declared: &App) -> Option<ReplicaSlot> {
    let status = ctx.state.apps.get(&declared.id).filter(|status| status.counts.outdated > 0)?;
    let counts = status.counts;
    let all_ready = counts.current == counts.current_ready && counts.retiring + counts.stopping + counts.held == 0;
    let is_replaced = status.evicted_at.is_none_or(|current| counts.current > current);
    // A node that has not reported to this leader may have capacity, or a replica that is retiring.
    let is_settled = all_ready && is_replaced && status.moves.running.is_empty() && !ctx.view().may_miss_replicas();
    if !is_settled || declared.has_no_trial() {
        return None;
    }
    let slot = find_victim(ctx, declared, ReplicaRole::Outdated, |_, replica| may_retire(replica))?;
    evict(ctx, slot, declared.serving());
    ctx.state.apps.get_mut(&declared.id)?.evicted_at = Some(counts.current);
    Some(slot)
}

/// Retires at most one replica for each revision, and none after a test replica has failed.
pub fn evict_for_trial(ctx: &mut LeaderContext<'_>, declared: &App) -> Option<ReplicaSlot> {
    let trial = &ctx.state.apps.get(&declared.id)?.trial;
    if trial.evicted || trial.backoff.delay.level > 0 {
        return None;
    }
    let slot = evict_good_replica(ctx, declared)?;
    let trial = &mut ctx.state.apps.get_mut(&declared.id)?.trial;
    (trial.replaces_one, trial.evicted) = (true, true);
    Some(slot)
}

/// The run has the rank of its app, so it must book the capacity before the app takes that back.
fn evict_for_run(ctx: &mut LeaderContext<'_>, run: AppId, released: &App) -> Option<ReplicaSlot> {
    if ctx.state.bookings.has_app(run) {
        return None;
    }
    let slot = evict_good_replica(ctx, released)?;
    let Replica { id, node, .. } = *ctx.state.replicas.at(slot);
    let booking = Booking::new(run, BookingPurpose::Replica, released.current.spec.resources(), ctx.now);
    ctx.state.book(node, Booking { sources: vec![id], ..booking });
    ctx.state.to_plan.extend([run, released.id]);
    Some(slot)
}

/// Retires one replica for a revision that is not known to work, if that replica does not serve or others keep serving.
fn evict_good_replica(ctx: &mut LeaderContext<'_>, declared: &App) -> Option<ReplicaSlot> {
    let counts = ctx.state.apps.get(&declared.id)?.counts;
    if counts.retiring + counts.stopping + counts.held > 0 {
        return None;
    }
    let may_go: VictimFilter = match counts.current == counts.current_ready {
        true if counts.current_ready < 2 || counts.outdated > 0 => return None,
        true => |_, replica| may_retire(replica),
        false => is_failing,
    };
    let slot = find_victim(ctx, declared, ReplicaRole::Current, may_go)?;
    evict(ctx, slot, &declared.current);
    Some(slot)
}

/// Returns whether a replica is not ready, and is neither starting nor too busy for its check.
fn is_failing(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let is_hopeless =
        || view.state.apps.get(&replica.app).is_some_and(|status| is_start_hopeless(view, status, replica));
    let cost = retirement_cost(replica);
    may_retire(replica) && (cost == RetirementCost::Unready || (cost == RetirementCost::NeverReady && is_hopeless()))
}

/// Retires one standby replica if the trial finds no node, and would fit in its place or is kept out by a lower `max_per_node`.
pub fn evict_standby_for_trial(ctx: &mut LeaderContext<'_>, app: AppId) {
    let (Some(status), Some(declared)) = (ctx.state.apps.get(&app), ctx.model.apps.get(&app)) else {
        return;
    };
    let counts = status.counts;
    if status.unplaced.as_ref().is_none_or(|unplaced| !unplaced.trial) || counts.standby == 0 || counts.leaving() > 0 {
        return;
    }
    let is_standby: VictimFilter = |_, replica| replica.is_standby() && is_retirable(replica);
    let victim = find_victim(ctx, declared, ReplicaRole::Current, is_standby).or_else(|| {
        let view = ctx.view();
        let is_excess = |replica: &Replica| exceeds_max_per_node(&view, app, replica.node, &declared.current.spec);
        view.replicas_of(app)
            .find(|(_, replica)| is_standby(&view, replica) && is_excess(replica))
            .map(|(slot, _)| slot)
    });
    if let Some(slot) = victim {
        let text =
            format!("it is in standby, and the test replica of revision {} needs its place", declared.current.number);
        retire(ctx, slot, RetirementCause::Surplus, Reason::new(ROOM, text), None);
    }
}

/// Retires a test replica that has crashed or hangs, if `max_per_node` keeps the working revision from queued requests.
pub fn evict_failed_trial(ctx: &mut LeaderContext<'_>, declared: &App) {
    let (view, app) = (ctx.view(), declared.id);
    let Some(status) = view.state.apps.get(&app).filter(|status| status.counts.trial > 0) else { return };
    if status.requests.held == 0 || status.counts.staying() > 0 || status.unplaced.is_none() {
        return;
    }
    let is_in_the_way = |replica: &Replica| {
        replica.role == ReplicaRole::Trial
            && is_failing(&view, replica)
            && has_reached_max_per_node(&view, app, replica.node, &declared.serving().spec)
    };
    let found = view.replicas_of(app).find(|(_, replica)| is_in_the_way(replica));
    if let Some((slot, _)) = found {
        let text = "queued requests need its place for the working revision; its revision is tested again later";
        retire(ctx, slot, RetirementCause::Outdated, Reason::new(ROOM, text), None);
    }
}

type VictimFilter = fn(&ClusterView<'_>, &Replica) -> bool;

/// Returns the replica with the lowest cost on a node where its successor would fit instead.
fn find_victim(
    ctx: &mut LeaderContext<'_>,
    declared: &App,
    role: ReplicaRole,
    may_go: VictimFilter,
) -> Option<ReplicaSlot> {
    let (app, is_trial) = (declared.id, role == ReplicaRole::Current);
    let revision = declared.revision_to_start(is_trial);
    let spec = &*placed_spec(&ctx.view(), app, revision);
    with_request(ctx, app, spec, is_trial, |view, request, class| {
        let as_declared = PlacementRequest::new(view, app, &revision.spec, request.spread.clone(), request.trial);
        let overcommit = UnusedMemoryFilter::for_overcommit(view, app, revision);
        let fits = |old: &Replica| {
            let is_unused = overcommit.is_some_and(|filter| filter.fits(view, old.node, spec));
            // A successor gets the capacity of its predecessor, whatever was measured.
            fits_instead(view, old, if is_unused || follows_peak(spec) { &as_declared } else { request }, &class.class)
        };
        let candidates = view.replicas_of(app).filter(|(_, one)| one.role == role && may_go(view, one) && fits(one));
        candidates.min_by_key(|(_, replica)| retirement_rank(view, replica)).map(|(slot, _)| slot)
    })
}

fn evict(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, revision: &Revision) {
    let replica = ctx.state.replicas.at(slot);
    let code =
        if replica.role == ReplicaRole::Current && !replica.observed.ready { UNREADY_FOR_TRIAL } else { "make_way" };
    let text = format!("frees capacity for revision {}: no node has capacity for another replica", revision.number);
    retire(ctx, slot, RetirementCause::Outdated, Reason::new(code, text), None);
}
