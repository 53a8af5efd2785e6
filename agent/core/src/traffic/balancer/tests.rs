use proptest::prelude::*;

use super::*;
use crate::ids::Fence;
use crate::traffic::HoldLimits;
use crate::units::Millis;

pub(super) const NOW: Timestamp = Timestamp(1_000_000);

pub(super) fn id(counter: u64) -> ReplicaId {
    ReplicaId { fence: Fence { incarnation: 1, term: 1 }, counter }
}

pub(super) fn at(ms: u64) -> Timestamp {
    NOW + Millis(ms)
}

pub(super) fn policy(limit: u32) -> TrafficPolicy {
    TrafficPolicy { limit: Some(limit), ..TrafficPolicy::default() }
}

pub(super) fn remote(counter: u64) -> RoutedReplica {
    RoutedReplica {
        replica: id(counter),
        owner: Owner::Remote("other:1".to_owned()),
        ready: true,
        parked: false,
        ..RoutedReplica::default()
    }
}

pub(super) fn ready(counter: u64) -> LocalReplica {
    LocalReplica {
        replica: id(counter),
        attempt: 1,
        address: "10.0.0.1".to_owned(),
        ready: true,
        parked: false,
        ..LocalReplica::default()
    }
}

/// An app with local replicas past their slow start.
pub(super) fn app(policy: TrafficPolicy, replicas: u64) -> AppBalancer {
    let mut app = AppBalancer::default();
    app.update(Timestamp(0), BackendUpdate { version: 1, full: true, policy, ..BackendUpdate::default() });
    (1..=replicas).for_each(|n| assert_eq!(app.update_local(Timestamp(0), ready(n)), []));
    app
}

fn arrive(app: &mut AppBalancer, ms: u64) -> (TrackedRequest, RequestDecision) {
    app.arrive(at(ms), Bytes(100), None)
}

pub(super) fn forwarded_to(app: &mut AppBalancer, ms: u64) -> Option<u64> {
    match arrive(app, ms).1 {
        RequestDecision::Forward(replica) => Some(replica.counter),
        _ => None,
    }
}

#[test]
fn the_least_busy_replica_gets_each_request_until_all_are_at_their_limit() {
    let mut app = app(policy(3), 2);
    let sent: Vec<_> = (0..7).map(|n| forwarded_to(&mut app, n)).collect();
    assert_eq!(sent, [Some(1), Some(2), Some(1), Some(2), Some(1), Some(2), None]);
    assert_eq!(app.demand().held, 1);
    assert_eq!(app.demand().oldest_held, Some(at(6)));
}

#[test]
fn a_new_leader_does_not_shorten_the_wait_of_held_requests() {
    let holding = |ms| TrafficPolicy { hold: HoldLimits { time: Millis(ms), ..HoldLimits::default() }, ..policy(1) };
    for (version, expiry) in [(1 << 32, 60_000), (2, 10_000)] {
        let mut app = app(holding(60_000), 0);
        arrive(&mut app, 0);
        app.update(at(5_000), BackendUpdate { version, policy: holding(10_000), ..BackendUpdate::default() });
        assert_eq!(app.wake_at(at(5_000)), Some(at(expiry)));
        assert_eq!([expiry - 1, expiry].map(|ms| app.tick(at(ms)).len()), [0, 1]);
        arrive(&mut app, 70_000);
        assert_eq!(app.wake_at(at(70_000)), Some(at(80_000)));
    }
}

#[test]
fn equally_busy_replicas_take_turns() {
    let mut app = app(TrafficPolicy::default(), 3);
    let sent = [0; 6].map(|ms| {
        let replica = forwarded_to(&mut app, ms).expect("a replica is ready");
        app.done(NOW, id(replica), RequestOutcome::Answered);
        replica
    });
    assert_eq!(sent, [1, 2, 3, 1, 2, 3]);
}

#[test]
fn a_slow_replica_gets_fewer_requests() {
    let mut app = app(TrafficPolicy::default(), 2);
    let mut sent = BTreeMap::<u64, u32>::new();
    let mut slow_since = None;
    for ms in 0..100 {
        let replica = forwarded_to(&mut app, ms).expect("a replica is ready");
        *sent.entry(replica).or_default() += 1;
        // Replica 1 responds after 10 ms, replica 2 at once.
        match replica {
            1 => slow_since = slow_since.or(Some(ms)),
            _ => drop(app.done(at(ms), id(2), RequestOutcome::Answered)),
        }
        if slow_since.is_some_and(|since| ms - since >= 10) {
            app.done(at(ms), id(1), RequestOutcome::Answered);
            slow_since = None;
        }
    }
    assert!(sent[&1] * 5 < sent[&2], "{sent:?}");
}

#[test]
fn surplus_replicas_get_requests_only_when_the_others_accept_none() {
    let mut app = app(policy(2), 2);
    let local = |surplus| RoutedReplica { replica: id(1), owner: Owner::Local, surplus, ..RoutedReplica::default() };
    let update = |version, surplus| BackendUpdate {
        version,
        policy: policy(2),
        replicas: vec![local(surplus)],
        ..BackendUpdate::default()
    };
    app.update(NOW, update(2, true));
    assert_eq!([0, 1, 2].map(|ms| forwarded_to(&mut app, ms)), [Some(2), Some(2), Some(1)]);
    app.done(NOW, id(2), RequestOutcome::Answered);
    app.update(NOW, update(3, false));
    assert_eq!([3, 4].map(|ms| forwarded_to(&mut app, ms)), [Some(2), Some(1)], "equal again");
}

#[test]
fn without_a_limit_a_free_surplus_replica_comes_before_one_at_its_target() {
    let policy = TrafficPolicy { limit: None, target: Some(2), ..policy(1) };
    let mut app = app(policy.clone(), 2);
    let surplus = RoutedReplica { replica: id(1), owner: Owner::Local, surplus: true, ..RoutedReplica::default() };
    app.update(NOW, BackendUpdate { version: 2, policy, replicas: vec![surplus], ..BackendUpdate::default() });
    assert_eq!([0, 1, 2, 3, 4, 5].map(|ms| forwarded_to(&mut app, ms)), [2, 2, 1, 1, 2, 1].map(Some));
}

#[test]
fn freed_capacity_goes_to_the_request_held_longest() {
    let mut app = app(policy(1), 1);
    assert_eq!(forwarded_to(&mut app, 0), Some(1));
    let (first, held) = arrive(&mut app, 1);
    let (second, _) = arrive(&mut app, 2);
    assert_eq!(held, RequestDecision::Hold);
    let dequeued = app.done(at(3), id(1), RequestOutcome::Answered);
    assert_eq!(dequeued, [Dequeued { ticket: first.ticket, decision: RequestDecision::Forward(id(1)), ahead: 0 }]);
    let dequeued = app.update_local(at(4), ready(2));
    assert_eq!(dequeued, [Dequeued { ticket: second.ticket, decision: RequestDecision::Forward(id(2)), ahead: 0 }]);
}

#[test]
fn at_zero_replicas_a_request_is_held_until_one_is_ready() {
    let mut app = app(TrafficPolicy::default(), 0);
    let (request, decision) = arrive(&mut app, 0);
    assert_eq!(decision, RequestDecision::Hold);
    assert_eq!(app.update_local(at(1), LocalReplica { ready: false, ..ready(1) }), []);
    assert_eq!(app.wake_at(at(1)), Some(at(10_000)));
    let dequeued = app.update_local(at(4), ready(1));
    assert_eq!(dequeued, [Dequeued { ticket: request.ticket, decision: RequestDecision::Forward(id(1)), ahead: 0 }]);
    assert_eq!(app.wake_at(at(4)), None);
}

#[test]
fn a_caller_is_reported_for_a_second_or_while_its_call_is_queued() {
    for (replicas, expected) in [(1, vec![]), (0, vec![AppId(7)])] {
        let mut app = app(policy(9), replicas);
        app.note_caller(at(0), AppId(7));
        arrive(&mut app, 0);
        arrive(&mut app, 500);
        assert_eq!(app.demand().callers, [AppId(7)]);
        arrive(&mut app, 3_000);
        assert_eq!(app.demand().callers, expected);
    }
}

#[test]
fn the_queue_is_limited_in_number_bytes_and_time() {
    let hold = HoldLimits { requests: 2, bytes: Bytes(250), time: Millis(50), ..HoldLimits::default() };
    let mut app = app(TrafficPolicy { hold, ..TrafficPolicy::default() }, 0);
    assert_eq!(app.arrive(at(0), Bytes(200), None).1, RequestDecision::Hold);
    assert_eq!(app.arrive(at(1), Bytes(51), None).1, RequestDecision::Reject(Unavailable::QueueBytesFull(Bytes(250))));
    assert_eq!(app.arrive(at(2), Bytes(50), None).1, RequestDecision::Hold);
    assert_eq!(app.arrive(at(3), Bytes(0), None).1, RequestDecision::Reject(Unavailable::QueueFull(2)));
    assert_eq!(app.tick(at(49)), []);
    let [over] = &app.tick(at(50))[..] else { panic!("one request is overdue") };
    let RequestDecision::Reject(why) = &over.decision else { panic!("it is rejected") };
    assert_eq!(why.to_string(), "no replica accepted the request within 50 ms: the app has no ready replica");
    let Demand { held, refused, .. } = app.demand();
    assert_eq!((held, refused), (1, RejectedRequests { count: 3, why: why.to_string(), at: at(50) }));
    assert_eq!(app.app_removed().len(), 1);
    assert_eq!(app.demand().held, 0);
}

#[test]
fn clients_do_not_see_the_private_reason_of_a_rejection() {
    let mut app = AppBalancer::default();
    let wait_reason = "its check printed a password".to_owned();
    app.update(at(0), BackendUpdate { version: 1, full: true, wait_reason, ..BackendUpdate::default() });
    assert_eq!(arrive(&mut app, 0).1, RequestDecision::Hold);
    let [rejected] = &app.tick(at(10_000))[..] else { panic!("one request is overdue") };
    let RequestDecision::Reject(reason) = &rejected.decision else { panic!("it is rejected") };
    assert_eq!(reason.to_string(), "no replica accepted the request within 10 s: the app has no ready replica");
    assert!(app.demand().refused.why.ends_with("; its check printed a password"));
}

#[test]
fn a_parked_replica_accepts_nothing_and_keeps_its_requests() {
    let mut app = app(policy(5), 2);
    assert_eq!(forwarded_to(&mut app, 0), Some(1));
    app.update_local(at(1), LocalReplica { parked: true, ..ready(1) });
    assert_eq!(forwarded_to(&mut app, 2), Some(2));
    assert_eq!(app.admit(at(3), id(1)), Admission::Declined(DeclineReason::Parked));
    assert_eq!(app.in_flight(id(1)), 1);
    app.update_local(at(4), ready(1));
    assert_eq!(app.admit(at(5), id(1)), Admission::Admitted);
}

#[test]
fn a_removed_replica_is_forgotten_after_its_last_request() {
    let mut app = app(policy(5), 1);
    assert_eq!(forwarded_to(&mut app, 0), Some(1));
    app.remove_local(id(1));
    assert_eq!(app.in_flight(id(1)), 1);
    assert_eq!(forwarded_to(&mut app, 1), None);
    app.done(at(2), id(1), RequestOutcome::Failed);
    assert_eq!(app.backend(id(1)), None);
}

#[test]
fn the_owner_admits_up_to_the_limit_and_reports_its_count() {
    let mut app = app(policy(2), 1);
    assert_eq!(app.admit(NOW, id(1)), Admission::Admitted);
    assert_eq!(app.admit(NOW, id(1)), Admission::Admitted);
    assert_eq!(app.admit(NOW, id(1)), Admission::Declined(DeclineReason::Full(2)));
    assert_eq!(app.admit(NOW, id(9)), Admission::Declined(DeclineReason::Parked));
    assert_eq!(app.demand().arrivals, 0, "the client sent it to another ingress");
}

#[test]
fn a_request_declined_three_times_is_held_in_order_and_retried() {
    let mut app = AppBalancer::default();
    let replicas = (1..=4).map(remote).collect();
    app.update(NOW, BackendUpdate { version: 1, full: true, policy: policy(9), replicas, ..BackendUpdate::default() });
    let (mut request, decision) = arrive(&mut app, 0);
    assert_eq!(decision, RequestDecision::Forward(id(1)));
    for n in 1..=2 {
        assert_eq!(
            app.declined(at(n), &mut request, id(n), DeclineReason::Full(9)),
            (RequestDecision::Forward(id(n + 1)), vec![])
        );
    }
    let (decision, dequeued) = app.declined(at(3), &mut request, id(3), DeclineReason::Full(9));
    // It is held first in the queue, and the fourth replica accepts it at once.
    assert_eq!(decision, RequestDecision::Hold);
    assert_eq!(dequeued, [Dequeued { ticket: request.ticket, decision: RequestDecision::Forward(id(4)), ahead: 0 }]);
    assert_eq!(app.declined(at(3), &mut request, id(4), DeclineReason::Parked), (RequestDecision::Hold, vec![]));
    assert_eq!(app.wake_at(at(3)), Some(at(1_001)), "in case the owner's report is lost");
    assert_eq!(
        app.reopened(at(6), id(2)),
        [Dequeued { ticket: request.ticket, decision: RequestDecision::Forward(id(2)), ahead: 0 }]
    );
    let (second, decision) = arrive(&mut app, 7);
    assert_eq!(decision, RequestDecision::Forward(id(2)), "as far as this ingress knows");
    assert_eq!(
        app.declined(at(7), &mut second.clone(), id(2), DeclineReason::Full(9)),
        (RequestDecision::Hold, vec![])
    );
    assert_eq!(
        app.tick(at(1_001)),
        [Dequeued { ticket: second.ticket, decision: RequestDecision::Forward(id(1)), ahead: 0 }]
    );
}

#[test]
fn counts_reported_by_owners_affect_the_choice() {
    let mut app = AppBalancer::default();
    let replicas = (1..=2).map(remote).collect();
    app.update(NOW, BackendUpdate { version: 1, full: true, policy: policy(9), replicas, ..BackendUpdate::default() });
    app.set_total(NOW, id(1), 2);
    assert_eq!([0, 1].map(|ms| forwarded_to(&mut app, ms)), [Some(2), Some(2)]);
    assert_eq!(forwarded_to(&mut app, 300), Some(1), "the count is outdated");
}

#[test]
fn outdated_updates_are_ignored_and_full_ones_replace_remote_replicas() {
    let mut app = app(policy(1), 1);
    let push =
        |version, full, n| BackendUpdate { version, full, replicas: vec![remote(n)], ..BackendUpdate::default() };
    app.update(NOW, push(5, true, 2));
    app.update(NOW, push(4, false, 3));
    assert_eq!(
        (app.backend(id(1)).is_some(), app.backend(id(2)).is_some(), app.backend(id(3)).is_some()),
        (true, true, false)
    );
    app.update(NOW, push(1, true, 3));
    assert_eq!(
        (app.backend(id(1)).is_some(), app.backend(id(2)).is_some(), app.backend(id(3)).is_some()),
        (true, false, true)
    );
}

#[test]
fn the_share_of_a_new_replica_grows_slowly() {
    let mut app = app(TrafficPolicy { slow_start: Millis(1_000), ..TrafficPolicy::default() }, 1);
    app.update_local(NOW, ready(2));
    let sent: Vec<_> = (0..11).filter(|_| forwarded_to(&mut app, 100) == Some(2)).collect();
    assert_eq!(sent.len(), 1, "a tenth of its share in the first tenth");
    assert_eq!(forwarded_to(&mut app, 1_000), Some(2), "then its share is complete");
}

#[derive(Clone, Debug)]
enum TestStep {
    Arrive,
    Done(usize),
    Decline(usize),
    Park(u64, bool),
    Tick(u64),
}

fn step() -> impl Strategy<Value = TestStep> {
    prop_oneof![
        4 => Just(TestStep::Arrive),
        3 => (0..64_usize).prop_map(TestStep::Done),
        1 => (0..64_usize).prop_map(TestStep::Decline),
        1 => (1..4_u64, any::<bool>()).prop_map(|(n, parked)| TestStep::Park(n, parked)),
        1 => (1..200_u64).prop_map(TestStep::Tick),
    ]
}

/// The state as a caller sees it, counted independently.
#[derive(Default)]
struct Model {
    now: u64,
    in_flight: Vec<(TrackedRequest, ReplicaId)>,
    held: BTreeMap<Ticket, TrackedRequest>,
    parked: Vec<u64>,
}

impl Model {
    fn decided(&mut self, request: TrackedRequest, decision: RequestDecision) {
        match decision {
            RequestDecision::Forward(replica) => {
                assert!(!self.parked.contains(&replica.counter), "no request goes to a parked replica");
                self.in_flight.push((request, replica));
            }
            RequestDecision::Hold => {
                self.held.insert(request.ticket, request);
            }
            RequestDecision::Reject(_) => {}
        }
    }

    fn dequeued(&mut self, dequeued: Vec<Dequeued>) {
        for Dequeued { ticket, decision, .. } in dequeued {
            let request = self.held.remove(&ticket).expect("only held requests are dequeued");
            let forwarded = matches!(decision, RequestDecision::Forward(_));
            assert!(!forwarded || self.held.keys().all(|other| *other > ticket), "first in, first out");
            self.decided(request, decision);
        }
    }

    fn apply(&mut self, app: &mut AppBalancer, step: TestStep) {
        let now = at(self.now);
        match step {
            TestStep::Arrive => {
                let (request, decision) = app.arrive(now, Bytes(10), None);
                self.decided(request, decision);
            }
            TestStep::Done(n) if !self.in_flight.is_empty() => {
                let (_, replica) = self.in_flight.remove(n % self.in_flight.len());
                self.dequeued(app.done(now, replica, RequestOutcome::Answered));
            }
            TestStep::Decline(n) if !self.in_flight.is_empty() => {
                let (mut request, replica) = self.in_flight.remove(n % self.in_flight.len());
                let (decision, dequeued) = app.declined(now, &mut request, replica, DeclineReason::Unreachable);
                self.decided(request, decision);
                self.dequeued(dequeued);
            }
            TestStep::Park(n, parked) => {
                self.parked.retain(|id| *id != n);
                self.parked.extend(parked.then_some(n));
                let dequeued = app.update_local(now, LocalReplica { parked, ..ready(n) });
                self.dequeued(dequeued);
            }
            TestStep::Tick(ms) => {
                self.now += ms;
                let dequeued = app.tick(at(self.now));
                self.dequeued(dequeued);
            }
            TestStep::Done(_) | TestStep::Decline(_) => {}
        }
    }
}

proptest! {
    #[test]
    fn counts_are_exact_limits_hold_and_no_request_is_lost(steps in prop::collection::vec(step(), 1..200)) {
        let hold = HoldLimits { requests: 5, bytes: Bytes(40), time: Millis(300), ..HoldLimits::default() };
        let mut app = app(TrafficPolicy { limit: Some(3), hold, ..TrafficPolicy::default() }, 3);
        let mut model = Model::default();
        for step in steps {
            model.apply(&mut app, step);
            let demand = app.demand();
            for (replica, count) in demand.in_flight {
                prop_assert_eq!(count as usize, model.in_flight.iter().filter(|(_, to)| *to == replica).count());
                prop_assert!(count <= 3);
            }
            prop_assert_eq!(demand.held as usize, model.held.len());
            prop_assert!(demand.held <= 4);
        }
    }
}

#[test]
fn only_requests_of_own_clients_count_as_forwarded() {
    let mut app = AppBalancer::default();
    app.update_local(at(0), ready(1));
    app.arrive(at(0), Bytes(0), None);
    assert_eq!(app.admit(at(0), id(1)), Admission::Admitted);
    assert_eq!((app.demand().forwarded, app.in_flight(id(1))), (1, 2));
    app.admitted_done(at(1), id(1), RequestOutcome::Answered);
    assert_eq!((app.demand().forwarded, app.in_flight(id(1))), (1, 1));
}

#[test]
fn requests_of_an_earlier_ingress_count_against_the_limit() {
    let mut app = app(policy(2), 1);
    assert_eq!(app.set_earlier_requests(at(0), id(1), 1), []);
    assert_eq!(forwarded_to(&mut app, 0), Some(1));
    assert_eq!(app.admit(at(0), id(1)), Admission::Declined(DeclineReason::Full(2)));
    assert_eq!(arrive(&mut app, 0).1, RequestDecision::Hold);
    assert_eq!(app.in_flight(id(1)), 1, "each ingress reports its own");
    let freed = app.set_earlier_requests(at(1), id(1), 0);
    assert_eq!(freed.iter().map(|one| &one.decision).collect::<Vec<_>>(), [&RequestDecision::Forward(id(1))]);
}

#[test]
fn a_rejection_names_the_node_that_cannot_be_reached() {
    let reason = |declined| {
        let mut app = AppBalancer::default();
        app.update(
            at(0),
            BackendUpdate { version: 1, full: true, replicas: vec![remote(1)], ..BackendUpdate::default() },
        );
        let (mut request, _) = arrive(&mut app, 0);
        let (decision, _) = app.declined(at(600_000), &mut request, id(1), declined);
        assert_eq!(decision, RequestDecision::Hold);
        format!("{:?}", app.tick(at(600_000)))
    };
    assert!(reason(DeclineReason::NoLink(LinkFault::TimedOut)).contains("reached at other:1: it does not answer"));
    assert!(reason(DeclineReason::Unreachable).contains("accept no connection"));
    assert!(reason(DeclineReason::Full(1)).contains("concurrency limit"));
}
