//! Runs: single executions of a job, of `before_release`, or of an operator's command.
//!
//! A run that has not ended is an entry of `Model::apps`, so that it is placed and gets room, images and servers like any app. Its spec has
//! the name of the app that it belongs to, and it is not in `Model::app_names`. When it ends, only its record stays, in that app.

use std::collections::BTreeSet;

use bellows_types::app::{Overlap, RunLimits};
use bellows_types::volume::{HeldLayer, LayerContent};
use bellows_types::{AppId, AppSpec, Fence, NodeId, ReplicaId, RevisionNumber, Timestamp};
use serde::{Deserialize, Serialize};
use strum::{EnumString, IntoStaticStr};

use super::command::{AppDeclaration, Refusal};
use super::{App, Model, Revision, TerminatedReplica};

/// For each app. Keeps a schedule whose runs hang from filling the cluster.
pub const MAX_ACTIVE_RUNS: usize = 32;
/// For each app.
pub const MAX_ENDED_RUNS: usize = 50;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRecord {
    pub id: AppId,
    /// The app that it belongs to.
    pub app: AppId,
    /// Of that app.
    pub revision: RevisionNumber,
    pub trigger: RunTrigger,
    /// Of the leader that has proposed it.
    pub fence: Fence,
    pub by: String,
    pub created_at: Timestamp,
    pub started_at: Option<Timestamp>,
    pub changed_at: Timestamp,
    /// The attempt that has not ended. It is in the log, so that a new leader does not start another one while its node is silent.
    pub placed: Option<RunPlacement>,
    /// Attempts that have ended.
    pub attempts: u32,
    pub last_attempt: Option<TerminatedReplica>,
    /// Set when it has ended or is being stopped.
    pub result: Option<RunResult>,
}

/// The names are stored in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, EnumString, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RunTrigger {
    /// A job without a schedule has got a new program.
    Applied,
    Schedule,
    /// An operator runs a job as it is declared.
    Manual,
    /// An operator runs something else with the app's settings.
    Command,
    BeforeRelease,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunPlacement {
    pub replica: ReplicaId,
    pub node: NodeId,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunResult {
    pub outcome: RunOutcome,
    pub cause: String,
}

/// The names are stored in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, EnumString, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RunOutcome {
    Succeeded,
    Failed,
    Cancelled,
}

/// The runs of an app, and what waits for them. It has its default value until the app uses either.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppRuns {
    pub active: BTreeSet<AppId>,
    /// Oldest end first.
    pub ended: Vec<RunRecord>,
    /// The active run of `before_release`. It may belong to an earlier revision, because a migration is not stopped for a new one.
    pub before_release: Option<AppId>,
    /// Runs of earlier revisions do not count for the newest one.
    pub count_since: RevisionNumber,
    /// The newest revision whose job or `before_release` was started.
    pub started_for: RevisionNumber,
    pub succeeded_for: RevisionNumber,
    /// When the job or `before_release` last succeeded. Only metrics read it.
    #[serde(default)]
    pub succeeded_at: Option<Timestamp>,
    /// Times of the schedule up to this one were run or skipped.
    pub scheduled_until: Timestamp,
    /// The first of the times that were skipped since the last scheduled run, and the latest cause. Only views read it.
    #[serde(default)]
    pub skipped: Option<(Timestamp, String)>,
    /// The newest revision may not start before its `depends_on` and `before_release` are met. The last good one serves meanwhile.
    pub waits: bool,
    /// The newest revision that is recorded to have had the app's data to itself. See [`App::is_fallback_outdated`].
    #[serde(default)]
    pub data_opened_by: Option<RevisionNumber>,
    /// An operator has stopped the app. It has no replicas and no scheduled runs until it is started or applied.
    #[serde(default)]
    pub is_stopped: bool,
    /// The latest replica of the service that has exited without a restart.
    #[serde(default)]
    pub last_exit: Option<Box<TerminatedReplica>>,
    /// The service has no replica because of `last_exit`, until it is started or gets another program.
    #[serde(default)]
    pub has_exited: bool,
    #[serde(default)]
    pub own_layer: Option<Box<OwnLayer>>,
}

/// Where a service that follows Docker has its files outside volumes. A lost node cannot tell a new leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnLayer {
    pub file: HeldLayer,
    pub node: NodeId,
    pub content: LayerContent,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunChange {
    /// The run for the steps from `Placed` to `Stopped`, either one for `DataOpened`, and otherwise the app.
    pub subject: AppId,
    pub step: RunStep,
}

/// A repeated or outdated step of the leader changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunStep {
    Start(RunStart),
    Placed(RunPlacement),
    AttemptEnded(TerminatedReplica),
    Stop(RunResult),
    /// A run that was stopped has no replica.
    Stopped,
    Skip {
        scheduled: Timestamp,
        cause: String,
    },
    DependenciesMet(RevisionNumber),
    /// Code of this revision may have run while no earlier revision was allowed to.
    DataOpened(RevisionNumber),
    /// The replica of a service with `like_docker` has exited, and its restart policy lets it stay stopped.
    ServiceExited(TerminatedReplica),
    /// An operator stops the app, or starts it again.
    SetStopped(bool),
    UsesLayer(OwnLayer),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunStart {
    pub declaration: AppDeclaration,
    /// Refused unless this is the app's newest revision, or the one whose schedule holds.
    pub revision: RevisionNumber,
    pub trigger: RunTrigger,
    pub fence: Fence,
    /// The time in the schedule that it is for.
    pub scheduled: Option<Timestamp>,
}

impl RunResult {
    pub fn new(outcome: RunOutcome, cause: impl Into<String>) -> Self {
        Self { outcome, cause: cause.into() }
    }
}

impl RunRecord {
    /// Returns whether it runs the app's job or `before_release`.
    pub fn is_declared(&self) -> bool {
        self.trigger != RunTrigger::Command
    }

    /// Returns whether this replica can be the attempt whose end is not recorded yet. Later replicas have higher ids.
    pub fn awaits(&self, replica: ReplicaId) -> bool {
        self.last_attempt.as_ref().is_none_or(|last| last.id < replica)
            && self.placed.is_none_or(|placed| placed.replica == replica)
    }

    pub fn outcome(&self) -> Option<RunOutcome> {
        self.result.as_ref().map(|result| result.outcome)
    }

    /// Returns for example `run 7 failed: exit code 1`.
    pub fn summary(&self) -> String {
        let id = self.id.0;
        match &self.result {
            None => format!("run {id} has not finished"),
            Some(RunResult { outcome: RunOutcome::Succeeded, .. }) => format!("run {id} succeeded"),
            Some(RunResult { outcome: RunOutcome::Failed, cause }) => format!("run {id} failed: {cause}"),
            Some(RunResult { outcome: RunOutcome::Cancelled, cause }) => format!("run {id} was cancelled: {cause}"),
        }
    }
}

impl AppRuns {
    pub fn has_started(&self) -> bool {
        self.started_for >= self.count_since
    }

    pub fn has_succeeded(&self) -> bool {
        self.succeeded_for >= self.count_since
    }

    /// Returns the latest ended run of the newest revision's job or `before_release`.
    pub fn latest_result(&self) -> Option<&RunRecord> {
        self.ended.iter().rfind(|run| run.is_declared() && run.revision >= self.count_since)
    }

    /// Returns whether the app has no replicas until an operator acts.
    pub fn stays_stopped(&self) -> bool {
        self.is_stopped || self.has_exited
    }

    /// Returns the replica whose exit keeps the service stopped.
    pub fn exit(&self) -> Option<&TerminatedReplica> {
        self.last_exit.as_deref().filter(|_| self.has_exited)
    }

    /// Returns the state of a new app.
    pub(super) fn of_first(revision: &Revision) -> Self {
        let mut runs = Self::default();
        runs.begin_program(revision);
        if revision.spec.job_schedule().is_some() {
            runs.scheduled_until = revision.at;
        }
        runs
    }

    fn begin_program(&mut self, revision: &Revision) {
        self.has_exited = false;
        self.waits = revision.spec.has_release_conditions();
        if self.waits || revision.spec.job().is_some() {
            self.count_since = revision.number;
        }
    }
}

impl App {
    pub fn run_limits(&self) -> RunLimits {
        self.current.spec.run_options().unwrap_or_default().limits
    }

    /// Returns the rule of the schedule that holds.
    pub fn overlap(&self) -> Option<Overlap> {
        Some(self.scheduled_revision()?.spec.job_schedule()?.overlap)
    }

    pub fn allows_overlap(&self) -> bool {
        self.overlap() == Some(Overlap::Allow)
    }

    /// Returns whether the app is stopped, because an earlier revision may run neither beside `before_release` nor after
    /// it.
    pub fn is_stopped_for_run(&self) -> bool {
        (self.runs.before_release.is_some() && self.has_no_trial()) || self.is_stopped_after_run()
    }

    /// Returns whether `before_release` has ended, and neither the newest revision nor the last good one may start.
    pub fn is_stopped_after_run(&self) -> bool {
        self.runs.before_release.is_none() && self.is_fallback_outdated() && self.is_on_trial()
    }

    /// Returns the revision whose schedule holds. While the newest one waits, that is the last one that did not.
    pub fn scheduled_revision(&self) -> Option<&Revision> {
        if self.runs.waits { self.last_good.as_ref() } else { Some(&self.current) }
    }

    /// A job has no trial, so it needs an earlier revision only for [`Self::scheduled_revision`].
    pub(super) fn forget_earlier_schedule(&mut self) {
        self.last_good.take_if(|good| good.spec.job().is_some() && !self.runs.waits);
    }

    /// Decides what `next` has to wait for. Call it before `next` becomes the current revision.
    ///
    /// `with_job` is [`Model::follows_project_job`].
    pub(super) fn prepare_runs_for(&mut self, next: &Revision, with_job: bool) {
        // No request waits for such a service, so its old program is not started again for the rollout.
        let is_down = next.spec.template.like_docker.is_some() && self.runs.stays_stopped();
        self.last_good.take_if(|_| is_down);
        let before = &self.current.spec;
        // A new password must not repeat an import or a migration, but it may be what a failed one lacked.
        let has_failed = self.runs.latest_result().is_some() && !self.runs.has_succeeded();
        let is_new_for_job = with_job && before.template.main.mounts != next.spec.template.main.mounts;
        let may_repeat = has_failed || is_new_for_job;
        let is_same = before.runs_same(&next.spec) || (!may_repeat && differs_only_in_secrets(before, &next.spec));
        let times = |spec: &AppSpec| spec.job_schedule().map(|one| (one.cron.clone(), one.time_zone.clone()));
        if times(before) != times(&next.spec) {
            self.runs.scheduled_until = self.runs.scheduled_until.max(next.at);
        }
        if is_same {
            self.runs.waits &= next.spec.has_release_conditions();
        } else {
            // What runs now must go on during the wait, also if it has not been ready for `min_ready` yet. An earlier one may not know its data.
            let is_in_use = before.job().map_or(!self.is_on_trial(), |job| job.schedule.is_some());
            if is_in_use && !is_down && !self.runs.waits && next.spec.has_release_conditions() {
                self.last_good = Some(self.current.clone());
            }
            self.runs.begin_program(next);
            // A rollback waits for nothing. Its migration has run, and might reject the newer data.
            let has_worked = || self.history().iter().any(|old| old.proven && old.spec.runs_same(&next.spec));
            let is_known = next.proven || (next.spec.job().is_none() && has_worked());
            if is_known && !is_new_for_job {
                self.runs.waits = false;
            }
        }
    }
}

fn differs_only_in_secrets(before: &AppSpec, next: &AppSpec) -> bool {
    let mut with_old_secrets = next.clone();
    for (secret, old) in
        with_old_secrets.template.main.mounts.secrets.iter_mut().zip(&before.template.main.mounts.secrets)
    {
        secret.fixed_version = old.fixed_version;
    }
    before.runs_same(&with_old_secrets)
}

impl Model {
    /// Returns whether the spec is a job of a project or waits for one, and repeats no `before_release` with it.
    ///
    /// Docker repeats such a job at each `up`, so it is made for that, and may be what sets a new password.
    pub(super) fn follows_project_job(&self, spec: &AppSpec) -> bool {
        let is_job = |spec: &AppSpec| spec.job().is_some() && spec.template.project.is_some();
        let mut needed = spec.release.depends_on.iter().filter_map(|name| self.find_app(&spec.tenant, name).ok());
        self.group.stores_new_data()
            && spec.template.before_release.is_none()
            && (is_job(spec) || needed.any(|other| is_job(&other.current.spec)))
    }

    pub fn active_run(&self, id: AppId) -> Option<&RunRecord> {
        self.apps.get(&id)?.run.as_deref()
    }

    /// Returns the app whose rollout waits for a run, if that is a `before_release` run.
    pub fn app_waiting_for_run(&self, run: AppId) -> Option<&App> {
        self.apps.get(&self.active_run(run).filter(|run| run.trigger == RunTrigger::BeforeRelease)?.app)
    }

    /// Returns the app whose rollout waits for a replica of `app`: its test replica, or its `before_release` run.
    pub fn app_in_rollout(&self, app: AppId, is_trial: bool) -> Option<&App> {
        if is_trial { self.apps.get(&app) } else { self.app_waiting_for_run(app) }
    }

    /// Returns them oldest first.
    pub fn active_runs<'a>(&'a self, app: &'a App) -> impl Iterator<Item = &'a RunRecord> {
        app.runs.active.iter().filter_map(|id| self.active_run(*id))
    }

    /// Returns the apps that operators have declared, without runs.
    pub fn declared_apps(&self) -> impl Iterator<Item = &App> {
        self.apps.values().filter(|app| app.run.is_none())
    }

    pub fn check_run_start(&self, app: AppId, start: &RunStart) -> Result<&App, Refusal> {
        let name = &start.declaration.spec.name;
        let changed = || Refusal::Conflict(format!("app {name} was changed meanwhile, and nothing was run; retry"));
        let is_valid = |app: &&App| {
            let revision = if start.scheduled.is_some() { app.scheduled_revision() } else { Some(&app.current) };
            revision.is_some_and(|revision| revision.number == start.revision)
        };
        let app = self.apps.get(&app).filter(is_valid).ok_or_else(changed)?;
        let is_due = match start.trigger {
            RunTrigger::Manual | RunTrigger::Command => true,
            RunTrigger::Schedule => start.scheduled > Some(app.runs.scheduled_until),
            RunTrigger::Applied | RunTrigger::BeforeRelease => {
                !app.runs.has_started() && app.runs.before_release.is_none()
            }
        };
        if !is_due || start.fence.incarnation != self.incarnation {
            return Err(changed());
        }
        if app.runs.active.len() >= MAX_ACTIVE_RUNS && start.trigger != RunTrigger::BeforeRelease {
            return Err(Refusal::Conflict(format!(
                "app {name} has {MAX_ACTIVE_RUNS} runs that have not finished, which is the limit; wait, or stop some with `bellows job stop`"
            )));
        }
        Ok(app)
    }
}
