//! Why an app does not run its newest revision yet, or not in full.

use super::View;
use crate::events::terminated::exit_with_reason;
use crate::ids::{AppId, NodeId, ReplicaId, RevisionNumber};
use crate::model::App;
use crate::placement::succession;
use crate::state::app::AppStatus;
use crate::state::backoff::CrashDelay;
use crate::state::replica::{Replica, ReplicaRole};
use crate::unused_layers::{set_aside_notice, unstored_notice};
use bellows_types::app::Scale;
use bellows_types::reason::Reason;
use bellows_types::{ExitStatus, Timestamp};

impl View<'_> {
    /// Returns `None` when the newest revision runs as declared, or is on its way without a failure.
    pub fn release(&self, app: AppId) -> Option<Reason> {
        let (declared, status) = (self.model().apps.get(&app)?, self.app_status(app)?);
        if let Some(reason) = declared.stop_cause().or_else(|| self.run_reason(declared)) {
            return Some(reason);
        }
        if let Some(reason) = self.rollout_trouble(declared) {
            return Some(reason);
        }
        if declared.is_on_trial() {
            return Some(self.trial(declared, status));
        }
        let wanted = self.cluster()?.wanted(app);
        if status.counts.current_ready >= wanted && self.unsettled_standby(app).is_none() {
            let text = self.crash_loop(app).or_else(|| never_worked(declared, status).filter(|_| wanted == 0));
            return text.or_else(|| self.unhealthy(declared)).map(|text| Reason::new("failing", text));
        }
        let failure = self.failure(status, ReplicaRole::Current);
        let pull =
            || self.replicas_with(status, ReplicaRole::Current).find_map(|replica| self.pull_of(declared, replica));
        failure.map(|text| Reason::new("failing", text)).or_else(|| pull().map(|text| Reason::new("pulling", text)))
    }

    /// Returns the revision that serves while the newest one of an app with a volume cannot start.
    pub fn revision_that_stays(&self, app: AppId) -> Option<RevisionNumber> {
        succession::revision_that_stays(&self.cluster()?, app).map(|revision| revision.number)
    }

    /// Describes a replica that keeps crashing, even if it is ready at the moment.
    pub(super) fn crash_loop(&self, app: AppId) -> Option<String> {
        let (declared, status) = (self.model().apps.get(&app)?, self.app_status(app)?);
        let memory = self.core.config().limits.crash_memory;
        let ended = status
            .last_crash_loop
            .as_ref()
            .filter(|end| declared.serving().runs_like(end.revision) && self.now() < end.at + memory);
        self.replicas_with(status, ReplicaRole::Current).filter(|replica| replica.retirement.is_none()).find_map(
            |replica| {
                let observed = &replica.observed;
                let own = observed.failures().describe_last_exit().map(|exit| (observed.failures().crashes, exit));
                let inherited = ended.filter(|end| replica.since >= end.at).map(|end| (end.streak, end.exit.clone()));
                let (streak, exit) =
                    own.into_iter().chain(inherited).find(|(streak, _)| streak.is_ongoing(observed.running_for))?;
                Some(format!("replicas keep exiting: {} times in a row, the last time: {exit}", streak.count))
            },
        )
    }

    pub(super) fn orphaned_replicas(&self, app: AppId) -> Option<Reason> {
        self.cluster()?.orphan_notice(app).map(|text| Reason::new("orphans", text))
    }

    /// Reports a process that was killed for lack of memory: a child as long as its replica runs, the main process for a while.
    pub(super) fn oom_kill(&self, app: AppId) -> Option<Reason> {
        self.oom_kill_since(app, Timestamp(0))
    }

    /// The same, without a child that was killed before `since`.
    pub(super) fn oom_kill_since(&self, app: AppId, since: Timestamp) -> Option<Reason> {
        let (state, status) = (self.state()?, self.app_status(app)?);
        let of_child = status.last_oom_kill.as_ref();
        let of_child = of_child.filter(|(replica, at, _)| *at >= since && state.replicas.get(*replica).is_some());
        of_child.map(|(.., reason)| reason.clone()).or_else(|| {
            let memory = self.core.config().limits.crash_memory;
            let restarted = status.replicas.values().map(|slot| state.replicas.at(*slot)).find(|replica| {
                let observed = &replica.observed;
                let failures = observed.failures();
                let was_killed = failures.last_exit == Some(ExitStatus::OutOfMemory) || failures.was_killed_for_quota();
                was_killed && observed.running_for < memory
            })?;
            let advice = restarted.observed.failures().memory_advice();
            let text = format!("replica {} ran out of memory, and was restarted{advice}", restarted.id);
            Some(Reason::new("out_of_memory", text))
        })
    }

    /// Reports a problem that a replica has although it runs, such as a full file system.
    pub(super) fn warning(&self, app: AppId) -> Option<Reason> {
        self.reported_warning(app).or_else(|| {
            let (view, declared) = (self.cluster()?, self.model().apps.get(&app)?);
            set_aside_notice(&view, declared).or_else(|| unstored_notice(&view, declared))
        })
    }

    fn reported_warning(&self, app: AppId) -> Option<Reason> {
        let replica = self.state()?.replicas.get(self.app_status(app)?.warned?)?;
        let warning = replica.observed.failures().warnings.last()?;
        Some(Reason::new(&warning.code, format!("replica {}: {warning}", replica.id)))
    }

    /// Returns the replica whose log explains the failure that [`Self::release`] reports.
    pub fn failed_replica(&self, app: AppId) -> Option<(ReplicaId, NodeId)> {
        let (declared, status) = (self.model().apps.get(&app)?, self.app_status(app)?);
        if let Some(run) = self.failed_run(declared) {
            return run.last_attempt.as_ref().map(|last| (last.id, last.node));
        }
        let role = if declared.is_on_trial() { ReplicaRole::Trial } else { ReplicaRole::Current };
        let running = self.replicas_with(status, role).find(|replica| failing_replica(replica).is_some());
        let ended = status.terminated.back().filter(|last| declared.current.runs_like(last.revision));
        let restarted = || self.replicas_with(status, role).find(|replica| replica.observed.attempt > 1);
        running.or_else(restarted).map(|replica| (replica.id, replica.node)).or(ended.map(|last| (last.id, last.node)))
    }

    fn trial(&self, declared: &App, status: &AppStatus) -> Reason {
        let (number, good) = (declared.current.number, declared.serving().number);
        let text = self.failure(status, ReplicaRole::Trial);
        if let Some(progress) = self.canary_progress(declared).filter(|_| text.is_none()) {
            return progress;
        }
        let code = if text.is_some() { "trial_failing" } else { "on_trial" };
        let state = text.unwrap_or_else(|| self.trial_progress(declared, status));
        Reason::new(code, format!("revision {number} is being tested: {state}; revision {good} serves until it works"))
    }

    fn trial_progress(&self, declared: &App, status: &AppStatus) -> String {
        let trial = self.replicas_with(status, ReplicaRole::Trial).next();
        let min_ready = declared.current.spec.min_ready.unwrap_or(self.core.config().limits.min_ready);
        match trial {
            Some(replica) if replica.observed.ready => {
                format!(
                    "its test replica has been ready for {} of {min_ready}",
                    self.now() - replica.observed.ready_since
                )
            }
            Some(replica) => {
                self.pull_of(declared, replica).unwrap_or_else(|| "its test replica is not ready yet".to_owned())
            }
            None if declared.wanted == 0 => "the test starts with the app's next replica".to_owned(),
            None if self.may_miss_replicas() => {
                "the test starts when all nodes have reported to the new leader".to_owned()
            }
            None if status.unplaced.is_some() => {
                "its test replica waits for capacity, as other replicas of the app do".to_owned()
            }
            None => "its test replica is about to start".to_owned(),
        }
    }

    /// Returns what went wrong last with replicas of one role: a crash, a failing check, or no room.
    fn failure(&self, status: &AppStatus, role: ReplicaRole) -> Option<String> {
        let trial = role == ReplicaRole::Trial;
        let restarting = self.replicas_with(status, role).find_map(failing_replica);
        let backoff = if trial { &status.trial.backoff } else { &status.backoff };
        let in_standby = || {
            let is_only_standby_missing = !trial && status.counts.current == status.counts.current_ready;
            self.last_crash(status, &status.standby.crash_delay, false).filter(|_| is_only_standby_missing)
        };
        let ended = || self.last_crash(status, &backoff.delay, trial);
        let unplaced = || status.unplaced.as_ref().filter(|one| one.trial == trial).map(|one| one.text.clone());
        restarting.or_else(ended).or_else(unplaced).or_else(in_standby)
    }

    fn last_crash(&self, status: &AppStatus, delay: &CrashDelay, trial: bool) -> Option<String> {
        let retry = delay.next_retry(self.now())?;
        let last = status.terminated.back().map(|last| exit_with_reason(last.exit, &last.why));
        let why = status.trial.failure.as_ref().filter(|_| trial).map(ToString::to_string).or(last)?;
        Some(format!("{why}; the next replica starts in {}", retry - self.now()))
    }

    pub(super) fn replicas_with<'a>(
        &'a self,
        status: &'a AppStatus,
        role: ReplicaRole,
    ) -> impl Iterator<Item = &'a Replica> {
        let replicas = self.state().map(|state| &state.replicas);
        let all = replicas.into_iter().flat_map(|replicas| status.replicas.values().map(|slot| replicas.at(*slot)));
        all.filter(move |replica| replica.role == role)
    }
}

/// Returns why a replica is not ready, if it crashed or fails a check.
fn failing_replica(replica: &Replica) -> Option<String> {
    let observed = &replica.observed;
    if observed.ready {
        return None;
    }
    let crash = observed.failures().describe_last_exit().filter(|_| observed.attempt > 1);
    let check = Some(observed.failures().unhealthy.clone()).filter(|text| !text.is_empty());
    match (crash, check) {
        (Some(exit), Some(check)) => Some(format!("{check} (attempt {}, {exit})", observed.attempt)),
        (Some(exit), None) => Some(format!("{exit} (attempt {})", observed.attempt)),
        (None, check) => check,
    }
}

/// Describes an elastic app that went to zero before any of its replicas became ready.
fn never_worked(declared: &App, status: &AppStatus) -> Option<String> {
    let is_elastic = matches!(declared.current.spec.scale, Scale::Auto(_));
    let (revision, exit) = status.failed_start.filter(|_| is_elastic && declared.last_good.is_none())?;
    declared.serving().runs_like(revision).then(|| format!("its last replica crashed before it was ready: {exit}"))
}
