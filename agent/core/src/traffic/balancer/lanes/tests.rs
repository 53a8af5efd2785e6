use super::super::tests::{at, forwarded_to, id, policy, remote};
use super::super::{Dequeued, RequestDecision, RequestOutcome};
use super::*;
use crate::traffic::{BackendUpdate, RoutedReplica, TrafficPolicy};
use crate::units::Bytes;

fn report(app: &mut AppBalancer, policy: &TrafficPolicy, replicas: Vec<RoutedReplica>) -> Vec<u64> {
    let update = BackendUpdate { full: true, policy: policy.clone(), replicas, ..BackendUpdate::default() };
    receivers(app.update(at(0), update))
}

fn receivers(dequeued: Vec<Dequeued>) -> Vec<u64> {
    dequeued.into_iter().map(|held| receiver(held.decision).expect("it is forwarded")).collect()
}

fn receiver(decision: RequestDecision) -> Option<u64> {
    if let RequestDecision::Forward(replica) = decision { Some(replica.counter) } else { None }
}

fn with_cookie(app: &mut AppBalancer, ms: u64, replica: u64) -> Option<u64> {
    receiver(app.arrive(at(ms), Bytes(0), Some(StickySession::Replica(id(replica)))).1)
}

fn canary(counter: u64) -> RoutedReplica {
    RoutedReplica { is_canary: true, ..remote(counter) }
}

fn quarter() -> TrafficPolicy {
    TrafficPolicy { canary_share: Some(Permille(250)), ..TrafficPolicy::default() }
}

#[test]
fn a_session_waits_for_its_own_replica_and_blocks_no_other_request() {
    let mut app = AppBalancer::default();
    report(&mut app, &policy(1), vec![remote(1), remote(2)]);
    assert_eq!([with_cookie(&mut app, 0, 2), with_cookie(&mut app, 0, 2)], [Some(2), None]);
    assert_eq!(forwarded_to(&mut app, 0), Some(1));
    assert_eq!(receivers(app.done(at(1), id(1), RequestOutcome::Answered)), []);
    assert_eq!(receivers(app.done(at(2), id(2), RequestOutcome::Answered)), [2]);
    assert_eq!(with_cookie(&mut app, 3, 2), None);
    assert_eq!(receivers(app.tick(at(10_003))), [1], "another replica is better than a refusal");
}

#[test]
fn a_session_stays_on_a_surplus_replica_and_leaves_a_parked_one() {
    let (mut app, policy) = (AppBalancer::default(), TrafficPolicy::default());
    report(&mut app, &policy, vec![remote(1), RoutedReplica { surplus: true, ..remote(2) }]);
    assert_eq!(with_cookie(&mut app, 0, 2), Some(2));
    report(&mut app, &policy, vec![remote(1), RoutedReplica { parked: true, ..remote(2) }]);
    assert_eq!(with_cookie(&mut app, 0, 2), Some(1));
    report(&mut app, &policy, vec![remote(1)]);
    assert_eq!(with_cookie(&mut app, 0, 2), Some(1));
}

#[test]
fn a_session_waits_briefly_for_a_replica_that_this_node_does_not_know_yet() {
    let (mut app, policy) = (AppBalancer::default(), TrafficPolicy::default());
    assert_eq!(with_cookie(&mut app, 0, 2), None);
    assert_eq!(report(&mut app, &policy, vec![remote(1), remote(2)]), [2]);
    assert_eq!([with_cookie(&mut app, 0, 3), with_cookie(&mut app, 0, 9)], [None, None]);
    assert_eq!(report(&mut app, &policy, vec![remote(1), remote(2), remote(3)]), [3]);
    assert_eq!(app.wake_at(at(0)), Some(at(1_000)));
    assert_eq!(receivers(app.tick(at(1_000))), [1]);
}

#[test]
fn a_new_replica_moves_only_its_own_part_of_the_header_sessions() {
    let placed = |replicas: u64| -> Vec<Option<u64>> {
        let mut app = AppBalancer::default();
        report(&mut app, &TrafficPolicy::default(), (1..=replicas).map(remote).collect());
        let session = |user: u32| Some(StickySession::of_header(&format!("user-{user}")));
        (0..1_000).map(|user| receiver(app.arrive(at(0), Bytes(0), session(user)).1)).collect()
    };
    let moved: Vec<_> = placed(3).into_iter().zip(placed(4)).filter(|(before, after)| before != after).collect();
    assert!(moved.iter().all(|(_, after)| *after == Some(4)));
    assert!((200..300).contains(&moved.len()), "{} moved", moved.len());
}

#[test]
fn the_shares_hold_when_one_revision_is_ready_before_the_other() {
    let mut app = AppBalancer::default();
    report(&mut app, &quarter(), Vec::new());
    (0..100).for_each(|_| assert_eq!(forwarded_to(&mut app, 0), None));
    assert_eq!(report(&mut app, &quarter(), vec![remote(1)]), [1; 74]);
    assert_eq!(report(&mut app, &quarter(), vec![remote(1), canary(2)]), [2; 26]);
}

#[test]
fn the_share_of_a_canary_that_fails_goes_to_the_previous_revision() {
    let mut app = AppBalancer::default();
    report(&mut app, &quarter(), vec![remote(1), RoutedReplica { ready: false, ..canary(2) }]);
    (0..20).for_each(|_| assert_eq!(forwarded_to(&mut app, 0), Some(1)));
}

#[test]
fn a_test_replica_gets_a_few_requests_of_established_sessions() {
    let mut app = AppBalancer::default();
    report(&mut app, &TrafficPolicy::default(), vec![remote(1), canary(2)]);
    assert_eq!((0..100).filter(|_| with_cookie(&mut app, 0, 1) == Some(2)).count(), 3);
}
