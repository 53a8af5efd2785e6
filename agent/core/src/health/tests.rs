//! The schedule of health checks, and what their results change.

use super::*;

fn check(successes: u32, failures: u32) -> Option<Check> {
    let what = "GET /".to_owned();
    Some(Check {
        what,
        initial_delay: Millis(500),
        period: Millis(1_000),
        successes,
        failures,
        kind: None,
        start_period: None,
    })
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
