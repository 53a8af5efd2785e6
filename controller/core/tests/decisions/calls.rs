//! An app that others call gets its first replica, whatever they grow to.

use bellows_core::effect::EventKind;
use bellows_core::ids::AppId;
use bellows_types::app::Scale;
use bellows_types::request_totals::{AnswerTimes, MeteredRequests};
use bellows_types::{AppSpec, Millis};

use crate::room::{NODE, cluster_with_room_for, counts, declare, grow, is_served, spec};
use crate::support::TestCluster;
use crate::support::app::{app, apply};

fn call(cluster: &mut TestCluster, caller: AppId, callee: AppId, held: u32) {
    cluster.hold(NODE, callee, 0, 0);
    cluster.agents.entry(NODE).or_default().traffic.entry(callee).and_modify(|counts| counts.callers = vec![caller]);
    cluster.hold(NODE, callee, held, held.into());
}

#[test]
fn a_chain_of_known_callees_starts_when_its_caller_grows() {
    let mut cluster = cluster_with_room_for(5);
    let [db, api] = ["db", "api"].map(|name| declare(&mut cluster, name, |_| {}));
    let mut web = AppSpec { priority: 1, ..spec("web", |_| {}) };
    web.release.depends_on = vec!["api".to_owned()];
    cluster.request(apply(web));
    let web = cluster.app("web");
    call(&mut cluster, api, db, 0);
    cluster.run(Millis(60_000));

    cluster.hold(NODE, web, 1, 1);
    cluster.run(Millis(3_000));
    assert_eq!(counts(&cluster, [web, api, db]), [1, 0, 0]);
    cluster.hold(NODE, web, 9, 9);
    cluster.run(Millis(3_000));
    assert_eq!(counts(&cluster, [web, api, db]), [3, 1, 1]);
}

#[test]
fn bursts_of_a_caller_never_evict_its_callee() {
    // The callee's `min`, and whether the caller declares it. Otherwise it has connected once, and stays connected.
    for (min, is_declared) in [(1, true), (1, false), (0, true)] {
        let mut cluster = cluster_with_room_for(4);
        let db = declare(&mut cluster, "db", |bounds| bounds.min = min);
        let mut web = AppSpec { priority: 10, ..spec("web", |_| {}) };
        web.release.depends_on.extend(is_declared.then(|| "db".to_owned()));
        cluster.request(apply(web));
        let web = cluster.app("web");
        if !is_declared {
            call(&mut cluster, web, db, 0);
        }
        for held in [0, 9, 0, 9, 9, 0] {
            cluster.hold(NODE, web, held, held.into());
            cluster.run(Millis(20_000));
        }
        assert_eq!(counts(&cluster, [web, db]), [3, 1], "{min}, {is_declared}");
        let eviction = cluster.events.iter().find(|event| event.reason.text.contains("needs its capacity"));
        assert!(eviction.is_none(), "{min}, {is_declared}: {eviction:?}");
    }
}

#[test]
fn a_callee_takes_a_further_base_replica_of_its_caller_and_keeps_it_between_calls() {
    // The caller's replicas fill the node. Its last one stays.
    for (places, rounds, expected) in [(3, 2, [2, 1]), (1, 1, [1, 0])] {
        let mut cluster = cluster_with_room_for(places.into());
        cluster.request(apply(AppSpec { priority: 10, ..app("web", places) }));
        let db = declare(&mut cluster, "db", |bounds| bounds.max = 1);
        let web = cluster.app("web");
        cluster.run(Millis(3_000));
        for held in [1, 0].repeat(rounds) {
            call(&mut cluster, web, db, held);
            cluster.run(Millis(10_000));
            assert_eq!(counts(&cluster, [web, db]), expected);
        }
        let evictions = cluster.events.iter().filter(|event| event.kind == EventKind::Ended);
        assert_eq!(evictions.count(), expected[1]);
    }
}

#[test]
fn a_priority_passes_through_apps_that_call_each_other() {
    let mut cluster = cluster_with_room_for(1);
    let [api, auth, db] = ["api", "auth", "db"].map(|name| declare(&mut cluster, name, |_| {}));
    cluster.request(apply(AppSpec { priority: 5, ..app("batch", 1) }));
    cluster.request(apply(AppSpec { priority: 10, ..spec("web", |_| {}) }));
    let [batch, web] = ["batch", "web"].map(|name| cluster.app(name));
    for (caller, callee) in [(api, auth), (auth, api), (auth, db)] {
        call(&mut cluster, caller, callee, 0);
    }
    assert!(!is_served(&mut cluster, db));
    call(&mut cluster, web, api, 0);
    assert!(is_served(&mut cluster, db));
    assert_eq!(counts(&cluster, [batch, db]), [0, 1]);
}

#[test]
fn a_call_that_a_busy_app_does_not_repeat_starts_no_callee() {
    let mut cluster = cluster_with_room_for(5);
    let [web, mail] = ["web", "mail"].map(|name| declare(&mut cluster, name, |_| {}));
    call(&mut cluster, web, mail, 0);
    cluster.hold(NODE, web, 1, 1);
    cluster.run(Millis(31_000));
    cluster.hold(NODE, web, 3, 3);
    cluster.run(Millis(3_000));
    assert_eq!(counts(&cluster, [web, mail]), [3, 0]);
}

#[test]
fn a_stalled_caller_is_cut_for_its_callee_within_a_tenant() {
    // The callee's tenant, the time of the caller's other answers, and the replicas of caller and callee.
    let cases = [("default", 0, [3, 1]), ("default", 20_000, [4, 0]), ("other", 0, [4, 0])];
    for is_fixed in [false, true] {
        for (tenant, answer_ms, expected) in cases {
            let mut cluster = cluster_with_room_for(4);
            let front = declare(&mut cluster, "front", |_| {});
            cluster.request(apply(AppSpec { tenant: tenant.to_owned(), ..spec("back", |bounds| bounds.max = 1) }));
            let back = AppId(front.0 + 1);
            if is_fixed {
                cluster.request(apply(AppSpec { scale: Scale::Fixed { replicas: 4 }, ..spec("front", |_| {}) }));
            }
            grow(&mut cluster, front, 4);
            cluster.set_in_flight(5, |replica| replica.report.app == front);
            call(&mut cluster, front, back, 20);
            for second in 0..7 {
                assert!(second > 4 || counts(&cluster, [front, back]) == [4, 0], "nothing is cut before 5 s");
                answer(&mut cluster, front, AnswerTimes { count: 10 * second, total_ms: 10 * second * answer_ms });
                cluster.run(Millis(1_000));
            }
            assert_eq!(counts(&cluster, [front, back]), expected, "{is_fixed}, {tenant}, {answer_ms}");
        }
    }
}

/// Reports these answers so far, beside 20 open requests.
fn answer(cluster: &mut TestCluster, app: AppId, answers: AnswerTimes) {
    let mut metered = MeteredRequests::default();
    metered.totals.answers = answers;
    let traffic = cluster.agents.entry(NODE).or_default().traffic.entry(app);
    traffic.and_modify(|counts| (counts.forwarded, counts.metered) = (Some(20), Some(metered)));
    cluster.hold(NODE, app, 0, 0);
}
