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
