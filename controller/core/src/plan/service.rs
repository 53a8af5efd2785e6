//! Plans one service, in five phases. `docs/design/planner.md` explains their order.

use bellows_types::AppId;

use super::replica_plan::{PlanInput, ReplicaPlan};
use super::{
    allowances, canary, conditions, deferral, docker, drains, eviction, failures, rebalance, retire, rollback, rollout,
};
use super::{layer_moves, shutdown, standby, start, surplus, trial, workers};
use crate::context::{ClusterView, LeaderContext};
use crate::model::App;
use crate::placement::succession;
use crate::state::app::AppStatus;
use crate::state::placement::StartReason;

/// `most_starts` leaves the rest of the free capacity to other apps' claims.
pub(super) fn plan(ctx: &mut LeaderContext<'_>, declared: &App, most_starts: u32) {
    let is_moving = ctx.state.volumes.layer_moves.contains_key(&declared.id);
    let features = Features::of(ctx.state.apps.entry(declared.id).or_default(), declared, is_moving);
    let is_frozen = follow_up(ctx, declared, features);
    let most_starts = if docker::record_exit(ctx, declared) { 0 } else { most_starts };

    let mut decision = decide(declared, &observe(ctx, declared, features));
    // A wake is faster than a start, so the starts are decided anew after the wakes.
    if features.has_standby && standby::wake(ctx, declared.id, decision.wake.min(most_starts)) > 0 {
        decision = decide(declared, &observe(ctx, declared, features));
    }

    allocate(ctx, declared.id, &decision, if is_frozen { 0 } else { most_starts });
    retire::retire_surplus(ctx, declared.id, decision.plan.retire_current, decision.plan.retire_outdated);
    finish(ctx, declared, features, is_frozen);
}

/// The parts of the planner that can have work for an app. The others are skipped.
#[derive(Clone, Copy)]
struct Features {
    /// The app has policies, or had some.
    is_elastic: bool,
    has_standby: bool,
    /// A revision is being tested, rolled out or rolled back, or replicas are being moved, drained or stopped.
    is_changing: bool,
    /// A ready replica may show that a revision works.
    may_prove_revision: bool,
}

impl Features {
    fn of(status: &AppStatus, declared: &App, is_moving: bool) -> Self {
        let counts = status.counts;
        Self {
            is_elastic: status.scaling.is_some() || !status.allowances.is_empty() || !status.surplus.is_empty(),
            has_standby: !status.standby.replicas.is_empty() || declared.current.spec.standby().is_some(),
            is_changing: declared.fallback().is_some()
                || is_moving
                || declared.has_no_trial()
                || (counts.outdated > 0 && declared.has_volumes())
                || declared.runs.waits
                || counts.leaving() + counts.trial > 0
                || !status.moves.running.is_empty()
                || !status.stops_to_shorten.is_empty()
                || status.keeps_old_ports
                || status.trial.has_waited
                || status.trial.replaces_one
                || status.rollout_announced
                || status.rollout.is_some(),
            may_prove_revision: counts.current_ready > 0 || status.trial.witness.is_some(),
        }
    }
}

/// Phase 1: takes the next step of everything that earlier plans have begun, so that the counts are up to date.
///
/// Returns whether starts must wait, because a restored leader is recording a revision that has passed its test.
fn follow_up(ctx: &mut LeaderContext<'_>, declared: &App, features: Features) -> bool {
    let app = declared.id;
    crate::routing::mark_asleep(ctx, app);
    super::shutdown::save_files(ctx, app);
    super::replacements::stop_for_shared_volume(ctx, app);
    if declared.stops_first() {
        super::replacements::replace_without_volume(ctx, app);
    }
    if features.has_standby {
        standby::retire_outdated(ctx, app);
        standby::retire_overdue_start(ctx, declared);
    }
    if !features.is_changing {
        if features.has_standby {
            drains::enforce_deadlines(ctx, app);
        }
        return false;
    }
    rebalance::follow_moves(ctx, app);
    retire::shorten_stops(ctx, app);
    drains::enforce_deadlines(ctx, app);
    retire::advance_all(ctx, app);
    canary::follow_up(ctx, declared);
    deferral::plan(ctx, declared);
    trial::end_abandoned(ctx, app);
    let is_frozen = trial::record_passed_before_restore(ctx, app);
    if !is_frozen {
        // The test replica comes before other starts, because capacity may have been freed for it.
        trial::plan(ctx, app);
    }
    is_frozen
}

/// Everything that the decision rests on.
struct Observation {
    input: PlanInput,
    /// `depends_on`, `before_release` or `strategy: recreate` keep new replicas from starting.
    are_starts_blocked: bool,
    /// The next revision could not start in place of the old replica.
    is_successor_blocked: bool,
    /// A node that has not reported yet may have newer data of its volume.
    waits_for_newer_data: bool,
    /// See [`layer_moves::keeps_old_replica`].
    waits_for_move: bool,
    /// A standby replica serves the app better than a cold start would, or no other replica may run.
    prefers_standby: bool,
    /// The only replica that the app may have waits for capacity to wake.
    is_only_wake_delayed: bool,
    /// See [`start_limit`].
    start_limit: u32,
}

/// Phase 2: reads the state. It changes nothing but the app's own notes and timers.
fn observe(ctx: &mut LeaderContext<'_>, declared: &App, features: Features) -> Observation {
    let app = declared.id;
    let input = plan_input(ctx, declared, features);
    let is_successor_blocked = features.is_changing && note_blocked_release(ctx, app);
    let waits_for_newer_data =
        declared.stops_first() && input.observed.outdated > 0 && postpone_for_newer_data(ctx, app);
    let view = ctx.view();
    Observation {
        input,
        are_starts_blocked: features.is_changing && conditions::blocks_starts(&view, declared),
        is_successor_blocked,
        waits_for_newer_data,
        waits_for_move: features.is_changing && layer_moves::keeps_old_replica(&view, declared),
        prefers_standby: features.has_standby && standby::replaces_cold_start(&view, declared),
        is_only_wake_delayed: features.has_standby && standby::is_only_replica_delayed(&view, app),
        start_limit: match features.is_changing && trial::runs_alone(&view, app) {
            true => 0,
            false if features.is_elastic => start_limit(&view, declared),
            false => u32::MAX,
        },
    }
}

/// What the app should get or give up.
struct Decision {
    /// Replicas to take out of standby, if the app has that many.
    wake: u32,
    plan: ReplicaPlan,
    start_limit: u32,
    /// Replicas that claim capacity although no start is tried: a delayed wake, or a blocked successor.
    claims: u32,
}

/// Phase 3: arithmetic on the observation.
fn decide(declared: &App, observed: &Observation) -> Decision {
    let input = &observed.input;
    let compute = if declared.stops_first() { ReplicaPlan::stopping_first } else { ReplicaPlan::compute };
    // A wake does not wait for the back-off, because that replica has started already.
    let without_back_off = compute(&PlanInput { backing_off: 0, ..*input });

    let mut plan = compute(input);
    if observed.are_starts_blocked {
        // Old replicas end at once if the new ones wait only for them, and otherwise stay.
        let stays = if declared.is_serving_revision_waiting() { input.wanted } else { 0 };
        plan = ReplicaPlan {
            start: 0,
            replace: 0,
            retire_outdated: input.observed.outdated.saturating_sub(stays),
            ..plan
        };
    }
    let has_only_standby = observed.is_only_wake_delayed || (observed.prefers_standby && declared.stops_first());
    let waits_for_wake = plan.start + plan.replace > 0 && has_only_standby;
    if observed.prefers_standby {
        plan = ReplicaPlan { start: 0, replace: 0, ..plan };
    }
    if observed.is_successor_blocked || observed.waits_for_move || (observed.waits_for_newer_data && input.wanted > 0) {
        plan.retire_outdated = 0;
    }
    Decision {
        wake: without_back_off.start + without_back_off.replace,
        plan,
        start_limit: observed.start_limit,
        claims: u32::from(waits_for_wake) + u32::from(observed.is_successor_blocked),
    }
}

/// Phase 4: gets the missing replicas, the quickest way first. Those that find no capacity become claims.
fn allocate(ctx: &mut LeaderContext<'_>, app: AppId, decision: &Decision, most_starts: u32) {
    let plan = decision.plan;
    let not_unparked = plan.unpark - retire::unpark(ctx, app, plan.unpark);
    let allowed = allowances::order_replicas(ctx, app, plan.start.min(most_starts));
    // Ordering an allowance's replica has not changed the sum of replicas and allowances.
    let limit = if most_starts == 0 { 0 } else { decision.start_limit };

    let replacements = failures::grant_replacements(ctx, app, plan.replace.min(limit));
    let replaced = start::start_replicas(ctx, app, replacements.min(most_starts - allowed), StartReason::Replacement);
    failures::return_replacements(ctx, replacements - replaced);

    // Without capacity for a replacement there is none for growth either.
    let growth = (plan.start - allowed + not_unparked).min(limit - replaced);
    let tried = if replaced == replacements { growth.min(most_starts - allowed - replaced) } else { 0 };
    let started = start::start_replicas(ctx, app, tried, plan.start_reason);

    let unplaced = replacements - replaced + growth - started + decision.claims;
    if unplaced == 0 && !ctx.state.unplaced.contains(&app) {
        return;
    }
    let had_its_turn = unplaced > 0 && most_starts > 0 && allowed + replaced + started == most_starts;
    match ctx.state.apps.get_mut(&app).and_then(|status| status.unplaced.as_mut()).filter(|_| had_its_turn) {
        Some(waiting) => waiting.count = unplaced,
        None => start::report_unplaced(ctx, app, unplaced, plan.start_reason),
    }
}

/// Phase 5: gives what is left to the parts that can wait, and reports the progress.
fn finish(ctx: &mut LeaderContext<'_>, declared: &App, features: Features, is_frozen: bool) {
    let app = declared.id;
    if features.is_changing {
        eviction::evict_failed_trial(ctx, declared);
        if !is_frozen {
            trial::plan_despite_missing(ctx, app);
        }
    }
    if features.has_standby && !is_frozen {
        standby::plan(ctx, app);
    }
    if features.is_elastic {
        surplus::mark(ctx, app);
        allowances::plan(ctx, app);
    }
    if features.may_prove_revision || features.is_changing || features.has_standby {
        trial::record_good(ctx, app);
    }
    if features.is_changing {
        canary::route(ctx, declared);
        rollback::roll_back_if_due(ctx, app);
        rollout::report(ctx, app);
        rollout::watch_progress(ctx, app);
    }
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
pub(super) fn postpone_for_newer_data(ctx: &mut LeaderContext<'_>, app: AppId) -> bool {
    let waits = ctx.model.apps.get(&app).is_some_and(|declared| ctx.view().waits_for_newer_data(declared));
    if waits {
        ctx.plan_at(app, ctx.now + ctx.limits.retry_unplaced_every);
    }
    waits
}

fn plan_input(ctx: &mut LeaderContext<'_>, declared: &App, features: Features) -> PlanInput {
    let (app, view) = (declared.id, ctx.view());
    let wanted = view.wanted(app);
    let for_share = if features.is_changing { view.wanted_serving(declared) } else { wanted };
    let unparkable = if features.is_changing { retire::unparkable(&view, app) } else { 0 };
    let budget = declared.current.spec.disruption_budget;
    let is_drain_urgent = budget.is_some() && workers::is_drain_urgent(&view, app);
    let shutting_down = shutdown::replicas_to_replace(&view, app);
    // An app with volumes runs only on their node.
    let has_unknown_nodes = view.may_miss_replicas()
        && view.model.volume_node(&declared.serving().spec).is_none_or(|home| view.is_unheard(home));
    let postponed = has_unknown_nodes.then(|| view.starts_postponed_until(app)).flatten();
    if let Some(until) = postponed {
        ctx.plan_at(app, until);
    }

    let status = ctx.state.apps.entry(app).or_default();
    if !has_unknown_nodes {
        status.assumed = 0;
    }
    // The last good replica never gives way to the test replica, also when the wanted number has fallen since.
    let wanted = for_share.min(wanted - u32::from(status.trial.replaces_one && wanted > 1));
    PlanInput {
        wanted,
        observed: status.counts,
        assumed: if postponed.is_some() { wanted } else { status.assumed },
        unparkable,
        backing_off: status.backoff.delay.waiting(ctx.now),
        surge: ctx.limits.surge,
        budget,
        is_drain_urgent,
        shutting_down,
    }
}

/// Returns how many replicas may start, so that the app never exceeds `policy.max` even if agents use all its
/// allowances.
fn start_limit(view: &ClusterView<'_>, declared: &App) -> u32 {
    let status = view.state.apps.get(&declared.id).filter(|status| !status.allowances.is_empty());
    // Without allowances, the wanted count is within the bounds.
    let Some((status, bounds)) = status.zip(view.bounds(declared)) else { return u32::MAX };
    let allowances = u32::try_from(status.allowances.len()).unwrap_or(u32::MAX);
    bounds.max.saturating_sub(status.counts.current + status.counts.held).saturating_sub(allowances)
}
