//! Commands that keep an app without replicas, and that start it again.

use bellows_types::AppId;

use super::Application;
use crate::effect::EventKind;
use crate::model::command::Outcome;
use crate::model::rollout::RolloutPhase;
use crate::model::runs::{RunOutcome, RunResult, RunTrigger};
use crate::model::{App, Revision, TerminatedReplica};

impl Application<'_> {
    /// Ignored if the app has got another program meanwhile.
    pub(super) fn record_exit(&mut self, id: AppId, ended: &TerminatedReplica) {
        let app = self.app_mut(id);
        if !app.is_ended_by(ended) {
            return;
        }
        let is_test = app.is_on_trial() && app.current.runs_like(ended.revision);
        app.runs.last_exit =
            app.runs.last_exit.take().into_iter().chain([Box::new(ended.clone())]).max_by_key(|one| one.id);
        if is_test {
            // It must not run again, and may be a broken server. So the old replica stays for as long as it runs.
            let why = format!("its replica has exited ({}), and is not restarted", ended.exit);
            app.rollout = RolloutPhase::Stopped(why);
        } else {
            // The finished program must not be the fallback of a newer revision, which takes over unless it has exited too.
            app.runs.has_exited = app.has_newest_exited();
            app.last_good = None;
            app.rollout = RolloutPhase::Testing;
        }
        let text = format!("replica {} has exited ({}), and is not restarted", ended.id, ended.exit);
        self.audit(EventKind::Scaled, Some(id), None, "exited", text);
    }

    /// Also cancels its runs. A job or `before_release` that had not finished runs again after the next start.
    pub(super) fn stop_app(&mut self, id: AppId) -> Outcome {
        let runs = &mut self.app_mut(id).runs;
        if std::mem::replace(&mut runs.is_stopped, true) {
            return self.outcome_of_stop(id, None);
        }
        for run in runs.active.clone() {
            let trigger = self.model.active_run(run).map(|run| run.trigger);
            if matches!(trigger, Some(RunTrigger::Applied | RunTrigger::BeforeRelease)) {
                let runs = &mut self.app_mut(id).runs;
                runs.started_for = runs.succeeded_for;
            }
            self.stop_run(
                run,
                RunResult::new(RunOutcome::Cancelled, format!("{} has stopped its app", self.command.by)),
            );
        }
        self.outcome_of_stop(id, Some("stopped"))
    }

    /// Also lets a service that has exited run again, as `docker compose start` does.
    pub(super) fn start_app(&mut self, id: AppId) -> Outcome {
        let has_exited = std::mem::take(&mut self.app_mut(id).runs.has_exited);
        let was_stopped = self.end_stop(id);
        if has_exited {
            self.app_mut(id).await_dependencies();
        }
        self.outcome_of_stop(id, (has_exited || was_stopped).then_some("started"))
    }

    /// Returns whether an operator had stopped the app.
    pub(super) fn end_stop(&mut self, id: AppId) -> bool {
        let now = self.command.at;
        let app = self.app_mut(id);
        let was_stopped = std::mem::take(&mut app.runs.is_stopped);
        if was_stopped && app.current.spec.job_schedule().is_some() {
            app.runs.scheduled_until = app.runs.scheduled_until.max(now);
        } else if was_stopped && !app.runs.has_exited {
            app.await_dependencies();
        }
        was_stopped
    }

    pub(super) fn outcome_of_stop(&mut self, id: AppId, change: Option<&str>) -> Outcome {
        let app = self.app_mut(id);
        app.generation.0 += u64::from(change.is_some());
        let outcome = Outcome::App { app: id, generation: app.generation, changed: change.is_some() };
        if let Some(change) = change {
            let text = format!("app {} {change}", app.current.spec.name);
            self.audit(EventKind::Scaled, Some(id), None, change, text);
        }
        outcome
    }
}

impl App {
    /// Returns whether this exit is news, and leaves a revision without a replica.
    pub fn is_ended_by(&self, ended: &TerminatedReplica) -> bool {
        let has_run = |revision: &Revision| {
            revision.spec.template.like_docker.is_some()
                && (revision.runs_since..=revision.number).contains(&ended.revision)
        };
        let is_latest = self.runs.last_exit.as_ref().is_none_or(|last| last.id < ended.id);
        let has_outlived_test = self.is_on_trial() && self.has_newest_exited();
        self.wanted <= 1
            && match has_run(&self.current) {
                true => is_latest,
                false => has_run(self.serving()) && (is_latest || has_outlived_test),
            }
    }

    fn has_newest_exited(&self) -> bool {
        self.runs.last_exit.as_ref().is_some_and(|last| last.revision >= self.current.runs_since)
    }

    /// Makes a service wait for `depends_on` as at its first start. That would repeat a migration, and let the previous
    /// revision of a rollout start in its place, so such services start at once.
    fn await_dependencies(&mut self) {
        let spec = &self.current.spec;
        let is_plain = spec.job().is_none() && spec.template.before_release.is_none() && self.fallback().is_none();
        self.runs.waits |= is_plain && !spec.release.depends_on.is_empty();
    }
}
