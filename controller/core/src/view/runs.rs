//! The state of runs and jobs, and what a release waits for.

use std::collections::BTreeSet;

use bellows_types::{ExitStatus, Reason, ReplicaId};

use super::View;
use super::explain::Answer;
use super::settled::Settled;
use crate::input::Lifecycle;
use crate::model::runs::{RunOutcome, RunRecord};
use crate::model::{App, with_tenant_flag};
use crate::plan::conditions::{dependencies, has_exited_too_early, unmet};
use crate::plan::runs::{RunNeed, attempt_of, next_need};

const MAX_EXPLAINED_RUNS: usize = 5;

#[derive(Clone, Debug)]
pub struct RunRow {
    pub run: RunRecord,
    pub has_ended: bool,
    /// waiting, running, stopping, succeeded, failed or cancelled.
    pub state: &'static str,
    pub detail: String,
    /// Of the latest attempt whose process has run.
    pub replica: Option<ReplicaId>,
}

impl<'a> View<'a> {
    /// Returns the ended runs of an app, and then the others.
    pub fn runs_of(&self, app: &'a App) -> impl Iterator<Item = &'a RunRecord> + use<'a> {
        app.runs.ended.iter().chain(self.model().active_runs(app))
    }

    pub fn run_row(&self, run: &RunRecord) -> RunRow {
        let has_ended = self.model().active_run(run.id).is_none();
        let attempt = self.cluster().filter(|_| !has_ended).and_then(|cluster| attempt_of(&cluster, run));
        let running = attempt.filter(|replica| replica.observed.lifecycle >= Lifecycle::Running);
        let (state, detail) = match &run.result {
            Some(result) if has_ended => (result.outcome.into(), result.cause.clone()),
            Some(result) => ("stopping", result.cause.clone()),
            None => (if running.is_some() { "running" } else { "waiting" }, self.run_progress(run).unwrap_or_default()),
        };
        let last = run.last_attempt.as_ref().filter(|last| last.exit != ExitStatus::NotStarted).map(|last| last.id);
        RunRow { run: run.clone(), has_ended, state, detail, replica: running.map(|replica| replica.id).or(last) }
    }

    fn run_progress(&self, run: &RunRecord) -> Option<String> {
        let cluster = self.cluster()?;
        let declared = self.model().apps.get(&run.id)?;
        match next_need(&cluster, declared, run) {
            RunNeed::Record(_) | RunNeed::End => {
                let replica = attempt_of(&cluster, run)?;
                let place = || format!("replica {} on {}", replica.id, self.node_name(replica.node));
                Some(self.pull_of(declared, replica).unwrap_or_else(place))
            }
            RunNeed::Node(placed, until) => Some(format!(
                "node {} is silent; the attempt is given up at {}",
                self.node_name(placed.node),
                until.utc()
            )),
            RunNeed::Retry(at) => {
                let cause = &run.last_attempt.as_ref()?.why;
                Some(format!("attempt {} failed ({cause}); the next one starts at {}", run.attempts, at.utc()))
            }
            RunNeed::Other(awaited) => Some(format!("it waits for {awaited}")),
            RunNeed::Replica => self.app_status(run.id)?.unplaced.as_ref().map(|unplaced| unplaced.text.clone()),
        }
    }

    fn run_line(&self, run: &RunRecord) -> String {
        match self.run_row(run) {
            RunRow { has_ended: true, .. } => format!("{} (at {})", run.summary(), run.changed_at.utc()),
            RunRow { state, detail, .. } if detail.is_empty() => format!("run {} is {state}", run.id.0),
            RunRow { state, detail, .. } => format!("run {} is {state}: {detail}", run.id.0),
        }
    }

    fn declared_run(&self, declared: &'a App) -> Option<&'a RunRecord> {
        self.model().active_runs(declared).find(|run| run.is_declared())
    }

    /// Returns the run whose failure only an operator can overcome: that of the app, or of one that it waits for.
    pub(super) fn blocking_run(&self, declared: &'a App) -> Option<&'a RunRecord> {
        if !declared.runs.waits && declared.current.spec.job().is_none() {
            return None;
        }
        let mut seen = BTreeSet::new();
        let mut apps = vec![declared];
        while let Some(app) = apps.pop() {
            let is_needed = app.current.spec.job().map_or(app.runs.waits, |job| job.schedule.is_none());
            let failed = app.runs.latest_result().filter(|_| is_needed && !app.runs.has_succeeded());
            if failed.is_some() && self.declared_run(app).is_none() {
                return failed;
            }
            if app.runs.waits && !app.runs.has_started() {
                apps.extend(
                    dependencies(&self.cluster()?, app)
                        .filter_map(|(_, other)| other)
                        .filter(|other| seen.insert(other.id)),
                );
            }
        }
        None
    }

    /// Returns the run that [`Self::run_reason`] reports as failed.
    pub(super) fn failed_run(&self, declared: &'a App) -> Option<&'a RunRecord> {
        let latest = declared.current.spec.job().and_then(|_| declared.runs.latest_result());
        self.blocking_run(declared).or(latest.filter(|run| run.outcome() == Some(RunOutcome::Failed)))
    }

    fn failure_text(&self, run: &RunRecord) -> Option<String> {
        let spec = &self.model().apps.get(&run.app)?.current.spec;
        let (what, command) = if spec.job().is_some() { ("job", "run") } else { ("`before_release` of", "restart") };
        Some(format!(
            "{what} {}: {}; `bellows job logs {}` shows its output, and `bellows {command} {}` tries again",
            spec.name,
            run.summary(),
            with_tenant_flag(&spec.tenant, &run.id.0.to_string()),
            with_tenant_flag(&spec.tenant, &spec.name),
        ))
    }

    /// Returns what the newest revision waits for, or else the state of a job.
    pub(super) fn run_reason(&self, declared: &'a App) -> Option<Reason> {
        if let Some(failed) = self.failed_run(declared) {
            return self.failure_text(failed).map(|text| Reason::new("run_failed", with_stop_notice(declared, text)));
        }
        if declared.runs.waits || declared.is_stopped_for_run() {
            let running = declared.runs.before_release.and_then(|run| self.model().active_run(run));
            let running = running.map(|run| format!("`before_release`; {}", self.run_line(run)));
            let awaited =
                running.or_else(|| unmet(&self.cluster()?, declared)).unwrap_or_else(|| "its start".to_owned());
            let text = format!("revision {} waits for {awaited}", declared.current.number);
            return Some(Reason::new("waiting", with_stop_notice(declared, text)));
        }
        let job = declared.current.spec.job()?;
        let latest = self.declared_run(declared).or(declared.runs.latest_result()).map(|run| self.run_line(run));
        let next = job.schedule.as_ref().and_then(|schedule| {
            match schedule.times(self.now().max(declared.runs.scheduled_until)) {
                Ok(times) => times.next.map(|next| format!("the next run is at {}", next.utc())),
                Err((field, problem)) => Some(format!("it never runs, because `schedule.{field}` {problem}")),
            }
        });
        let text = latest.into_iter().chain(next).reduce(|first, second| format!("{first}; {second}"));
        let code = if self.awaits_run(declared) { "waiting" } else { "job" };
        Some(Reason::new(code, text.unwrap_or_else(|| "its run is about to start".to_owned())))
    }

    /// Reports a schedule whose latest time has got no run.
    pub(super) fn skipped_runs(&self, declared: &'a App) -> Option<Reason> {
        let (at, cause) = declared.runs.skipped.as_ref().filter(|_| declared.overlap().is_some())?;
        let name = with_tenant_flag(&declared.current.spec.tenant, &declared.current.spec.name);
        let text = format!("its runs are being skipped since {}: {cause}; see `bellows job ls {name}`", at.utc());
        Some(Reason::new("runs_skipped", text))
    }

    /// A job with a schedule is settled without a run.
    pub(super) fn awaits_run(&self, declared: &App) -> bool {
        let runs_once = declared.current.spec.job().is_some_and(|job| job.schedule.is_none());
        let awaits =
            declared.runs.waits || declared.is_stopped_for_run() || (runs_once && !declared.runs.has_succeeded());
        awaits && !declared.runs.is_stopped
    }

    pub(super) fn unsettled_run(&self, declared: &'a App) -> Option<Settled> {
        let text = self.awaits_run(declared).then(|| self.run_reason(declared))??.text;
        let has_exited = |other| has_exited_too_early(declared, other);
        let mut others = self.cluster().into_iter().flat_map(|cluster| dependencies(&cluster, declared));
        let has_failed =
            self.blocking_run(declared).is_some() || others.any(|(_, other)| other.is_some_and(has_exited));
        Some(if has_failed { Settled::Failed(text) } else { Settled::NotYet(text) })
    }

    pub(super) fn explain_runs(&self, declared: &'a App) -> Option<Answer> {
        let runs: Vec<&RunRecord> = self.runs_of(declared).collect();
        let facts: Vec<String> =
            runs.into_iter().rev().take(MAX_EXPLAINED_RUNS).map(|run| self.run_line(run)).collect();
        let answer = match self.run_reason(declared) {
            Some(reason) => reason.text,
            None if facts.is_empty() => return None,
            None => "`bellows job ls` lists all runs".to_owned(),
        };
        Some(Answer::new("What has run, and what is still to run?", answer, facts))
    }
}

/// Adds why the last good revision does not serve either.
fn with_stop_notice(declared: &App, text: String) -> String {
    if !declared.is_stopped_after_run() {
        return text;
    }
    let name = with_tenant_flag(&declared.current.spec.tenant, &declared.current.spec.name);
    let rollback = match declared.current.spec.rollback_after {
        Some(timeout) => format!("after {timeout}, `rollback_after`"),
        None => format!("`bellows rollback {name} --to {}`", declared.serving().number),
    };
    format!(
        "{text}. The app stays stopped, because newer code may have changed its data; {rollback} starts the old code on that data"
    )
}
