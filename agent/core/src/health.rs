//! Health checks: when each one runs, and what its results mean. As in Kubernetes, a number of consecutive results counts.
//!
//! ```text
//!   running ──startup──▶ started ──┬─ liveness, periodically: a failure ends the attempt, and the next one begins in place
//!              │                   └─ readiness, periodically: decides whether the replica is ready
//!              └─ a failure ends the attempt as well
//! ```
//!
//! Until a startup or readiness check first succeeds, extra runs fill the time between its periodic ones. Their failures do not count.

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
    /// Absent in the journals of earlier releases.
    #[serde(rename = "kind", default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<CheckKind>,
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
        state.has_succeeded |= outcome == CheckOutcome::Passed;
        let was_periodic = state.schedule_periodic(check, now);
        if !state.has_succeeded && probe != Probe::Liveness && outcome != CheckOutcome::NotRun {
            state.schedule_extra(check, started_at, now);
        }
        match outcome {
            CheckOutcome::Failed(_) if during_backup || !was_periodic => ProbeVerdict::Unchanged,
            CheckOutcome::Passed if during_backup && probe == Probe::Readiness => ProbeVerdict::Unchanged,
            CheckOutcome::NotRun => ProbeVerdict::Unchanged,
            CheckOutcome::Passed => {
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
mod tests {
    use super::*;

    fn check(successes: u32, failures: u32) -> Option<Check> {
        let what = "GET /".to_owned();
        Some(Check { what, initial_delay: Millis(500), period: Millis(1_000), successes, failures, kind: None })
    }

    fn failed() -> CheckOutcome {
        CheckOutcome::Failed("status 500".to_owned())
    }

    #[test]
    fn other_checks_wait_for_the_startup_check() {
        let health = Health { startup: check(1, 3), liveness: check(1, 1), readiness: check(2, 1) };
        let mut tracker = ProbeTracker::new(&health, Timestamp(100));
        assert_eq!(tracker.next_due(), Some(Timestamp(600)));
        assert_eq!(tracker.start_due(Timestamp(599)), []);
        assert_eq!(tracker.start_due(Timestamp(600)), [Probe::Startup]);
        assert_eq!(tracker.next_due(), None, "it is running");
        assert_eq!(
            tracker.record(&health, Timestamp(100), Timestamp(700), Probe::Startup, failed()),
            ProbeVerdict::Unchanged
        );
        assert_eq!(tracker.next_due(), Some(Timestamp(718)), "an extra run");
        tracker.start_due(Timestamp(1_600));
        assert!(!tracker.has_started(&health));
        assert_eq!(
            tracker.record(&health, Timestamp(100), Timestamp(1_650), Probe::Startup, CheckOutcome::Passed),
            ProbeVerdict::Passed
        );
        assert!(tracker.has_started(&health));
        assert_eq!(tracker.start_due(Timestamp(1_650)), [Probe::Liveness, Probe::Readiness]);
    }

    /// Runs one check of an app that starts in `start_ms`. A failing run takes `run_ms`. Returns the first verdict, its time and the runs.
    fn first_verdict(probe: Probe, kind: CheckKind, start_ms: u64, run_ms: u64) -> (ProbeVerdict, u64, u32) {
        let (initial_delay, period, kind) = (Millis(0), Millis(10_000), Some(kind));
        let check = check(1, 13).map(|check| Check { initial_delay, period, kind, ..check });
        let health = match probe {
            Probe::Startup => Health { startup: check, ..Health::default() },
            _ => Health { readiness: check, ..Health::default() },
        };
        let (mut tracker, mut runs) = (ProbeTracker::new(&health, Timestamp(0)), 0);
        loop {
            let due = tracker.next_due().expect("a run is scheduled");
            tracker.start_due(due);
            runs += 1;
            let (now, outcome) =
                if due.0 < start_ms { (due + Millis(run_ms), failed()) } else { (due, CheckOutcome::Passed) };
            match tracker.record(&health, Timestamp(0), now, probe, outcome) {
                ProbeVerdict::Unchanged => {}
                verdict => return (verdict, now.0, runs),
            }
        }
    }

    #[test]
    fn a_start_is_noticed_within_a_few_percent_of_its_time() {
        for probe in [Probe::Startup, Probe::Readiness] {
            for start_ms in [3, 300, 3_200, 110_000] {
                let (verdict, at, runs) = first_verdict(probe, CheckKind::Http, start_ms, 0);
                assert_eq!(verdict, ProbeVerdict::Passed);
                assert!(at <= start_ms + (start_ms / 30).max(5) && runs < 300, "{start_ms}: {at} ms, {runs} runs");
            }
        }
        assert!(first_verdict(Probe::Readiness, CheckKind::Exec, 3_000, 300).2 <= 6, "a slow program gets pauses");
    }

    #[test]
    fn extra_runs_do_not_make_a_check_fail_sooner() {
        for probe in [Probe::Startup, Probe::Readiness] {
            for run_ms in [0, 1_000] {
                let (verdict, at, _) = first_verdict(probe, CheckKind::Http, u64::MAX, run_ms);
                assert_ne!(verdict, ProbeVerdict::Passed);
                assert!((120_000 + run_ms..=120_000 + 2 * run_ms).contains(&at), "{at} ms with runs of {run_ms} ms");
            }
        }
    }

    #[test]
    fn only_consecutive_results_count() {
        let health = Health { readiness: check(2, 2), ..Health::default() };
        let mut tracker = ProbeTracker::new(&health, Timestamp(0));
        let mut record = |outcome| tracker.record(&health, Timestamp(0), Timestamp(9), Probe::Readiness, outcome);
        let unchanged = [(); 3].map(|()| ProbeVerdict::Unchanged);
        assert_eq!([record(CheckOutcome::Passed), record(failed()), record(CheckOutcome::Passed)], unchanged);
        assert_eq!(record(CheckOutcome::Passed), ProbeVerdict::Passed);
        assert_eq!([record(failed()), record(CheckOutcome::Passed), record(failed())], unchanged);
        let text = "its readiness check (GET /) failed 2 times in a row: status 500".to_owned();
        assert_eq!(record(failed()), ProbeVerdict::NotReady(text));
        assert_eq!(tracker.readiness(&health), Some(false));
    }

    #[test]
    fn a_late_result_does_not_cause_a_burst_of_checks() {
        let health = Health { liveness: check(1, 3), ..Health::default() };
        let mut tracker = ProbeTracker::new(&health, Timestamp(0));
        tracker.start_due(Timestamp(500));
        tracker.record(&health, Timestamp(0), Timestamp(9_000), Probe::Liveness, failed());
        assert_eq!(tracker.next_due(), Some(Timestamp(9_000)));
    }

    #[test]
    fn a_check_that_could_not_run_changes_nothing() {
        let health = Health { liveness: check(1, 1), ..Health::default() };
        let mut tracker = ProbeTracker::new(&health, Timestamp(0));
        tracker.start_due(Timestamp(500));
        let verdict = tracker.record(&health, Timestamp(0), Timestamp(600), Probe::Liveness, CheckOutcome::NotRun);
        assert_eq!((verdict, tracker.next_due()), (ProbeVerdict::Unchanged, Some(Timestamp(1_500))));
    }

    #[test]
    fn an_adopted_attempt_counts_as_ready_until_its_first_result() {
        let health = Health { startup: check(2, 2), readiness: check(2, 2), ..Health::default() };
        let adopted = || ProbeTracker::adopted(&health, Timestamp(0), Timestamp(9_000), false);
        let record = |tracker: &mut ProbeTracker, probe, outcome| {
            tracker.record(&health, Timestamp(0), Timestamp(9_001), probe, outcome)
        };
        let mut good = adopted();
        assert_eq!(good.start_due(Timestamp(9_000)), [Probe::Startup]);
        assert_eq!((good.has_started(&health), good.readiness(&health)), (true, Some(true)));
        assert_eq!(record(&mut good, Probe::Startup, CheckOutcome::Passed), ProbeVerdict::Passed);
        assert_eq!(record(&mut good, Probe::Readiness, CheckOutcome::Passed), ProbeVerdict::Passed);
        assert_eq!((good.has_started(&health), good.readiness(&health)), (true, Some(true)));

        let mut starting = adopted();
        assert_eq!(record(&mut starting, Probe::Startup, failed()), ProbeVerdict::Unchanged);
        assert!(!starting.has_started(&health));
        let mut unready = adopted();
        assert_eq!(record(&mut unready, Probe::Readiness, failed()), ProbeVerdict::Unchanged);
        assert_eq!(unready.readiness(&health), Some(false));
    }

    #[test]
    fn an_attempt_that_was_unready_stays_so_and_is_checked_at_once() {
        let health = Health { readiness: check(1, 2), ..Health::default() };
        let mut tracker = ProbeTracker::adopted(&health, Timestamp(0), Timestamp(9_000), true);
        assert_eq!(
            (tracker.readiness(&health), tracker.start_due(Timestamp(9_000))),
            (Some(false), vec![Probe::Readiness])
        );
    }
}
