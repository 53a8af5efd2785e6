//! The simulator finds every injected bug, no bug in today's code, and repeats a seed exactly.

use bellows_sim::chaos::{self, ChaosOptions, InjectedBug};

/// Faults and actions that must happen at least once for every 20 seeds.
const MUST_FIRE: [&str; 38] = [
    "controller clocks jumped",
    "controllers lost with their disks",
    "removals of replaced controllers proposed",
    "agents crashed",
    "apps applied",
    "apps removed",
    "apps scaled",
    "controller crashes that lost unsynced writes",
    "controllers crashed",
    "disks slow",
    "image pulls failed",
    "launches failed",
    "launches slow",
    "leaders crashed",
    "leaders elected",
    "leaders stalled behind a partition",
    "leaders stalled",
    "messages duplicated",
    "messages late",
    "messages lost",
    "nodes drained",
    "nodes removed for good",
    "one-way partitions",
    "orders received after their session ended",
    "partitions around a controller",
    "partitions around some nodes",
    "partitions between the leader and the other controllers",
    "random partitions",
    "replicas crashed",
    "replicas got work",
    "requests repeated",
    "responses lost",
    "revisions applied",
    "servers lost power",
    "snapshots made",
    "snapshots restored",
    "stale loads reported",
    "stop signals ignored",
];

#[test]
fn forty_seeds_hold() {
    check_seeds(40);
}

#[test(slow)]
fn two_hundred_seeds_hold() {
    check_seeds(200);
}

fn check_seeds(seeds: u64) {
    let report = chaos::run(0..seeds, &ChaosOptions::default());
    assert!(report.holds(), "{report}");
    assert!(report.events_least >= 2_000, "a seed had only {} events", report.events_least);
    assert!(report.virtual_ms >= seeds * 300_000, "{} ms of virtual time", report.virtual_ms);
    for what in MUST_FIRE {
        let count = report.counts.get(what).copied().unwrap_or(0);
        assert!(count >= seeds / 20, "{what}: {count} times in {seeds} seeds\n{report}");
    }
}

#[test(slow)]
fn further_seeds_hold_in_all_workloads() {
    let report = chaos::run(
        200..220,
        &ChaosOptions { workload: chaos::SimulatedWorkload::All, standby: true, ..ChaosOptions::default() },
    );
    assert!(report.holds(), "{report}");
}

#[test]
fn a_seed_repeats_itself() {
    let options = ChaosOptions { keep_event_log: true, ..ChaosOptions::default() };
    let (first, second) = (chaos::run_seed(5, &options), chaos::run_seed(5, &options));
    assert_eq!(first.log_hash, second.log_hash);
    assert_eq!((first.events, first.virtual_ms), (second.events, second.virtual_ms));
    assert_eq!(first.event_log, second.event_log);
    assert!(!first.event_log.is_empty());
    assert_eq!(
        first.log_hash,
        chaos::run_seed(5, &ChaosOptions::default()).log_hash,
        "keeping the log changes nothing"
    );
    assert_ne!(first.log_hash, chaos::run_seed(6, &ChaosOptions::default()).log_hash, "the seed has no influence");
}

#[test]
fn a_failing_seed_fails_again_in_the_same_way() {
    let options = ChaosOptions { injected_bug: InjectedBug::StopOnAbsence, ..ChaosOptions::default() };
    let (first, second) = (chaos::run_seed(0, &options), chaos::run_seed(0, &options));
    assert!(first.failure.is_some());
    assert_eq!(first.failure, second.failure);
    assert_eq!(first.log_hash, second.log_hash);
}

#[test]
fn threads_change_nothing() {
    let small = |threads| ChaosOptions { threads, nodes: 10, fault_seconds: 30, ..ChaosOptions::default() };
    assert_eq!(chaos::run(0..6, &small(1)).log_hash, chaos::run(0..6, &small(3)).log_hash);
}

/// Runs the first seeds and checks which invariant detects the bug.
fn is_found(injected_bug: InjectedBug, seeds: u64, invariants: &[u32]) {
    let report = chaos::run(0..seeds, &ChaosOptions { injected_bug, ..ChaosOptions::default() });
    assert!(!report.holds(), "{injected_bug:?} was not found in {seeds} seeds");
    let failure = &report.failures[0];
    assert!(invariants.contains(&failure.invariant), "{injected_bug:?} was found otherwise: {failure}");
}

#[test]
fn a_skipped_fence_check_is_found() {
    is_found(InjectedBug::SkipFenceCheck, 8, &[1, 2]);
}

#[test]
fn a_stop_on_absence_is_found() {
    is_found(InjectedBug::StopOnAbsence, 8, &[6]);
}

#[test]
fn a_lost_fence_is_found() {
    is_found(InjectedBug::LosePersistedFence, 8, &[1]);
}

#[test]
fn a_dropped_reservation_is_found() {
    is_found(InjectedBug::DropReservation, 8, &[7]);
}

#[test]
fn retiring_the_newest_is_found() {
    is_found(InjectedBug::RetireNewest, 8, &[14]);
}

/// In the first three, a release waited for ever for a node that was not heard. In the next three, a stall lasts beyond
/// the end of the faults.
#[test]
fn seeds_that_once_failed() {
    for seed in [437, 686, 858, 532, 3676, 4145, 256, 467] {
        let report = chaos::run(seed..seed + 1, &ChaosOptions { standby: false, ..ChaosOptions::default() });
        assert!(report.holds(), "{report}");
    }
}

#[test]
fn quotas_hold_and_honest_nodes_prove_all_their_replicas() {
    use chaos::SimulatedWorkload::{Jobs, Scaling, Traffic};
    let changed = "users and quotas changed";
    for (workload, seeds, must_happen) in
        [(Scaling, 0..4, "event: at quota"), (Traffic, 0..2, changed), (Jobs, 0..4, changed)]
    {
        let report =
            chaos::run(seeds, &ChaosOptions { workload, accounts: true, standby: true, ..ChaosOptions::default() });
        assert!(report.holds() && report.counts.contains_key(must_happen), "{report}");
        assert!(!report.counts.contains_key("event: replica without a proof"), "{report}");
    }
}
