//! Replicas and revisions that fail requests. `bellows bench traffic --only error-rates` runs more seeds.

use std::ops::Range;

use bellows_sim::elastic::{
    break_one_replica, promote_canary, release_broken_revision, release_during_outage, release_good_revision,
};

fn run<T>(seeds: Range<u64>, scenario: fn(u64) -> Result<T, String>) -> Vec<T> {
    seeds.map(|seed| scenario(seed).unwrap_or_else(|failure| panic!("seed {seed}: {failure}"))).collect()
}

#[test]
fn good_revisions_pass_despite_errors_and_outages() {
    let stopped: Vec<_> = (0..).zip(run(0..100, release_good_revision)).filter(|(_, one)| one.was_stopped).collect();
    assert!(stopped.is_empty(), "{stopped:?}");
}

#[test]
fn a_broken_revision_is_stopped_after_few_failures() {
    let failed: Vec<u64> = run(0..80, release_broken_revision).iter().map(|one| one.failed_requests).collect();
    assert!(failed.iter().all(|failed| *failed <= 25), "{failed:?}");
}

#[test]
fn a_broken_replica_is_ejected_and_replaced() {
    let failed = run(0..40, |seed| break_one_replica(seed, false));
    assert!(failed.iter().all(|failed| *failed <= 20), "{failed:?}");
}

/// Each header counts in the replica's favour, so it takes more failures.
#[test]
fn a_replica_whose_responses_break_off_is_ejected_and_replaced() {
    let failed = run(0..40, |seed| break_one_replica(seed, true));
    assert!(failed.iter().all(|failed| *failed <= 50), "{failed:?}");
}

#[test]
fn canaries_get_their_shares_from_zero_and_under_a_new_leader() {
    assert_eq!(run(0..40, promote_canary).len(), 40);
}

#[test]
fn a_revision_is_judged_only_after_an_outage() {
    assert_eq!(run(0..40, release_during_outage).len(), 40);
}
