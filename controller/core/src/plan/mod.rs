//! Turns the difference between wanted and observed replicas into orders.

pub mod allowances;
pub mod bookings;
mod canary;
pub mod claims;
pub mod conditions;
mod deferral;
pub mod docker;
pub mod drains;
pub mod eviction;
pub mod failures;
mod jobs;
pub mod kill;
pub mod layer_moves;
pub mod layers;
pub mod orders;
pub mod prefetch;
pub mod rebalance;
pub mod replacements;
pub mod replica_plan;
pub mod reservations;
pub mod restore;
pub mod retire;
pub mod rollback;
pub mod rollout;
pub mod runs;
mod service;
pub mod shutdown;
pub mod standby;
pub mod start;
pub mod surplus;
pub mod trial;
pub mod victims;
pub mod volumes;
pub mod workers;

use std::cmp::Reverse;

use bellows_types::Millis;

use crate::context::{ClusterView, LeaderContext};
use crate::ids::AppId;

/// A proposal about a rollout or a run can be dropped, or refused because its app has changed meanwhile.
const REPEAT_AFTER: Millis = Millis(2_000);

/// Plans every app that changed. Without a quorum nothing may be ordered: the apps stay marked.
pub fn plan_changed_apps(ctx: &mut LeaderContext<'_>) {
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
    rebalance::plan(ctx);

    // Apps with volumes book their capacity first, because they can run on no other node.
    let has_volumes = |app: &AppId| ctx.state.apps.get(app).is_some_and(|status| !status.volumes.is_empty());
    if !ctx.model.volumes.is_empty() {
        let with_volumes: Vec<AppId> = ctx.state.to_plan.iter().copied().filter(has_volumes).collect();
        with_volumes.into_iter().for_each(|app| bookings::update_beside_volumes(ctx, app));
    }

    // Replicas that wait get freed capacity before those that are wanted only now.
    let may_pass = ctx.now >= ctx.state.claims_pause_until;
    let is_retry_due =
        ctx.state.room_freed || ctx.now >= ctx.state.unplaced_retried_at + ctx.limits.retry_unplaced_every;
    if ctx.state.unplaced.is_empty() {
        ctx.state.room_freed = false;
    } else if may_pass && is_retry_due {
        ctx.state.room_freed = false;
        ctx.state.unplaced_retried_at = ctx.now;
        claims::retry(ctx);
    }
    plan_marked(ctx);

    if !ctx.state.unplaced.is_empty() && ctx.now >= ctx.state.claims_pause_until.max(ctx.state.next_booking_pass) {
        claims::book(ctx);
        plan_marked(ctx);
    }
    start::emit_unplaced(ctx);
}

/// Plans the highest priority first, so that its replicas need not evict those that were ordered in the same step.
fn plan_marked(ctx: &mut LeaderContext<'_>) {
    while !ctx.state.to_plan.is_empty() {
        let mut apps: Vec<AppId> = ctx.state.to_plan.iter().copied().collect();
        apps.sort_by_cached_key(|app| Reverse(planning_order(&ctx.view(), *app)));
        for app in apps {
            ctx.state.to_plan.remove(&app);
            plan_app(ctx, app, u32::MAX);
        }
    }
}

/// A called app without a replica comes before its callers. Of two such apps, the one that wants less comes first.
fn planning_order(view: &ClusterView<'_>, app: AppId) -> (i32, Option<Reverse<u32>>) {
    let at_zero = view.state.apps.get(&app).filter(|status| status.counts.staying() == 0);
    match at_zero.and_then(|status| status.callers.priority) {
        Some(of_callers) => (view.priority(app).max(of_callers), Some(Reverse(view.wanted(app)))),
        None => (view.priority(app), None),
    }
}

/// Starts at most `most_starts` replicas of a service.
fn plan_app(ctx: &mut LeaderContext<'_>, app: AppId, most_starts: u32) {
    crate::routing::update_last_resorts(ctx, app);
    retire::stop_discarded(ctx, app);
    layer_moves::advance(ctx, app);
    start::move_stopped_files(ctx, app);
    match ctx.model.apps.get(&app) {
        Some(declared) => {
            conditions::advance(ctx, declared);
            match (&declared.run, declared.current.spec.job()) {
                (Some(run), _) => runs::plan(ctx, declared, run),
                (None, Some(_)) => jobs::plan(ctx, declared),
                (None, None) => service::plan(ctx, declared, most_starts),
            }
        }
        None => {
            drains::enforce_deadlines(ctx, app);
            retire::retire_removed_app(ctx, app);
            allowances::plan(ctx, app);
        }
    }
    if ctx.state.bookings.has_app(app) || !ctx.model.volumes.is_empty() {
        bookings::update(ctx, app);
    }
}
