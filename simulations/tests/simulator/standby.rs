//! Standby replicas keep the invariants in every workload, and the invariants find bugs of standby.

use std::ops::Range;

use bellows_sim::chaos::{self, ChaosOptions, ChaosReport, InjectedBug, SimulatedWorkload};

fn run(workload: SimulatedWorkload, seeds: Range<u64>, injected_bug: InjectedBug) -> ChaosReport {
    chaos::run(seeds, &ChaosOptions { workload, injected_bug, standby: true, ..ChaosOptions::default() })
}

fn check(workload: SimulatedWorkload, seeds: Range<u64>, must_happen: &[&str]) {
    let report = run(workload, seeds, InjectedBug::None);
    assert!(report.holds(), "{report}");
    for what in must_happen {
        let count = report.counts.get(what).copied().unwrap_or(0);
        assert!(count >= 5, "{what}: {count} times\n{report}");
    }
}

/// 17: an app woke the replica whose room it had just given up. 25: a wake without room kept the count too high. 33: it kept idle
/// replicas from yielding.
#[test]
fn with_requests() {
    let must_happen = [
        "starts in the background",
        "swap-outs",
        "wakes",
        "wakes of frozen replicas",
        "crashes in standby",
        "commands in frozen replicas",
    ];
    check(SimulatedWorkload::Traffic, 16..34, &must_happen);
}

#[test]
fn on_nodes_that_are_short_of_memory() {
    for seed in [17, 107, 135] {
        let report = run(SimulatedWorkload::Traffic, seed..seed + 1, InjectedBug::None);
        assert!(report.holds() && report.counts.contains_key("wakes that waited for slow stops"), "{report}");
    }
}

/// 42: nodes are short of memory. 43: a replica that had just been woken counted as idle for long, and was ended.
/// 144: `max` ends a replica on its way into standby. 147: a node is lost during a trial on a full cluster. 231: a wake crosses a start,
/// and a drain interrupts the repair of a spread.
/// 121: a move for borrowed CPU went to an overloaded node. 458: a replica was frozen with its busy mark, and never
/// stopped.
#[test]
fn seeds_that_once_failed() {
    for seed in [42, 43, 121, 144, 147, 231, 458] {
        check(SimulatedWorkload::Traffic, seed..seed + 1, &[]);
    }
}

#[test]
fn with_faults_on_many_nodes() {
    check(SimulatedWorkload::Scaling, 0..6, &["swap-outs"]);
}

#[test]
fn with_volumes_and_restores() {
    check(SimulatedWorkload::Data, 0..20, &["swap-outs"]);
}

#[test]
fn injected_bugs_are_found() {
    let bugs = [
        (InjectedBug::WakeWithoutRoom, 32..38, 50),
        (InjectedBug::SkipWake, 16..20, 51),
        (InjectedBug::HideStandbyRoutes, 0..1, 54),
        (InjectedBug::HideMemoryUse, 17..18, 58),
    ];
    for (bug, seeds, invariant) in bugs {
        let report = run(SimulatedWorkload::Traffic, seeds, bug);
        assert!(report.failures.iter().any(|failure| failure.invariant == invariant), "{bug:?}: {report}");
    }
}
