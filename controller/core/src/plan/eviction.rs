//! Makes room for a new revision on a full cluster.

use super::retire::{is_retirable, may_retire, retire};
use super::start::with_request;
use super::victims::retirement_rank;
use crate::capacity::ranks::is_start_hopeless;
use crate::context::{ClusterView, LeaderContext};
use crate::ids::AppId;
use crate::model::{App, Revision};
use crate::placement::filters::{PlacementRequest, exceeds_max_per_node, fits_instead, has_reached_max_per_node};
use crate::placement::measured::{UnusedMemoryFilter, placed_spec};
use crate::rules::{RetirementCost, retirement_cost};
use crate::state::replica::{Replica, ReplicaRole, ReplicaSlot, RetirementCause};
use bellows_types::reason::{ROOM, Reason};

/// The reason for the end of a good replica that was not ready when a trial needed its place.
pub const UNREADY_FOR_TRIAL: &str = "unready_for_trial";

/// Lets a rollout go on in the capacity of one of its old replicas. Call it when no lower rank has any to give.
pub fn replace_own_replica(ctx: &mut LeaderContext<'_>, app: AppId, is_trial: bool) {
    if is_trial { evict_for_trial(ctx, app) } else { evict_for_rollout(ctx, app) }
}

/// Retires one outdated replica when new ones find no room beside the old ones. It waits until all current replicas are ready and none
/// is retiring, and chooses a node where a new replica then fits: so at most one replica is missing because of this.
fn evict_for_rollout(ctx: &mut LeaderContext<'_>, app: AppId) {
    let (Some(status), Some(declared)) = (ctx.state.apps.get(&app), ctx.model.apps.get(&app)) else {
        return;
    };
    let counts = status.counts;
    let all_ready = counts.current == counts.current_ready && counts.retiring + counts.stopping + counts.held == 0;
    let replaced = status.evicted_at.is_none_or(|current| counts.current > current);
    // A node that has not reported to this leader may have room, or a replica that is retiring.
    let is_incomplete = ctx.view().may_miss_replicas();
    if counts.outdated == 0
        || declared.has_no_trial()
        || !status.moves.running.is_empty()
        || status.unplaced.as_ref().is_none_or(|unplaced| unplaced.trial)
        || !all_ready
        || !replaced
        || is_incomplete
    {
        return;
    }
    if let Some(slot) =
        find_victim(ctx, app, declared.serving(), ReplicaRole::Outdated, |_, replica| may_retire(replica))
    {
        evict(ctx, slot, declared.serving());
        if let Some(status) = ctx.state.apps.get_mut(&app) {
            status.evicted_at = Some(counts.current);
        }
    }
}

/// Retires one good replica for a trial, if it does not serve or others keep serving. After a failed trial it is not tried again.
pub fn evict_for_trial(ctx: &mut LeaderContext<'_>, app: AppId) {
    let (Some(status), Some(declared)) = (ctx.state.apps.get(&app), ctx.model.apps.get(&app)) else {
        return;
    };
    let counts = status.counts;
    let tried = status.trial.evicted || status.trial.backoff.delay.level > 0;
    if tried || counts.retiring + counts.stopping + counts.held > 0 {
        return;
    }
    let may_go: VictimFilter = match counts.current == counts.current_ready {
        true if counts.current_ready < 2 || counts.outdated > 0 => return,
        true => |_, replica| may_retire(replica),
        false => is_failing,
    };
    if let Some(slot) = find_victim(ctx, app, &declared.current, ReplicaRole::Current, may_go) {
        evict(ctx, slot, &declared.current);
        if let Some(status) = ctx.state.apps.get_mut(&app) {
            (status.trial.replaces_one, status.trial.evicted) = (true, true);
        }
    }
}

/// Returns whether a replica is not ready, and is neither starting nor too busy for its check. The release may be what corrects that.
fn is_failing(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let is_hopeless =
        || view.state.apps.get(&replica.app).is_some_and(|status| is_start_hopeless(view, status, replica));
    may_retire(replica)
        && match retirement_cost(replica) {
            RetirementCost::Unready => true,
            RetirementCost::NeverReady => is_hopeless(),
            _ => false,
        }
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
    let victim = find_victim(ctx, app, &declared.current, ReplicaRole::Current, is_standby).or_else(|| {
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

/// Returns the replica with the lowest cost on a node where a replica of `revision` would fit instead.
fn find_victim(
    ctx: &mut LeaderContext<'_>,
    app: AppId,
    revision: &Revision,
    role: ReplicaRole,
    may_go: VictimFilter,
) -> Option<ReplicaSlot> {
    let spec = &*placed_spec(&ctx.view(), app, revision);
    with_request(ctx, app, spec, role == ReplicaRole::Current, |view, request, class| {
        let as_declared = PlacementRequest::new(view, app, &revision.spec, request.spread.clone(), request.trial);
        let overcommit = UnusedMemoryFilter::for_overcommit(view, app, revision);
        let fits = |old: &Replica| {
            let is_unused = overcommit.is_some_and(|filter| filter.fits(view, old.node, spec));
            fits_instead(view, old, if is_unused { &as_declared } else { request }, &class.class)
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
