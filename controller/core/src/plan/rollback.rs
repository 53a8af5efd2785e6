//! Enforces `rollback_after`.

use bellows_types::Reason;
use bellows_types::app::Scale;

use super::REPEAT_AFTER;
use super::service::postpone_for_newer_data;
use crate::admission::rollbacks::RestoredSpec;
use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::ids::AppId;
use crate::model::command::Change;
use crate::model::{App, Revision};

/// Returns to the last good revision when the trial has lasted for `rollback_after`.
pub fn roll_back_if_due(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some((declared, good)) = ctx.model.apps.get(&app).and_then(|declared| Some((declared, declared.fallback()?)))
    else {
        return;
    };
    let Some(timeout) = declared.current.spec.rollback_after else {
        return;
    };
    // After a restore the revision may have worked long since, and the earlier one might not understand its data.
    let is_waiting = postpone_for_newer_data(ctx, app);
    let view = ctx.view();
    let home = view.model.volume_node(&declared.current.spec);
    if is_waiting
        || home.is_some_and(|node| view.is_unheard(node))
        || view.may_miss_replicas()
        || view.waits_for_id_skip()
    {
        return;
    }
    let is_running = view.needs_trial(declared)
        || view.wanted(app) > 0
        || view.stop_reason(declared).is_some()
        || declared.is_stopped_after_run();
    let Some(status) = ctx.state.apps.get_mut(&app) else {
        return;
    };
    if status.release.is_working || (!is_running && !status.has_crashed()) {
        status.trial.watched_since = None;
        return;
    }
    // The time counts only while this leader could see the revision work.
    let due = *status.trial.watched_since.get_or_insert(ctx.now) + timeout;
    if ctx.now < due {
        return ctx.plan_at(app, due);
    }
    let proposed_at = status.trial.rollback_proposed_at;
    if proposed_at.is_none_or(|at| ctx.now >= at + REPEAT_AFTER) {
        status.trial.rollback_proposed_at = Some(ctx.now);
        propose(ctx, declared, good, proposed_at.is_none());
    }
}

fn propose(ctx: &mut LeaderContext<'_>, declared: &App, good: &Revision, is_first: bool) {
    let restored = spec_to_return_to(&ctx.view(), declared, good);
    if is_first {
        let without = restored.omissions().map(|text| format!(", {text}")).unwrap_or_default();
        let text = format!(
            "revision {} did not work in time; back to revision {}{without}",
            declared.current.number, good.number
        );
        ctx.emit(EventKind::AppChanged, EventSubject::app(declared.id), Reason::new("rolled_back", text));
    }
    let (digest, expected) = ((ctx.rules.spec_digest)(&restored.spec), Some(declared.generation));
    ctx.propose(Change::ApplyApp { spec: Box::new(restored.spec), digest, expected });
    ctx.plan_at(declared.id, ctx.now + REPEAT_AFTER);
}

/// No operator is there to see a refusal, so the spec also stays within the quota.
fn spec_to_return_to(view: &ClusterView<'_>, declared: &App, good: &Revision) -> RestoredSpec {
    let mut restored = RestoredSpec::of(view, declared, &good.spec);
    let room = view.model.room_to_declare(declared, restored.spec.resources(), view.now).unwrap_or(u32::MAX);
    let least = match &mut restored.spec.scale {
        Scale::Fixed { replicas } => replicas,
        Scale::Auto(policy) => &mut policy.min,
    };
    if *least > room {
        restored.left_out.push(format!("{} of its {least} replicas (the quota allows no more)", *least - room));
        *least = room;
    }
    restored
}
