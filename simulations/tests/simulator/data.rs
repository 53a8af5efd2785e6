//! No data is lost under faults and restored backups, and the simulator finds two injected bugs that lose some.

use std::ops::Range;

use bellows_sim::chaos::{self, ChaosOptions, ChaosReport, InjectedBug, SimulatedWorkload};

/// What must happen at least once for every 20 seeds.
const MUST_FIRE: [&str; 22] = [
    "calls to agents interrupted",
    "cluster backups restored",
    "controllers lost with their disks",
    "event: certificate issued",
    "event: certificate order failed",
    "event: key rotated",
    "event: newer data adopted",
    "event: node drained with volumes",
    "event: older data adopted",
    "event: operation cancelled",
    "event: operation failed",
    "event: orphan",
    "event: secret rolled out",
    "event: volume moved",
    "event: volume restored",
    "event: volume returned with its server",
    "replaced data expired",
    "replicas on outdated data reached",
    "servers joined late or again",
    "staged files of failed operations deleted",
    "volume files removed by the operator",
    "volumes enlarged",
];

fn run(seeds: Range<u64>, injected_bug: InjectedBug) -> ChaosReport {
    chaos::run(seeds, &ChaosOptions { workload: SimulatedWorkload::Data, injected_bug, ..ChaosOptions::default() })
}

#[test]
fn forty_seeds_lose_no_data() {
    check_seeds(40);
}

#[test(slow)]
fn two_hundred_seeds_lose_no_data() {
    check_seeds(200);
}

fn check_seeds(seeds: u64) {
    let report = run(0..seeds, InjectedBug::None);
    assert!(report.holds(), "{report}");
    for what in MUST_FIRE {
        let count = report.counts.get(what).copied().unwrap_or(0);
        assert!(count >= seeds / 20, "{what}: {count} times in {seeds} seeds\n{report}");
    }
}

#[test]
fn no_stop_loses_what_a_replica_has_written_into_its_layer() {
    let report = chaos::run(0..20, &ChaosOptions { workload: SimulatedWorkload::Files, ..ChaosOptions::default() });
    assert!(report.holds(), "{report}");
    for what in [
        "volumes created from a stopped replica",
        "stored layers taken over",
        "stored layers copied",
        "stored layers deleted",
    ] {
        assert!(report.counts.get(what).is_some_and(|count| *count >= 20), "{what}\n{report}");
    }
}

#[test]
fn a_returning_node_that_wins_with_outdated_data_is_found() {
    let report = run(0..20, InjectedBug::IgnoreGenerations);
    assert!(
        report.failures.iter().any(|failure| failure.invariant == 24 && failure.text.contains("outdated")),
        "{report}"
    );
}

#[test]
fn a_new_app_with_the_replica_of_another_is_found() {
    let report = run(0..40, InjectedBug::TrustRestoredIds);
    assert!(report.failures.iter().any(|failure| failure.invariant == 26), "{report}");
    assert!(report.failures.iter().any(|failure| failure.invariant == 28), "{report}");
}

/// 465, 505, 1311: a replica starts after a restore while a node with newer data is away. 1353: a node gets the id after that of a rejected
/// one. 2628: the revision after an adopted one is used again. 4611: an app has a lost volume and an unrecorded one.
#[test]
fn seeds_that_once_failed() {
    for seed in [465, 505, 1311, 1353, 2628, 4611] {
        let report = run(seed..seed + 1, InjectedBug::None);
        assert!(report.holds(), "{report}");
    }
    // 458: the operator changes an app after the leader has recorded its new volume, and before the revision that mounts it.
    // 512: a replica uses a second stored layer when the leader has to move the first. 674: a replica still runs after its
    // revision has left the history. 1025: the leader moves the layers of two revisions. 1278: an app without a replica
    // gets a shared volume.
    for seed in [43, 84, 104, 282, 458, 512, 674, 1025, 1278] {
        let options = ChaosOptions { workload: SimulatedWorkload::Files, ..ChaosOptions::default() };
        let report = chaos::run(seed..seed + 1, &options);
        assert!(report.holds(), "{report}");
    }
}
