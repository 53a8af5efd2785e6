use super::super::tests::{app, at, forwarded_to, id, policy};
use super::super::{AppBalancer, DeclineReason, RequestDecision, RequestOutcome};
use super::*;
use crate::traffic::{StickySession, TrafficPolicy};
use crate::units::Bytes;

/// Sends a request that ends at once, and returns its replica. `fails` gets the replica. A session's last digit is its
/// replica.
fn send(app: &mut AppBalancer, ms: u64, page: &str, session: Option<u64>, fails: impl Fn(u64) -> bool) -> u64 {
    let sticky = session.map(|replica| StickySession::Replica(id(replica % 10)));
    let RequestDecision::Forward(replica) = app.arrive(at(ms), Bytes(0), sticky).1 else { panic!("it is held") };
    let kind = if fails(replica.counter) { ResultKind::Failure } else { ResultKind::Success };
    let key = RequestKey::new(page, session.map(|session| session.to_string()).as_deref());
    app.record(at(ms), RequestResult { replica, key, sent_at: at(ms), kind });
    app.done(at(ms), replica, RequestOutcome::Answered);
    replica.counter
}

fn ejected(app: &AppBalancer) -> Vec<u64> {
    app.ejected().iter().map(|replica| replica.counter).collect()
}

/// Returns an app whose replicas have each answered a hundred requests.
fn used_app(replicas: u64) -> AppBalancer {
    let mut app = app(TrafficPolicy::default(), replicas);
    // The leader has named them, so no session waits for its route.
    app.newest_routed = id(replicas);
    (0..100 * replicas).for_each(|_| assert!(send(&mut app, 0, "/", None, |_| false) > 0));
    app
}

#[test]
fn a_failing_replica_gets_only_probes_and_then_needs_replacement() {
    let mut app = used_app(4);
    let failed: Vec<u64> =
        (1..4_000).map(|n| n * 10).filter(|ms| send(&mut app, *ms, "/", None, |n| n == 2) == 2).collect();
    let seconds: Vec<u64> = failed.iter().map(|ms| ms / 1_000).collect();
    assert_eq!(seconds, [0, 0, 0, 0, 0, 0, 1, 3, 7, 15, 31]);
    let report = app.take_outcomes().into_iter().find(|report| report.replica == id(2)).expect("it has results");
    assert_eq!((report.counts.failed, report.is_ejected, report.needs_replacement), (11, true, true));
    assert_eq!(app.take_outcomes(), []);
}

#[test]
fn a_replica_that_passes_a_probe_gets_its_share_again() {
    let mut app = used_app(2);
    (1..20).for_each(|ms| assert!(send(&mut app, ms, "/", None, |n| n == 2) > 0));
    assert_eq!(ejected(&app), [2]);
    assert_eq!((2_000..2_010).filter(|ms| send(&mut app, *ms, "/", None, |_| false) == 2).count(), 5);
}

#[test]
fn failures_that_are_not_a_replicas_fault_eject_nothing() {
    type Clients = fn(&mut AppBalancer, u64);
    let cases: [(&str, Clients); 4] = [
        ("an outage of all", |app, ms| {
            send(app, ms, &ms.to_string(), None, |_| (100..700).contains(&ms));
        }),
        ("every other request has a failing URL", |app, ms| {
            send(app, ms, "/", None, |_| false);
            send(app, ms, &format!("/broken?try={ms}"), None, |_| true);
        }),
        ("a session fails with URLs that work for others", |app, ms| {
            send(app, ms, &format!("/order/{ms}"), Some(1), |_| true);
            send(app, ms, &format!("/order/{ms}"), Some(2), |_| false);
        }),
        ("all fail a fifth", |app, ms| {
            send(app, ms, &ms.to_string(), None, |_| crate::traffic::outliers::mix(ms).is_multiple_of(5));
        }),
    ];
    for (what, clients) in cases {
        let mut app = used_app(2);
        for ms in 1..5_000 {
            clients(&mut app, ms);
            assert_eq!(ejected(&app), [], "{what}, after {ms} ms");
        }
    }
}

#[test]
fn at_most_half_of_the_replicas_are_ejected() {
    let mut app = used_app(4);
    (1..500).for_each(|ms| assert!(send(&mut app, ms, &ms.to_string(), None, |n| n != 4) > 0));
    assert_eq!(ejected(&app).len(), 2);
    app.remove_local(id(4));
    assert_eq!(ejected(&app).len(), 1);
}

#[test]
fn requests_wait_for_a_healthy_replica_at_its_limit() {
    let mut app = app(policy(1), 2);
    (0..100).for_each(|ms| assert!(send(&mut app, ms, "/", None, |n| n == 2) > 0));
    assert_eq!([forwarded_to(&mut app, 100), forwarded_to(&mut app, 100)], [Some(1), None]);
}

#[test]
fn a_replica_that_hangs_is_ejected_although_it_stays_busy() {
    let mut app = used_app(2);
    let mut waiting = Vec::new();
    for ms in (100..20_000).step_by(100) {
        let replica = id(forwarded_to(&mut app, ms).expect("there is no limit"));
        let result = RequestResult { replica, key: RequestKey::default(), sent_at: at(ms), kind: ResultKind::Success };
        if replica == id(1) {
            app.record(at(ms), result);
            app.done(at(ms), replica, RequestOutcome::Answered);
        } else {
            waiting.push(RequestResult { kind: ResultKind::Abandoned, ..result });
        }
        // Clients give up after two seconds, and the replica keeps their requests.
        let gave_up: Vec<_> = waiting.extract_if(.., |one| at(ms) - one.sent_at >= Millis(2_000)).collect();
        gave_up.into_iter().for_each(|result| app.record(at(ms), result));
    }
    assert_eq!(ejected(&app), [2]);
}

#[test]
fn an_unreachable_replica_is_avoided_for_longer_each_time() {
    let mut app = app(TrafficPolicy::default(), 2);
    let refuse = |app: &mut AppBalancer, ms| {
        let backend = app.backends.get_mut(&id(1)).expect("it is known");
        (0..3).for_each(|_| backend.declined(at(ms), DeclineReason::Unreachable));
    };
    refuse(&mut app, 0);
    assert_eq!(forwarded_to(&mut app, 999), Some(2));
    refuse(&mut app, 1_000);
    assert_eq!([forwarded_to(&mut app, 2_999), forwarded_to(&mut app, 3_000)], [Some(2), Some(1)]);
    refuse(&mut app, 4_000);
    app.remove_local(id(2));
    assert_eq!(forwarded_to(&mut app, 4_010), Some(1), "it is the only one");
}

#[test]
fn two_sessions_are_enough_to_leave_a_failing_replica() {
    let mut app = used_app(2);
    let sessions = [1, 2, 12].into_iter().cycle();
    let failed =
        (1..500).zip(sessions).filter(|(ms, one)| send(&mut app, *ms, "/graphql", Some(*one), |n| n == 2) == 2);
    assert!((6..=12).contains(&failed.count()));
    assert_eq!(ejected(&app), [2]);
}

#[test]
fn two_sessions_that_repeat_a_failing_path_eject_nothing() {
    let mut app = used_app(2);
    for ms in 1..200 {
        send(&mut app, ms, "/", Some(1), |_| false);
        [2, 12].into_iter().for_each(|one| assert_eq!(send(&mut app, ms, "/bad", Some(one), |_| true), 2));
    }
    assert!(ejected(&app).is_empty());
}

/// Like `send`, but a failing response breaks off after its header.
fn send_stream(app: &mut AppBalancer, ms: u64, page: &str, breaks: impl Fn(u64) -> bool) {
    let replica = id(forwarded_to(app, ms).expect("there is no limit"));
    let result =
        RequestResult { replica, key: RequestKey::new(page, None), sent_at: at(ms), kind: ResultKind::Success };
    app.record(at(ms), result);
    if breaks(replica.counter) {
        app.record(at(ms), RequestResult { kind: ResultKind::BrokenOff, ..result });
    }
    app.done(at(ms), replica, RequestOutcome::Answered);
}

#[test]
fn a_replica_whose_responses_break_off_fails_all_its_requests_and_needs_replacement() {
    let mut app = used_app(4);
    app.take_outcomes();
    (1..4_000).for_each(|n| send_stream(&mut app, n * 10, "/", |n| n == 2));
    let report = app.take_outcomes().into_iter().find(|report| report.replica == id(2)).expect("it has results");
    assert_eq!((report.counts.failed_percent(), report.needs_replacement), (Some(100), true));
    assert!(report.counts.failed <= 20, "{report:?}");
}

#[test]
fn responses_that_break_off_in_all_replicas_eject_nothing() {
    type Clients = fn(&mut AppBalancer, u64);
    let cases: [(&str, Clients); 4] = [
        ("every response", |app, ms| send_stream(app, ms, &ms.to_string(), |_| true)),
        ("those of 301 URLs", |app, ms| send_stream(app, ms, &(ms % 301).to_string(), |_| true)),
        ("those of one URL", |app, ms| {
            send_stream(app, ms, "/", |_| false);
            send_stream(app, ms, "/export", |_| true);
        }),
        ("a fifth", |app, ms| {
            send_stream(app, ms, &(ms % 7).to_string(), |_| crate::traffic::outliers::mix(ms).is_multiple_of(5));
        }),
    ];
    for (what, clients) in cases {
        let mut app = used_app(2);
        for ms in 1..5_000 {
            clients(&mut app, ms);
            assert_eq!(ejected(&app), [], "{what}, after {ms} ms");
        }
    }
}
