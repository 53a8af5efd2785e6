//! The rules of a full cluster hold while apps of all kinds compete for too few nodes, under all faults.

use std::ops::Range;

use bellows_sim::chaos::{self, ChaosOptions, ChaosReport, InjectedBug, SimulatedWorkload};

/// What the seeds must have seen.
const MUST_FIRE: [&str; 9] = [
    "jobs begun",
    "messages lost",
    "pool servers created",
    "queues that did not answer",
    "ready replicas evicted",
    "replicas that borrowed CPU",
    "starts that hang",
    "volumes created",
    "wakes",
];

fn run(seeds: Range<u64>, injected_bug: InjectedBug) -> ChaosReport {
    let workload = SimulatedWorkload::Capacity;
    chaos::run(seeds, &ChaosOptions { workload, injected_bug, standby: true, ..ChaosOptions::default() })
}

#[test]
fn sixteen_seeds_keep_the_rules() {
    let report = run(0..16, InjectedBug::None);
    assert!(report.holds(), "{report}");
    for what in MUST_FIRE {
        assert!(report.counts.contains_key(what), "no {what}\n{report}");
    }
}

/// 104: a borrower was evicted again and again. 958: so was a start beside a wake without capacity. 385: a node's drain
/// reaches its deadline while an evicted worker finishes its job. 1849: the capacity of a displaced booking went to an
/// older one.
#[test]
fn seeds_that_once_failed() {
    for seed in [104, 385, 958, 1849] {
        let report = run(seed..seed + 1, InjectedBug::None);
        assert!(report.holds(), "{report}");
    }
}

#[test]
fn each_property_finds_its_injected_bug() {
    // The search begins at a seed that has shown the bug.
    let bugs = [
        (InjectedBug::HideBookings, 4, 64),
        (InjectedBug::HidePriorities, 2, 65),
        (InjectedBug::HideEvictedExit, 2, 66),
        (InjectedBug::ClaimBusyMarks, 3, 30),
        (InjectedBug::InterruptDemand, 6, 67),
    ];
    for (bug, first, invariant) in bugs {
        let finds = |seed| run(seed..seed + 1, bug).failures.iter().any(|failure| failure.invariant == invariant);
        assert!((first..first + 50).any(finds), "{bug:?} breaks invariant {invariant} in no seed");
    }
}
