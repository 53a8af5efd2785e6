//! Commands that start, advance and end runs.

use std::collections::BTreeMap;

use bellows_types::app::Overlap;
use bellows_types::reason::{EXITED, Reason};
use bellows_types::{AppId, ExitStatus, Generation, RevisionNumber, Timestamp};

use super::Application;
use crate::effect::{Event, EventKind};
use crate::model::command::{Outcome, Refusal};
use crate::model::runs::{
    AppRuns, MAX_ENDED_RUNS, RunChange, RunOutcome, RunRecord, RunResult, RunStart, RunStep, RunTrigger,
};
use crate::model::{App, TerminatedReplica};

impl Application<'_> {
    /// The outcome names the new run after a start, and otherwise the app that the change concerns.
    pub(super) fn change_run(&mut self, RunChange { subject, step }: &RunChange) -> Result<Outcome, Refusal> {
        let app = self.model.active_run(*subject).map_or(*subject, |run| run.app);
        let Some(generation) = self.model.apps.get(&app).map(|app| app.generation) else {
            return Err(Refusal::NotFound("the run has finished, or its app was removed".to_owned()));
        };
        let now = self.command.at;
        match step {
            RunStep::Start(start) => return self.start_run(app, start),
            RunStep::Skip { scheduled, cause } => self.skip_run(app, *scheduled, cause),
            RunStep::DependenciesMet(revision) => {
                let app = self.app_mut(app);
                app.runs.waits &= app.current.number != *revision;
            }
            RunStep::DataOpened(revision) => {
                let runs = &mut self.app_mut(app).runs;
                runs.data_opened_by = runs.data_opened_by.max(Some(*revision));
            }
            RunStep::ServiceExited(ended) => self.record_exit(app, ended),
            RunStep::UsesLayer(own) => self.app_mut(app).runs.own_layer = Some(Box::new(own.clone())),
            RunStep::SetStopped(true) => return Ok(self.stop_app(app)),
            RunStep::SetStopped(false) => return Ok(self.start_app(app)),
            RunStep::Placed(placed) => {
                if let Some(run) = self.run_mut(*subject).filter(|run| run.awaits(placed.replica)) {
                    run.placed = Some(*placed);
                    run.started_at.get_or_insert(now);
                }
            }
            RunStep::AttemptEnded(ended) => self.end_attempt(*subject, ended),
            RunStep::Stop(result) => self.stop_run(*subject, result.clone()),
            RunStep::Stopped => self.end_run(*subject),
        }
        self.app_mut(app).forget_earlier_schedule();
        Ok(Outcome::App { app, generation, changed: true })
    }

    fn start_run(&mut self, app: AppId, start: &RunStart) -> Result<Outcome, Refusal> {
        let owner = self.model.check_run_start(app, start)?;
        let replaces = start.scheduled.is_some() && owner.overlap() == Some(Overlap::Replace);
        let replaced = self.model.active_runs(owner).filter(|run| replaces && run.is_declared());
        let replaced: Vec<AppId> = replaced.map(|run| run.id).collect();
        let id = self.insert_run(app, start);
        for earlier in replaced {
            self.stop_run(earlier, RunResult::new(RunOutcome::Cancelled, format!("run {} replaces it", id.0)));
        }
        let runs = &mut self.app_mut(app).runs;
        runs.active.insert(id);
        if let Some(scheduled) = start.scheduled {
            runs.scheduled_until = scheduled;
            runs.skipped = None;
        }
        if start.trigger != RunTrigger::Command {
            runs.started_for = start.revision;
        }
        if start.trigger == RunTrigger::BeforeRelease {
            runs.before_release = Some(id);
        }
        let text = format!("run {} of revision {} requested ({})", id.0, start.revision, <&str>::from(start.trigger));
        self.audit(EventKind::Run, Some(app), None, "run_requested", text);
        Ok(Outcome::App { app: id, generation: Generation(1), changed: true })
    }

    fn insert_run(&mut self, app: AppId, start: &RunStart) -> AppId {
        self.model.last_app.0 += 1;
        let id = self.model.last_app;
        let run = RunRecord {
            id,
            app,
            revision: start.revision,
            trigger: start.trigger,
            fence: start.fence,
            by: self.command.by.clone(),
            created_at: self.command.at,
            started_at: None,
            changed_at: self.command.at,
            placed: None,
            attempts: 0,
            last_attempt: None,
            result: None,
        };
        let entry = App {
            memory_peak: None,
            keeps_restored_image: false,
            id,
            generation: Generation(1),
            current: self.revision(&start.declaration.spec, start.declaration.digest, start.revision),
            previous: None,
            last_good: None,
            rollout: Default::default(),
            wanted: 1,
            counted: self.count_record(Reason::new("declared", "a run has one replica")),
            address: 0,
            earlier: Vec::new(),
            skipped_revision: RevisionNumber(0),
            scale_override: None,
            pushed: BTreeMap::new(),
            run: Some(Box::new(run)),
            runs: AppRuns::default(),
        };
        self.model.apps.insert(id, entry);
        id
    }

    fn skip_run(&mut self, app: AppId, scheduled: Timestamp, cause: &str) {
        let runs = &mut self.app_mut(app).runs;
        if runs.scheduled_until < scheduled {
            runs.scheduled_until = scheduled;
            let since = runs.skipped.take().map_or(scheduled, |(since, _)| since);
            runs.skipped = Some((since, cause.to_owned()));
            self.report_run(app, "run_skipped", format!("the run of {} is skipped: {cause}", scheduled.utc()));
        }
    }

    pub(super) fn stop_run(&mut self, id: AppId, result: RunResult) {
        if let Some(run) = self.run_mut(id) {
            run.result.get_or_insert(result);
        }
    }

    fn end_attempt(&mut self, id: AppId, ended: &TerminatedReplica) {
        let retries = self.app_mut(id).run_limits().retries;
        let now = self.command.at;
        let Some(run) = self.run_mut(id).filter(|run| run.awaits(ended.id)) else { return };
        run.placed = None;
        run.attempts += 1;
        run.started_at.get_or_insert(now);
        run.changed_at = now;
        run.last_attempt = Some(ended.clone());
        // Many programs also return 0 after a stop signal, with their work half done.
        if ended.exit == ExitStatus::Code(0) && ended.why.code == EXITED {
            run.result = Some(RunResult::new(RunOutcome::Succeeded, &ended.why.text));
        } else if run.attempts > retries {
            run.result.get_or_insert(RunResult::new(RunOutcome::Failed, &ended.why.text));
        }
        self.end_run(id);
    }

    /// Does nothing for a run without a result.
    fn end_run(&mut self, id: AppId) {
        let Some(run) = self.model.active_run(id).filter(|run| run.result.is_some()) else { return };
        let run = RunRecord { changed_at: self.command.at, ..run.clone() };
        self.model.apps.remove(&id);
        let code = format!("run_{}", run.outcome().map_or("ended", Into::into));
        self.report_run(run.app, &code, run.summary());
        let runs = &mut self.app_mut(run.app).runs;
        runs.active.remove(&id);
        runs.before_release.take_if(|active| *active == id);
        if run.is_declared() && run.outcome() == Some(RunOutcome::Succeeded) {
            runs.succeeded_for = runs.succeeded_for.max(run.revision);
            runs.succeeded_at = Some(run.changed_at);
            if runs.has_succeeded() {
                runs.waits = false;
            }
        }
        runs.ended.push(run);
        if runs.ended.len() > MAX_ENDED_RUNS {
            // Commands of operators must not push out the result that the app's status shows.
            let is_oldest_needed = runs.latest_result() == runs.ended.first();
            runs.ended.remove(usize::from(is_oldest_needed));
        }
    }

    fn report_run(&mut self, app: AppId, code: &str, text: String) {
        let reason = Reason::new(code, text);
        self.events.push(Event {
            at: self.command.at,
            kind: EventKind::Run,
            app: Some(app),
            replica: None,
            node: None,
            reason,
        });
    }

    fn run_mut(&mut self, id: AppId) -> Option<&mut RunRecord> {
        self.model.apps.get_mut(&id)?.run.as_deref_mut()
    }
}
