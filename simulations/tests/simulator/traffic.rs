//! The rules of scaling hold for many kinds of apps under load, as their clients and programs see it.

use std::ops::Range;

use bellows_sim::chaos::{self, ChaosOptions, ChaosReport, SimulatedWorkload};

/// What 40 seeds must have seen at least ten times each.
const MUST_FIRE: [&str; 13] = [
    "agents crashed",
    "apps released under load",
    "databases stalled",
    "event: unplaced",
    "event: unready",
    "jobs begun",
    "leaders crashed under load",
    "nodes drained under load",
    "requests answered",
    "requests held",
    "requests refused",
    "servers loaded from outside",
    "servers lost power under load",
];

fn run(seeds: Range<u64>) -> ChaosReport {
    chaos::run(seeds, &ChaosOptions { workload: SimulatedWorkload::Traffic, ..ChaosOptions::default() })
}

#[test]
fn forty_seeds_keep_the_rules() {
    let report = run(0..40);
    assert!(report.holds(), "{report}");
    for what in MUST_FIRE {
        let count = report.counts.get(what).copied().unwrap_or(0);
        assert!(count >= 10, "{what}: {count} times in 40 seeds\n{report}");
    }
    let (unparked, ended) = (report.counts["event: unparked"], report.counts["event: ended"]);
    assert!(unparked < ended / 2, "replicas are parked and unparked without ending\n{report}");
}

/// 166, 389, 599: a caller's first answers wait for the start of another app. 170: the date changes while a worker finishes its job.
/// 419: a new leader finds a replica that is too busy for its readiness check. 725: one request follows a burst. 1089, 1100, 4967: queues are
/// worked off after a stall. 226: the leader changes during a stall. 368: a move is given up while its replacement is busy.
#[test]
fn seeds_that_once_failed() {
    for seed in [166, 170, 226, 368, 389, 419, 599, 725, 1089, 1100, 4967] {
        let options = ChaosOptions { workload: SimulatedWorkload::Traffic, standby: false, ..ChaosOptions::default() };
        let report = chaos::run(seed..seed + 1, &options);
        assert!(report.holds(), "{report}");
    }
}

/// A booking is free while the agent of another node waits for stops to wake a replica of the same app.
#[test]
fn a_free_booking_starts_when_the_wake_of_its_app_is_late() {
    let options = ChaosOptions { workload: SimulatedWorkload::Traffic, standby: true, ..ChaosOptions::default() };
    let report = chaos::run(107..108, &options);
    assert!(report.holds(), "{report}");
}

/// A request is refused while the only free room belongs to the wake of another app.
#[test]
fn room_that_a_wake_waits_for_is_not_free() {
    let report = run(644..645);
    assert!(report.holds(), "{report}");
}

/// A small app's request is refused while larger apps, which had requests first, wait for stalled replicas to end.
#[test]
fn room_that_is_kept_for_an_earlier_app_is_not_free() {
    let options =
        ChaosOptions { workload: SimulatedWorkload::Traffic, accounts: true, standby: true, ..ChaosOptions::default() };
    let report = chaos::run(13..14, &options);
    assert!(report.holds(), "{report}");
}
