//! Decides when a job gets a run: once for each program, or at the times of its schedule.

use bellows_types::app::{JobSchedule, Overlap, RunOptions};
use bellows_types::{Millis, Timestamp};

use super::conditions::check_again;
use super::runs::{may_start_runs, new_run, propose};
use crate::context::{ClusterView, LeaderContext, NODES_CONNECT_WITHIN};
use crate::model::App;
use crate::model::runs::{MAX_ACTIVE_RUNS, RunStart, RunStep, RunTrigger};

/// A time counts as missed after this. An election or a restart of the controller takes less.
const MISSED_AFTER: Millis = Millis(60_000);

pub fn plan(ctx: &mut LeaderContext<'_>, declared: &App) {
    let Some(revision) = declared.scheduled_revision().filter(|_| !declared.runs.is_stopped) else { return };
    let Some(job) = revision.spec.job() else { return };
    if !may_start_runs(&ctx.view()) {
        return check_again(ctx, declared);
    }
    let start = |view: &ClusterView<'_>, trigger| {
        let spec = revision.spec.for_run(RunOptions { limits: job.limits, is_interactive: false });
        RunStart { revision: revision.number, ..new_run(view, declared, spec, trigger) }
    };
    let Some(schedule) = &job.schedule else {
        if !declared.runs.has_started() && declared.runs.active.len() < MAX_ACTIVE_RUNS {
            propose(ctx, declared.id, RunStep::Start(start(&ctx.view(), RunTrigger::Applied)));
        }
        return;
    };
    // Another version may have admitted a schedule that this one cannot read. The job's status says so.
    let Ok(times) = schedule.times(ctx.now) else { return };
    if let Some(next) = times.next {
        ctx.plan_at(declared.id, next);
    }
    let Some(scheduled) = times.latest.filter(|latest| *latest > declared.runs.scheduled_until) else { return };
    // An earlier run may have ended while there was no leader. Its result is recorded when its node has reported.
    if !declared.runs.active.is_empty() && ctx.now < ctx.state.since + NODES_CONNECT_WITHIN {
        return check_again(ctx, declared);
    }
    let step = match cause_to_skip(&ctx.view(), declared, schedule, scheduled) {
        Some(cause) => RunStep::Skip { scheduled, cause },
        None => RunStep::Start(RunStart { scheduled: Some(scheduled), ..start(&ctx.view(), RunTrigger::Schedule) }),
    };
    propose(ctx, declared.id, step);
}

fn cause_to_skip(
    view: &ClusterView<'_>,
    declared: &App,
    schedule: &JobSchedule,
    scheduled: Timestamp,
) -> Option<String> {
    if schedule.skips_missed && view.now > scheduled + MISSED_AFTER {
        return Some(format!("it is more than {MISSED_AFTER} late"));
    }
    if declared.runs.active.len() >= MAX_ACTIVE_RUNS {
        return Some(format!("{MAX_ACTIVE_RUNS} runs have not finished, which is the limit"));
    }
    let earlier = view.model.active_runs(declared).find(|run| run.is_declared())?;
    (schedule.overlap == Overlap::Skip).then(|| format!("run {} has not finished", earlier.id.0))
}
