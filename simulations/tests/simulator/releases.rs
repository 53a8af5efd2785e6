//! A release whose replicas crash must not cost replicas of the revision before it, whatever happens meanwhile.

use bellows_sim::chaos::{self, ChaosOptions, ReleaseScenario};

#[test]
fn a_crashing_release_leaves_the_working_revision_serving() {
    let run = |scenario| {
        let options = ChaosOptions { nodes: 8, release: Some(scenario), ..ChaosOptions::default() };
        chaos::run_seed(1, &options).failure.map(|failure| format!("{scenario:?}: {failure}"))
    };
    let scenarios = ReleaseScenario::all();
    let failures: Vec<String> = scenarios.iter().copied().filter_map(run).collect();
    assert!(failures.is_empty(), "{} of {} scenarios failed: {failures:#?}", failures.len(), scenarios.len());
}

#[test]
fn jobs_and_migrations_keep_the_invariants_under_faults() {
    let options = ChaosOptions { workload: chaos::SimulatedWorkload::Jobs, ..ChaosOptions::default() };
    let report = chaos::run(0..18, &options);
    assert!(report.holds(), "{report}");
    for what in ["event: run succeeded", "event: run failed"] {
        assert!(report.counts.get(what) > Some(&100), "{what}: {report}");
    }
}
