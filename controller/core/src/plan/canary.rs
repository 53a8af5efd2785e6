//! Gives a new revision requests once its test replica has passed `min_ready`, and stops its rollout if it does clearly
//! worse.
//!
//! ```text
//! ready for `min_ready` ──▶ no requests lately ─────────────────────────────────────▶ recorded as good
//!            ├──▶ its replica gets requests like any other, for `COMPARE_FOR` ──────▶
//!            └──▶ each step of `canary`, for its time or until `bellows promote` ───▶
//!                        └──▶ clearly worse ──▶ stopped: the previous revision serves
//! ```
//! An app without a test replica is compared too. Its previous revision must not return, so the result only fails
//! `--wait`.

use bellows_types::{Reason, Timestamp};

use super::REPEAT_AFTER;
use super::conditions::check_again;
use crate::comparison::{COMPARE_FOR, ComparisonResult};
use crate::context::{EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::model::App;
use crate::model::command::Change;
use crate::model::rollout::RolloutPhase;
use crate::state::replica::{Replica, ReplicaRole, ReplicaSlot};

/// Stops a rollout that does worse, and repeats a proposal that may have been dropped. Call it before the test replicas
/// are planned.
pub fn follow_up(ctx: &mut LeaderContext<'_>, declared: &App) {
    note_open_requests(ctx, declared);
    let view = ctx.view();
    if view.needs_trial(declared)
        && let ComparisonResult::Worse(why) = view.compare_revisions(declared)
    {
        stop(ctx, declared, why);
    }
    end_comparison(ctx, declared);
    let proposed = ctx.state.apps.get(&declared.id).and_then(|status| status.release.proposed.clone());
    if let Some((phase, _)) = proposed.filter(|(_, at)| ctx.now >= *at + REPEAT_AFTER) {
        propose_now(ctx, declared, phase);
    }
}

/// A canary can get its first request long after its comparison has begun, so that request is timed separately.
fn note_open_requests(ctx: &mut LeaderContext<'_>, declared: &App) {
    if ctx.state.apps.get(&declared.id).is_some_and(|status| status.release.lacks_success()) {
        let is_busy = ctx.view().open_requests(declared).newest > 0;
        let check = &mut ctx.state.apps.entry(declared.id).or_default().release;
        check.busy_since = is_busy.then(|| check.busy_since.unwrap_or(ctx.now));
    }
}

/// Ends the comparison of a revision without a test replica, which may go on after that revision was recorded as good.
fn end_comparison(ctx: &mut LeaderContext<'_>, declared: &App) {
    let is_compared = ctx.state.apps.get(&declared.id).is_some_and(|status| status.release.previous.is_some());
    if !is_compared || declared.fallback().is_some() {
        return;
    }
    if ctx.view().has_passed_comparison(declared) {
        ctx.state.apps.entry(declared.id).or_default().accept_release();
    } else {
        check_again(ctx, declared);
    }
}

pub(super) fn stop(ctx: &mut LeaderContext<'_>, declared: &App, why: String) {
    let text = format!("the rollout is stopped: {why}");
    ctx.emit(EventKind::Rollout, EventSubject::app(declared.id), Reason::new("rollout_stopped", text));
    ctx.state.apps.entry(declared.id).or_default().release.stopped = Some(why.clone());
    propose_now(ctx, declared, RolloutPhase::Stopped(why));
}

/// Does nothing while another phase waits for its commit.
pub(super) fn propose(ctx: &mut LeaderContext<'_>, declared: &App, phase: RolloutPhase) {
    if ctx.state.apps.get(&declared.id).is_some_and(|status| status.release.proposed.is_none()) {
        propose_now(ctx, declared, phase);
    }
}

fn propose_now(ctx: &mut LeaderContext<'_>, declared: &App, phase: RolloutPhase) {
    let app = declared.id;
    ctx.state.apps.entry(app).or_default().release.proposed = Some((phase.clone(), ctx.now));
    ctx.propose(Change::SetRollout { app, revision: declared.current.number, phase });
    ctx.plan_at(app, ctx.now + REPEAT_AFTER);
}

/// Starts the comparison if the app has had requests since shortly before the new revision's replica was ready.
pub(super) fn begin_comparison(ctx: &mut LeaderContext<'_>, declared: &App, ready_since: Timestamp) {
    let Some(status) = ctx.state.apps.get_mut(&declared.id) else { return };
    let spec = &declared.current.spec;
    let is_request_expected = status.outcomes.expected_until(COMPARE_FOR).is_some_and(|until| until >= ready_since);
    let has_requests = status.requests.held > 0 || is_request_expected;
    let can_answer = spec.has_http_port() && declared.could_take_requests(spec);
    if has_requests && can_answer && !spec.release.ignores_errors {
        status.release.compared_since.get_or_insert(ctx.now);
    }
}

/// Takes the next step for a revision whose replicas work. Returns whether it may be recorded as good.
pub(super) fn advance(ctx: &mut LeaderContext<'_>, declared: &App) -> bool {
    let steps = declared.canary_steps();
    let is_decided = ctx.view().has_passed_comparison(declared);
    if !is_decided {
        check_again(ctx, declared);
    }
    // Without a test replica, it has opened the data. It is the only revision that may start on that data, whatever its
    // errors.
    if steps.is_empty() {
        return is_decided || !declared.is_on_trial();
    }
    let RolloutPhase::Canary { step, since } = declared.rollout else {
        propose(ctx, declared, RolloutPhase::Canary { step: 0, since: ctx.now });
        return false;
    };
    let Some(current) = steps.get(step as usize) else { return true };
    match current.duration.map(|duration| since + duration) {
        Some(end) if ctx.now < end => ctx.plan_at(declared.id, end),
        Some(_) if is_decided => propose(ctx, declared, RolloutPhase::Canary { step: step + 1, since: ctx.now }),
        Some(_) | None => {}
    }
    false
}

/// Lets the replicas of the new revision have requests, or takes these away. Call it after they were started and
/// judged.
pub fn route(ctx: &mut LeaderContext<'_>, declared: &App) {
    let (view, app) = (ctx.view(), declared.id);
    let has_share = declared.canary_step().is_some();
    let is_tested = view.needs_trial(declared);
    let is_at_zero = view.wanted(app) == 0;
    let Some(status) = ctx.state.apps.get_mut(&app) else { return };

    let is_released = is_tested && (has_share || status.release.compared_since.is_some());
    let is_starting = status.counts.canary_ready == 0
        && !status.trial.backoff.delay.is_pending(ctx.now)
        && status.unplaced.as_ref().is_none_or(|unplaced| !unplaced.trial);
    status.release.starts_from_zero = has_share && (is_at_zero || (status.release.starts_from_zero && is_starting));
    if has_share {
        ctx.state.route_changes.apps.insert(app);
    }

    let counts = status.counts;
    if counts.canary == if is_released { counts.trial } else { 0 } && (is_tested || counts.retiring == 0) {
        return;
    }
    let differs = |replica: &Replica| replica.role == ReplicaRole::Trial && replica.is_released != is_released;
    let slots: Vec<ReplicaSlot> =
        ctx.view().replicas_of(app).filter(|(_, replica)| differs(replica)).map(|(slot, _)| slot).collect();
    for slot in slots {
        ctx.state.change(slot, |replica| replica.is_released = is_released);
    }
}
