//! Turns the difference between wanted and observed replicas into orders.

pub mod allowances;
pub mod conditions;
pub mod drains;
pub mod eviction;
pub mod failures;
pub mod first_readings;
mod jobs;
pub mod kill;
pub mod orders;
pub mod prefetch;
pub mod rebalance;
pub mod reclaim;
pub mod replica_plan;
pub mod restore;
pub mod retire;
pub mod rollback;
pub mod rollout;
pub mod runs;
pub mod standby;
pub mod start;
pub mod surplus;
pub mod trial;
pub mod victims;
pub mod volumes;
pub mod workers;

use crate::context::{ClusterView, LeaderContext};
use crate::ids::AppId;
use crate::model::App;
use crate::placement::{own_room, promises, succession};
use crate::state::placement::StartReason;

use replica_plan::{PlanInput, ReplicaPlan};

/// Plans every app that changed. Without a quorum nothing may be ordered: the apps stay marked.
pub fn plan_changed_apps(ctx: &mut LeaderContext<'_>) {
    own_room::update(ctx);
    promises::end_waits_for_claims(ctx);
    retry_unplaced(ctx);
    // Apps hold starts back while a node may run unknown replicas. That also ends when the node is removed, or with the grace period.
    let has_unknown_nodes = ctx.view().may_miss_replicas();
    if std::mem::replace(&mut ctx.state.had_unknown_nodes, has_unknown_nodes) && !has_unknown_nodes {
        ctx.plan_all();
    }
    if !ctx.state.has_quorum || ctx.model.observing || ctx.model.incarnation == 0 {
        return;
    }
    if restore::has_outdated_drain(&ctx.view()) {
        return;
    }
    if !ctx.view().waits_for_id_skip() {
        volumes::plan_changed(ctx);
    }
    first_readings::update(ctx);
    rebalance::plan(ctx);
    plan_marked(ctx);

    if !ctx.state.unplaced.is_empty() && ctx.now >= ctx.state.next_reclaim {
        ctx.state.next_reclaim = ctx.now + ctx.limits.tick;
        reclaim::take_room_back(ctx);
        plan_marked(ctx);
    }
}

/// Apps that replace a replica come first, and then those that wait for room, so that each gets what was freed for it.
fn plan_marked(ctx: &mut LeaderContext<'_>) {
    // Most apps start nothing until all nodes have reported.
    let awaits_readings = ctx.state.metric_readers.highest_awaited_priority().is_some();
    let replacing = match ctx.view().may_miss_replicas() || awaits_readings {
        true => ctx.state.replacing.intersection(&ctx.state.to_plan).copied().collect(),
        false => std::mem::take(&mut ctx.state.replacing),
    };
    if ctx.state.to_plan.len() > 1 {
        for app in replacing.into_iter().chain(reclaim::planning_order(&ctx.view())) {
            if ctx.state.to_plan.remove(&app) {
                plan_app(ctx, app);
            }
        }
    }
    while let Some(app) = ctx.state.to_plan.pop_first() {
        plan_app(ctx, app);
    }
}

/// Plans apps with unplaced replicas again when room was freed, or after a pause.
fn retry_unplaced(ctx: &mut LeaderContext<'_>) {
    let state = &mut *ctx.state;
    if state.unplaced.is_empty() {
        state.promised.clear();
        state.room_freed = false;
        return;
    }
    let due = ctx.now >= state.unplaced_retried_at + ctx.limits.retry_unplaced_every;
    state.awaiting_room.retain(|app| state.unplaced.contains(app));
    if !due && !state.awaiting_room.is_empty() {
        // `room_freed` stays set for the others.
        if state.room_freed {
            state.to_plan.extend(state.awaiting_room.iter().copied());
        }
    } else if due || state.room_freed {
        state.to_plan.extend(state.unplaced.iter().copied());
        state.unplaced_retried_at = ctx.now;
        state.room_freed = false;
    }
}

fn plan_app(ctx: &mut LeaderContext<'_>, app: AppId) {
    crate::routing::update_last_resorts(ctx, app);
    retire::stop_discarded(ctx, app);
    let Some(declared) = ctx.model.apps.get(&app) else {
        drains::enforce_deadlines(ctx, app);
        retire::retire_removed_app(ctx, app);
        allowances::plan(ctx, app);
        return;
    };
    conditions::advance(ctx, declared);
    match (&declared.run, declared.current.spec.job()) {
        (Some(run), _) => runs::plan(ctx, declared, run),
        (None, Some(_)) => jobs::plan(ctx, declared),
        (None, None) => plan_service(ctx, declared),
    }
}

fn plan_service(ctx: &mut LeaderContext<'_>, declared: &App) {
    let app = declared.id;
    crate::routing::mark_asleep(ctx, app);
    rebalance::follow_moves(ctx, app);
    standby::retire_outdated(ctx, app);
    retire::shorten_stops(ctx, app);
    drains::enforce_deadlines(ctx, app);
    retire::advance_all(ctx, app);
    trial::end_abandoned(ctx, app);
    // Until that record is committed, the revision's replicas look like surplus trials, and the earlier revision's look missing.
    let is_being_recorded = trial::record_passed_before_restore(ctx, app);
    if !is_being_recorded {
        // Before the others, so that the room that was freed for the trial is left for it.
        trial::plan(ctx, app);
    }
    let stops_first = declared.stops_first();
    let compute = if stops_first { ReplicaPlan::stopping_first } else { ReplicaPlan::compute };
    let mut input = plan_input(ctx, app);
    // A wake does not wait for the back-off, because that replica has started already.
    let without_standby = compute(&PlanInput { backing_off: 0, ..input });
    if standby::wake(ctx, app, without_standby.start + without_standby.replace) > 0 {
        input = plan_input(ctx, app);
    }
    let mut plan = conditions::restrict(&ctx.view(), declared, &input, compute(&input));
    let unwoken = u32::from(plan.start + plan.replace > 0 && standby::is_only_replica_delayed(&ctx.view(), app));
    plan.replace = standby::limit_starts(&ctx.view(), app, plan.replace);
    plan.start = standby::limit_starts(&ctx.view(), app, plan.start);
    // The old replica serves on while its successor could not start.
    let is_blocked = note_blocked_release(ctx, app);
    if is_blocked || (stops_first && input.wanted > 0 && plan.retire_outdated > 0 && postpone_for_newer_data(ctx, app))
    {
        plan.retire_outdated = 0;
    }
    let not_unparked = plan.unpark - retire::unpark(ctx, app, plan.unpark);
    if plan.start > 0 && !is_being_recorded {
        plan.start -= allowances::order_replicas(ctx, app, plan.start);
    }
    let limit =
        if is_being_recorded || trial::runs_alone(&ctx.view(), app) { 0 } else { start_limit(&ctx.view(), app) };
    let granted = failures::grant_replacements(ctx, app, plan.replace.min(limit));
    let replaced = start::start_replicas(ctx, app, granted, StartReason::Replacement);
    failures::return_replacements(ctx, granted - replaced);
    let to_start = (plan.start + not_unparked).min(limit.saturating_sub(replaced));
    // Without room for a replacement there is none for growth either.
    let started = if replaced == granted { start::start_replicas(ctx, app, to_start, plan.start_reason) } else { 0 };
    let unplaced = granted - replaced + to_start - started + unwoken + u32::from(is_blocked);
    start::report_unplaced(ctx, app, unplaced, plan.start_reason);
    retire::retire_surplus(ctx, app, plan.retire_current, plan.retire_outdated);
    eviction::evict_for_rollout(ctx, app);
    if !is_being_recorded {
        trial::plan_despite_missing(ctx, app);
    }
    surplus::mark(ctx, app);
    if !is_being_recorded {
        standby::plan(ctx, app);
    }
    allowances::plan(ctx, app);
    own_room::app_planned(ctx, app);
    trial::record_good(ctx, app);
    rollback::roll_back_if_due(ctx, app);
    rollout::report(ctx, app);
    rollout::watch_progress(ctx, app);
}

/// Returns whether an old replica has to stay. Ingresses keep its ports meanwhile.
fn note_blocked_release(ctx: &mut LeaderContext<'_>, app: AppId) -> bool {
    let is_blocked = succession::is_blocked(&ctx.view(), app);
    let keeps = is_blocked || succession::may_wait_on_unheard_node(&ctx.view(), app);
    if std::mem::replace(&mut ctx.state.apps.entry(app).or_default().keeps_old_ports, keeps) != keeps {
        crate::routing::app_changed(ctx, app);
    }
    is_blocked
}

/// Returns whether the app waits for a node that may have newer data. If so, it is planned again soon.
fn postpone_for_newer_data(ctx: &mut LeaderContext<'_>, app: AppId) -> bool {
    let waits = ctx.model.apps.get(&app).is_some_and(|declared| ctx.view().waits_for_newer_data(declared));
    if waits {
        ctx.plan_at(app, ctx.now + ctx.limits.retry_unplaced_every);
    }
    waits
}

fn plan_input(ctx: &mut LeaderContext<'_>, app: AppId) -> PlanInput {
    let wanted = ctx.view().wanted(app);
    let unparkable = retire::unparkable(&ctx.view(), app);
    // An app with volumes runs only on their node.
    let home = ctx.model.apps.get(&app).and_then(|declared| ctx.model.volume_node(&declared.serving().spec));
    let unknown_nodes = ctx.view().may_miss_replicas() && home.is_none_or(|node| ctx.view().is_unheard(node));
    let budget = ctx.model.apps.get(&app).and_then(|declared| declared.current.spec.disruption_budget);
    let is_drain_urgent = budget.is_some() && workers::is_drain_urgent(&ctx.view(), app);
    let postponed = ctx.view().starts_postponed_until(app).filter(|_| unknown_nodes);
    if let Some(until) = postponed {
        ctx.plan_at(app, until);
    }
    let waits = postponed.is_some() || first_readings::must_wait(&ctx.view(), app);
    let status = ctx.state.apps.entry(app).or_default();
    // The last good replica never makes room, also when the wanted number has fallen since.
    let wanted = wanted - u32::from(status.trial.replaces_one && wanted > 1);
    if !unknown_nodes {
        status.assumed = 0;
    }
    PlanInput {
        wanted,
        observed: status.counts,
        assumed: if waits { wanted } else { status.assumed },
        unparkable,
        backing_off: status.backoff.delay.waiting(ctx.now),
        surge: ctx.limits.surge,
        budget,
        is_drain_urgent,
    }
}

/// Returns how many replicas may start, so that the app never exceeds `policy.max` even if agents use all its allowances.
fn start_limit(view: &ClusterView<'_>, app: AppId) -> u32 {
    let (Some(declared), Some(status)) = (view.model.apps.get(&app), view.state.apps.get(&app)) else {
        return u32::MAX;
    };
    let Some(bounds) = view.bounds(declared) else {
        return u32::MAX;
    };
    let allowances = u32::try_from(status.allowances.len()).unwrap_or(u32::MAX);
    if allowances == 0 {
        return u32::MAX; // The wanted count is within the bounds.
    }
    bounds.max.saturating_sub(status.counts.current + status.counts.held).saturating_sub(allowances)
}
