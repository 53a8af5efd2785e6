//! `bellows promote`, and the notices about rollouts that may not do what their operator expects.

use bellows_types::AppSpec;

use super::{AdmissionContext, AdmittedAction, AdmittedRequest};
use crate::context::ClusterView;
use crate::model::command::{Change, Refusal};
use crate::model::rollout::RolloutPhase;
use crate::model::{App, with_tenant_flag};

pub(super) fn promote(ctx: &AdmissionContext<'_>, app: &App, is_full: bool) -> Result<AdmittedRequest, Refusal> {
    // A repeated request must not end the next step too.
    let is_own = |change: &Change| matches!(change, Change::SetRollout { app: id, .. } if *id == app.id);
    if let Some(reply) = ctx.view.model.reply_to(ctx.key).filter(|reply| is_own(&reply.change)) {
        return Ok(AdmittedAction::Answer(reply.outcome.clone()).into());
    }
    let spec = &app.current.spec;
    let (name, revision) = (with_tenant_flag(&spec.tenant, &spec.name), app.current.number);
    if let Some(why) = ctx.view.stop_reason(app) {
        return Err(Refusal::Conflict(format!("the rollout is stopped: {why}; {}", stopped_advice(app))));
    }
    let steps = u32::try_from(app.canary_steps().len()).unwrap_or(u32::MAX);
    let next = match app.rollout {
        _ if steps == 0 => {
            return Err(Refusal::Conflict(format!(
                "app {name} is not in a canary rollout; `bellows history {name}` shows which revision serves"
            )));
        }
        RolloutPhase::Canary { .. } if is_full => steps,
        RolloutPhase::Canary { step, .. } => step.saturating_add(1).min(steps),
        _ => {
            return Err(Refusal::Conflict(format!(
                "revision {revision} has not reached its first canary step; `bellows wait {name}` waits for that"
            )));
        }
    };
    let phase = RolloutPhase::Canary { step: next, since: ctx.view.now };
    Ok(Change::SetRollout { app: app.id, revision, phase }.into())
}

/// Returns what an operator can do about a stopped rollout.
pub(crate) fn stopped_advice(app: &App) -> String {
    let name = with_tenant_flag(&app.current.spec.tenant, &app.current.spec.name);
    if app.has_no_trial() {
        return format!("apply a corrected file, or try again with `bellows restart {name}`");
    }
    format!(
        "read `bellows logs {name} --all`. Apply a fix, test again with `bellows restart {name}`, or accept the errors with `stop_on_errors: false`"
    )
}

pub(super) fn skipped_canary(view: &ClusterView<'_>, spec: &AppSpec) -> Option<String> {
    let app = view.model.app_named(spec).filter(|_| !spec.release.canary.is_empty())?;
    let cause = if app.has_no_trial() {
        "the previous revision must stop first"
    } else if !app.could_take_requests(spec) {
        "it changes a port that gets requests"
    } else {
        return None;
    };
    (!app.current.spec.runs_same(spec)).then(|| format!("this rollout has no canary steps, because {cause}"))
}
