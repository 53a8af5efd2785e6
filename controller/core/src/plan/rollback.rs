//! Enforces `rollback_after`.

use super::postpone_for_newer_data;
use crate::context::LeaderContext;
use crate::ids::AppId;
use crate::model::command::Change;

/// Returns to the last good revision when the trial has lasted for `rollback_after`.
pub fn roll_back_if_due(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(declared) = ctx.model.apps.get(&app).filter(|declared| declared.fallback().is_some()) else {
        return;
    };
    let Some(timeout) = declared.current.spec.rollback_after else {
        return;
    };
    // After a restore the revision may have worked long since, and the earlier one might not understand its data.
    let is_waiting = postpone_for_newer_data(ctx, app);
    let (view, revision) = (ctx.view(), declared.current.number);
    let home = view.model.volume_node(&declared.current.spec);
    if is_waiting
        || home.is_some_and(|node| view.is_unheard(node))
        || view.may_miss_replicas()
        || view.waits_for_id_skip()
    {
        return;
    }
    let is_running = view.needs_trial(declared) || view.wanted(app) > 0;
    let Some(status) = ctx.state.apps.get_mut(&app) else {
        return;
    };
    if !is_running && !status.has_crashed() {
        status.trial.watched_since = None;
        return;
    }
    // The time counts only while this leader could see the revision work.
    let due = *status.trial.watched_since.get_or_insert(ctx.now) + timeout;
    if ctx.now < due {
        return ctx.plan_at(app, due);
    }
    if status.trial.rolled_back < revision.0 {
        status.trial.rolled_back = revision.0;
        ctx.propose(Change::RollBack { app, revision });
    }
}
