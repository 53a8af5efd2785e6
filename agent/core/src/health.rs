//! Health checks: when each one runs, and what its results mean. As in Kubernetes, a number of consecutive results counts.
//!
//! ```text
//!   running ──startup──▶ started ──┬─ liveness, periodically: a failure ends the attempt, and the next one begins in place
//!              │                   └─ readiness, periodically: decides whether the replica is ready
//!              └─ a failure ends the attempt as well
//! ```
//!
//! Until a startup or readiness check first succeeds, extra runs fill the time between its periodic ones. Their failures do not count.
//!
//! A check with a [`StartPeriod`] has Docker's schedule instead. Programs rely on it: a check that runs first may create their files.

use bellows_types::app::DockerHealth;
use serde::{Deserialize, Serialize};

use crate::units::{Millis, Timestamp};

/// The pause before an extra run is the attempt's age divided by this. That delays readiness by 3 % at most, and a start of two
/// minutes takes some 250 runs.
const EXTRA_RUN_DIVISOR: u64 = 32;
const MIN_EXTRA_RUN_PAUSE: Millis = Millis(5);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// Runs until it succeeds. The other checks wait for it.
    #[serde(rename = "startup")]
    pub startup: Option<Check>,
    #[serde(rename = "liveness")]
    pub liveness: Option<Check>,
    /// Without this check a replica is ready when it listens on its port.
    #[serde(rename = "readiness")]
    pub readiness: Option<Check>,
}

/// The schedule of a check. The live agent knows how to run it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// For messages: `GET /healthz on port 8080`.
    #[serde(rename = "what")]
    pub what: String,
    /// Counted from the attempt's start.
    #[serde(rename = "initial_delay")]
    pub initial_delay: Millis,
    #[serde(rename = "period")]
    pub period: Millis,
    /// Consecutive successes that make it pass.
    #[serde(rename = "successes")]
    pub successes: u32,
    /// Consecutive failures that make it fail.
    #[serde(rename = "failures")]
    pub failures: u32,
    /// `None` counts as [`CheckKind::Http`].
    #[serde(rename = "kind", default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<CheckKind>,
    /// Set for a service with `like_docker`.
    #[serde(rename = "start_period", default, skip_serializing_if = "Option::is_none")]
    pub start_period: Option<StartPeriod>,
}

/// The time after a start in which failures do not count. It ends early with the first success.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartPeriod {
    #[serde(rename = "length")]
    pub length: Millis,
    /// Replaces the check's period meanwhile.
    #[serde(rename = "interval")]
    pub interval: Millis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckKind {
    #[serde(rename = "exec")]
    Exec,
    #[serde(rename = "http")]
    Http,
    #[serde(rename = "tcp")]
    Tcp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Probe {
    Startup,
    Liveness,
    Readiness,
}

impl Probe {
    const ALL: [Self; 3] = [Self::Startup, Self::Liveness, Self::Readiness];

    /// Returns its name in app files.
    pub fn name(self) -> &'static str {
        match self {
            Self::Startup => "startup",
            Self::Liveness => "liveness",
            Self::Readiness => "readiness",
        }
    }
}

impl Health {
    /// Returns whether a replica is ready only after the app has answered a check. The kernel alone passes a TCP check.
    pub(crate) fn needs_an_answer(&self) -> bool {
        self.startup.iter().chain(&self.readiness).any(|check| check.kind != Some(CheckKind::Tcp))
    }

    pub fn check(&self, probe: Probe) -> Option<&Check> {
        match probe {
            Probe::Startup => self.startup.as_ref(),
            Probe::Liveness => self.liveness.as_ref(),
            Probe::Readiness => self.readiness.as_ref(),
        }
    }
}

/// What a run of a check found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckOutcome {
    Passed,
    /// The text completes the sentence "the check".
    PassedWithWarning(String),
    Failed(String),
    /// The agent could not run the check. This says nothing about the replica.
    NotRun,
}

/// Schedule and results of one check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct CheckState {
    /// `None` while the check runs, and before its time.
    due: Option<Timestamp>,
    last_run: Timestamp,
    /// Runs that begin before this time are extra runs.
    periodic_due: Timestamp,
    /// How long an extra run has delayed the next periodic one.
    delayed_by: Millis,
    has_succeeded: bool,
    successes: u32,
    failures: u32,
    passed: bool,
    /// `passed` is an assumption about an adopted attempt. The next result decides at once.
    assumed: bool,
}

impl CheckState {
    /// Counts an attempt that was adopted as passing until the check has run, so that a restart of the agent interrupts no service.
    fn assume_passed(&mut self) {
        (self.passed, self.assumed) = (true, true);
    }

    /// Schedules the next periodic run: one period after the last one began, or now if that has passed.
    /// Returns whether the run that has just ended was a periodic one.
    fn schedule_periodic(&mut self, check: &Check, now: Timestamp) -> bool {
        let was_periodic = self.last_run >= self.periodic_due || self.has_succeeded;
        if was_periodic {
            let period = Millis(check.period.0.saturating_sub(std::mem::take(&mut self.delayed_by).0));
            self.periodic_due = (self.last_run + period).max(now);
        } else {
            self.delayed_by = Millis(now.0.saturating_sub(self.periodic_due.0));
        }
        self.due = Some(self.periodic_due.max(now));
        was_periodic
    }

    /// Schedules the next run as Docker does, from the end of the last one. Returns whether a failure of that run counts.
    fn schedule_as_docker(&mut self, check: &Check, start: StartPeriod, started_at: Timestamp, now: Timestamp) -> bool {
        let is_starting = |at: Timestamp| !self.has_succeeded && at < started_at + start.length;
        let counts = !is_starting(self.last_run);
        self.due = Some(now + if is_starting(now) { start.interval } else { check.period });
        counts
    }

    fn schedule_extra(&mut self, check: &Check, started_at: Timestamp, now: Timestamp) {
        let pause = Millis((now - started_at).0 / EXTRA_RUN_DIVISOR).max(MIN_EXTRA_RUN_PAUSE);
        // A program takes its CPU time from the starting app, so it runs for half of the time at most.
        let pause = if check.kind == Some(CheckKind::Exec) { pause.max(now - self.last_run) } else { pause };
        self.due = self.due.map(|periodic| periodic.min(now + pause));
    }

    /// Returns whether the check passes from now on and did not before.
    fn succeed(&mut self, check: &Check) -> bool {
        if std::mem::take(&mut self.assumed) {
            (self.passed, self.successes) = (false, check.successes);
        }
        (self.successes, self.failures) = (self.successes.saturating_add(1), 0);
        let passes_now = !self.passed && self.successes >= check.successes.max(1);
        self.passed |= passes_now;
        passes_now
    }

    /// Returns whether there were enough consecutive failures.
    fn fail(&mut self, check: &Check) -> bool {
        if std::mem::take(&mut self.assumed) {
            self.passed = false;
        }
        (self.successes, self.failures) = (0, self.failures.saturating_add(1));
        self.failures >= check.failures.max(1)
    }
}

/// The health checks of one attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProbeTracker {
    startup: CheckState,
    liveness: CheckState,
    readiness: CheckState,
    volume_freeze: Option<VolumeFreeze>,
}

/// The latest backup that has made the attempt's writes wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VolumeFreeze {
    Ongoing,
    EndedAt(Timestamp),
}

/// What a result changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProbeVerdict {
    Unchanged,
    Passed,
    /// Only for readiness: the replica is not ready, with a message.
    NotReady(String),
    /// The attempt must be ended, with a message.
    EndAttempt(String),
}

impl ProbeTracker {
    /// For an attempt that was started at `started_at`.
    pub(crate) fn new(health: &Health, started_at: Timestamp) -> Self {
        let mut tracker = Self::default();
        match &health.startup {
            Some(check) => tracker.startup.due = Some(started_at + check.initial_delay),
            None => tracker.schedule_after_startup(health, started_at, started_at),
        }
        tracker
    }

    /// For an attempt that was found running when the agent started. Its startup and readiness checks run at once.
    pub(crate) fn adopted(health: &Health, started_at: Timestamp, now: Timestamp, was_unready: bool) -> Self {
        let mut tracker = Self::new(health, started_at);
        // Such a check takes no replica out of service, so nothing has to be assumed.
        if health.readiness.as_ref().is_some_and(|check| check.start_period.is_some()) {
            return tracker;
        }
        if health.startup.is_some() {
            tracker.startup.due = Some(now);
        } else if health.readiness.is_some() {
            tracker.readiness.due = Some(now);
        }
        if !was_unready {
            tracker.startup.assume_passed();
            tracker.readiness.assume_passed();
        }
        tracker
    }

    fn schedule_after_startup(&mut self, health: &Health, started_at: Timestamp, now: Timestamp) {
        let due = |check: &Check| (started_at + check.initial_delay).max(now);
        self.liveness.due = health.liveness.as_ref().map(due);
        self.readiness.due = health.readiness.as_ref().map(due);
    }

    fn state(&mut self, probe: Probe) -> &mut CheckState {
        match probe {
            Probe::Startup => &mut self.startup,
            Probe::Liveness => &mut self.liveness,
            Probe::Readiness => &mut self.readiness,
        }
    }

    pub(crate) fn next_due(&self) -> Option<Timestamp> {
        [&self.startup, &self.liveness, &self.readiness].into_iter().filter_map(|state| state.due).min()
    }

    /// Returns the checks that are due and marks them as running.
    pub(crate) fn start_due(&mut self, now: Timestamp) -> Vec<Probe> {
        let mut started = Vec::new();
        for probe in Probe::ALL {
            let state = self.state(probe);
            if state.due.is_some_and(|due| due <= now) {
                (state.due, state.last_run) = (None, now);
                started.push(probe);
            }
        }
        started
    }

    pub(crate) fn postpone(&mut self, until: Timestamp) {
        for probe in Probe::ALL {
            let due = &mut self.state(probe).due;
            *due = due.map(|due| due.max(until));
        }
    }

    /// Gives a startup or liveness check that has never succeeded its initial delay and all its failures again.
    pub(crate) fn extend_start(&mut self, health: &Health, now: Timestamp) {
        for (state, check) in [(&mut self.startup, &health.startup), (&mut self.liveness, &health.liveness)] {
            if let Some(check) = check.as_ref().filter(|_| !state.has_succeeded) {
                state.failures = 0;
                state.periodic_due = now + check.initial_delay.max(check.period);
            }
        }
    }

    /// Cancels all scheduled checks.
    pub(crate) fn cancel(&mut self) {
        for probe in Probe::ALL {
            self.state(probe).due = None;
        }
    }

    pub(crate) fn set_volume_frozen(&mut self, now: Timestamp, frozen: bool) {
        if frozen {
            self.volume_freeze = Some(VolumeFreeze::Ongoing);
        } else if self.volume_freeze == Some(VolumeFreeze::Ongoing) {
            self.volume_freeze = Some(VolumeFreeze::EndedAt(now));
        }
    }

    /// Returns whether a frozen volume may have affected the last run. The app gets one period to catch up after the thaw.
    fn ran_during_backup(&mut self, probe: Probe, check: &Check) -> bool {
        match self.volume_freeze {
            None => false,
            Some(VolumeFreeze::Ongoing) => true,
            Some(VolumeFreeze::EndedAt(thawed)) => self.state(probe).last_run < thawed + check.period,
        }
    }

    pub(crate) fn has_started(&self, health: &Health) -> bool {
        health.startup.is_none() || self.startup.passed
    }

    /// Returns `None` when there is no readiness check.
    pub(crate) fn readiness(&self, health: &Health) -> Option<bool> {
        health.readiness.as_ref().map(|_| self.readiness.passed)
    }

    /// Returns `None` when there is no readiness check.
    pub(crate) fn docker_health(&self, health: &Health) -> Option<DockerHealth> {
        Some(match self.readiness.passed {
            _ if self.readiness.failures >= health.readiness.as_ref()?.failures.max(1) => DockerHealth::Unhealthy,
            true => DockerHealth::Healthy,
            false => DockerHealth::Starting,
        })
    }

    /// Records a result and schedules the next run.
    pub(crate) fn record(
        &mut self,
        health: &Health,
        started_at: Timestamp,
        now: Timestamp,
        probe: Probe,
        outcome: CheckOutcome,
    ) -> ProbeVerdict {
        let Some(check) = health.check(probe) else { return ProbeVerdict::Unchanged };
        let during_backup = self.ran_during_backup(probe, check);
        let state = self.state(probe);
        state.has_succeeded |= matches!(outcome, CheckOutcome::Passed | CheckOutcome::PassedWithWarning(_));
        let counts = match check.start_period {
            Some(start) => state.schedule_as_docker(check, start, started_at, now),
            None => state.schedule_periodic(check, now),
        };
        let has_extra_runs = probe != Probe::Liveness && check.start_period.is_none();
        if has_extra_runs && !state.has_succeeded && outcome != CheckOutcome::NotRun {
            state.schedule_extra(check, started_at, now);
        }
        match outcome {
            CheckOutcome::Failed(_) if during_backup || !counts => ProbeVerdict::Unchanged,
            CheckOutcome::Passed | CheckOutcome::PassedWithWarning(_) if during_backup && probe == Probe::Readiness => {
                ProbeVerdict::Unchanged
            }
            CheckOutcome::NotRun => ProbeVerdict::Unchanged,
            CheckOutcome::Passed | CheckOutcome::PassedWithWarning(_) => {
                if !state.succeed(check) {
                    return ProbeVerdict::Unchanged;
                }
                if probe == Probe::Startup {
                    state.due = None;
                    self.schedule_after_startup(health, started_at, now);
                }
                ProbeVerdict::Passed
            }
            CheckOutcome::Failed(message) => {
                if !state.fail(check) {
                    return ProbeVerdict::Unchanged;
                }
                let message = failure_message(probe, check, state.failures, &message);
                if probe != Probe::Readiness {
                    return ProbeVerdict::EndAttempt(message);
                }
                state.passed = false;
                ProbeVerdict::NotReady(message)
            }
        }
    }
}

fn failure_message(probe: Probe, check: &Check, failures: u32, message: &str) -> String {
    let times = if failures == 1 { "once".to_owned() } else { format!("{failures} times in a row") };
    format!("its {} check ({}) failed {times}: {message}", probe.name(), check.what)
}

#[cfg(test)]
mod tests;
