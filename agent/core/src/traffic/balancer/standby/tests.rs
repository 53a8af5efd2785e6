use std::sync::Arc;

use crate::ids::ReplicaId;
use crate::traffic::{
    Admission, AppBalancer, BackendUpdate, DeclineReason, Dequeued, FallbackReplica, FallbackRoute, HoldLimits,
    LocalReplica, Owner, RequestDecision, RequestOutcome, ResponseStart, RoutedApp, RoutedReplica, TrafficPolicy,
};
use crate::units::{Bytes, Millis, Timestamp};

const NOW: Timestamp = Timestamp(1_000_000);

fn id(counter: u64) -> ReplicaId {
    ReplicaId { counter, ..ReplicaId::default() }
}

fn at(ms: u64) -> Timestamp {
    NOW + Millis(ms)
}

fn awake(counter: u64) -> LocalReplica {
    LocalReplica { replica: id(counter), ready: true, ..LocalReplica::default() }
}

fn standby(counter: u64) -> LocalReplica {
    LocalReplica { parked: true, standby: true, ..awake(counter) }
}

fn remote_standby(counter: u64) -> RoutedReplica {
    let owner = Owner::Remote("other:1".to_owned());
    RoutedReplica { replica: id(counter), owner, ready: true, parked: true, standby: true, ..RoutedReplica::default() }
}

fn policy(target: Option<u32>, limit: Option<u32>) -> TrafficPolicy {
    TrafficPolicy { target, limit, ..TrafficPolicy::default() }
}

fn app(policy: TrafficPolicy, local: &[LocalReplica], routed: &[RoutedReplica]) -> AppBalancer {
    let mut app = AppBalancer::default();
    local.iter().for_each(|replica| assert_eq!(app.update_local(NOW, replica.clone()), []));
    app.update(NOW, BackendUpdate { full: true, policy, replicas: routed.to_vec(), ..BackendUpdate::default() });
    app
}

/// Returns the replica of each of `count` new requests, or `-` for one that is held.
fn send(app: &mut AppBalancer, ms: u64, count: usize) -> String {
    let send_one = |_| match app.arrive(at(ms), Bytes(0), None).1 {
        RequestDecision::Forward(replica) => replica.counter.to_string(),
        _ => "-".to_owned(),
    };
    (0..count).map(send_one).collect()
}

fn decisions(dequeued: Vec<Dequeued>) -> Vec<RequestDecision> {
    dequeued.into_iter().map(|one| one.decision).collect()
}

#[test]
fn a_burst_fills_one_standby_replica_after_another_and_local_ones_first() {
    let cases = [
        (policy(Some(2), None), "3311223123"),
        (policy(Some(2), Some(3)), "331122312-"),
        (policy(None, Some(3)), "333111222-"),
        (policy(None, None), "3333333311"),
    ];
    for (policy, expected) in cases {
        let mut app = app(policy.clone(), &[standby(3)], &[remote_standby(2), remote_standby(1)]);
        assert_eq!(send(&mut app, 0, 10), expected, "{policy:?}");
    }
}

#[test]
fn a_surplus_replica_is_filled_before_one_is_woken() {
    let surplus = RoutedReplica { replica: id(2), surplus: true, ..RoutedReplica::default() };
    let mut app = app(policy(None, Some(2)), &[standby(1), awake(2)], &[surplus]);
    assert!(!app.has_room(NOW, id(1)));
    assert_eq!(send(&mut app, 0, 5), "2211-");
}

#[test]
fn held_requests_wake_a_replica_that_enters_standby() {
    let mut app = app(policy(None, Some(1)), &[], &[]);
    assert_eq!(send(&mut app, 0, 2), "--");
    assert_eq!(decisions(app.update_local(at(1), standby(1))), [RequestDecision::Forward(id(1))]);
    assert!(app.take_wake_request());
}

#[test]
fn only_the_first_request_is_urgent_and_starts_the_wake_time() {
    let mut app = app(policy(None, None), &[standby(1)], &[]);
    for (ms, is_urgent) in [(0, true), (2, false)] {
        assert_eq!(send(&mut app, ms, 1), "1");
        assert_eq!(app.take_wake_request(), is_urgent);
    }
    assert!(app.awaits_wake(id(1)));
    app.update_local(at(3), awake(1));
    assert!(app.is_awake(id(1)) && app.local_answer_began(at(7), id(1)));
    assert!(!app.local_answer_began(at(9), id(1)));
    assert_eq!(app.demand().wake_times, [(id(1), Millis(7))]);
    app.update_local(at(10), standby(1));
    assert_eq!(app.demand().wake_times, []);
    assert!(app.take_wake_request(), "it has entered standby with requests");
}

#[test]
fn a_wake_whose_client_has_left_is_measured_from_the_next_request() {
    let mut app = app(policy(None, None), &[standby(1)], &[]);
    send(&mut app, 0, 1);
    app.update_local(at(1), awake(1));
    app.done(at(2), id(1), RequestOutcome::ClientGone);
    send(&mut app, 9_000, 1);
    app.local_answer_began(at(9_004), id(1));
    assert_eq!(app.demand().wake_times, [(id(1), Millis(4))]);
}

#[test]
fn requests_briefly_join_a_wake_that_waits_for_memory() {
    let mut app = app(policy(None, None), &[standby(1), standby(2)], &[]);
    send(&mut app, 0, 1);
    app.update_local(at(1), LocalReplica { standby: false, ..standby(1) });
    assert_eq!(send(&mut app, 999, 1), "1");
    assert_eq!(send(&mut app, 1_000, 1), "2");
}

#[test]
fn a_timeout_does_not_delay_a_replica_that_is_awake() {
    for is_report_first in [true, false] {
        let mut app = app(policy(None, None), &[standby(1)], &[]);
        let (mut request, _) = app.arrive(NOW, Bytes(0), None);
        if is_report_first {
            app.update_local(at(1_000), awake(1));
        }
        let (_, mut dequeued) = app.declined(at(1_000), &mut request, id(1), DeclineReason::NotWoken);
        if !is_report_first {
            assert_eq!(dequeued, []);
            dequeued = app.update_local(at(1_001), awake(1));
        }
        assert_eq!(decisions(dequeued), [RequestDecision::Forward(id(1))]);
    }
}

#[test]
fn the_hold_time_ends_a_request_whose_replicas_never_wake() {
    let hold = HoldLimits { time: Millis(1_500), ..HoldLimits::default() };
    let mut app = app(TrafficPolicy { hold, ..TrafficPolicy::default() }, &[standby(1), standby(2)], &[]);
    let (mut request, _) = app.arrive(NOW, Bytes(0), None);
    let second = app.declined(at(1_000), &mut request, id(1), DeclineReason::NotWoken);
    assert_eq!(second.0, RequestDecision::Forward(id(2)));
    let third = app.declined(at(2_000), &mut request, id(2), DeclineReason::NotWoken);
    assert_eq!(third, (RequestDecision::Hold, Vec::new()));
    let [RequestDecision::Reject(why)] = &decisions(app.tick(at(2_000)))[..] else { panic!("it is not rejected") };
    assert!(why.to_string().contains("2 standby replicas were not woken"), "{why}");
}

#[test]
fn the_owner_admits_requests_to_a_standby_replica_up_to_its_limit() {
    let mut app = app(policy(None, Some(1)), &[standby(1)], &[]);
    assert_eq!(app.admit(NOW, id(1)), Admission::Admitted);
    assert!(app.take_wake_request());
    assert_eq!(app.admit(NOW, id(1)), Admission::Declined(DeclineReason::Full(1)));
}

#[test]
fn an_admission_marks_a_replica_of_the_fallback_route_as_awake() {
    let replica = |n| FallbackReplica { id: id(n), standby: true, ..FallbackReplica::default() };
    let fallback = FallbackRoute { replicas: vec![replica(1), replica(2)], policy: policy(Some(1), None) };
    let mut app = AppBalancer::default();
    app.set_app(NOW, Arc::new(RoutedApp { fallback: Some(fallback), ..RoutedApp::default() }));
    assert_eq!(send(&mut app, 0, 2), "12");
    assert!(!app.take_wake_request(), "the owner reports the request");
    app.set_total(at(1), id(2), 1);
    assert_eq!(send(&mut app, 2, 3), "222");
}

#[test]
fn the_first_answer_after_a_wake_is_not_part_of_a_start() {
    for mut app in [app(policy(None, None), &[standby(1)], &[]), app(policy(None, None), &[], &[remote_standby(1)])] {
        assert_eq!(send(&mut app, 10, 1), "1");
        app.response_began(at(4_000), id(1), ResponseStart { sent_at: at(10), ahead: 0, is_server_error: false });
        let totals = app.demand().metered.totals;
        assert_eq!((totals.first_answers.count, totals.answers.count), (0, 1));
    }
}
