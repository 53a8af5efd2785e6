//! The rules of a full cluster: what each rank takes, what it leaves, and how `explain` says that.

use bellows_core::ids::AppId;
use bellows_types::{AppSpec, Millis};

use crate::room::{NODE, cluster_with_room_for, counts, declare, is_served, spec};
use crate::support::TestCluster;
use crate::support::app::{app, apply, digest, sized};

/// Declares an app whose load requires 20 replicas.
pub fn hungry(cluster: &mut TestCluster, name: &str, cpu: u64) -> AppId {
    cluster.request(apply(spec(name, |bounds| bounds.max = 20).with_resources(sized(cpu))));
    let app = cluster.app(name);
    cluster.hold(NODE, app, 20, 20);
    cluster.run(Millis(5_000));
    app
}

pub fn explained(cluster: &TestCluster, app: AppId) -> String {
    format!("{:?}", cluster.core.view().explain_app(app))
}

#[test]
fn equals_share_growth_by_memory_and_then_come_to_rest() {
    let mut cluster = cluster_with_room_for(11);
    let apps = [hungry(&mut cluster, "small", 500), hungry(&mut cluster, "large", 1_000)];
    assert_eq!(counts(&cluster, apps), [5, 3]);
    let before = apps.map(|app| cluster.running(app));
    cluster.run(Millis(60_000));
    assert_eq!(apps.map(|app| cluster.running(app)), before);
}

#[test]
fn a_new_node_is_shared_without_stopping_a_replica() {
    let mut cluster = cluster_with_room_for(2);
    let apps = [hungry(&mut cluster, "one", 500), hungry(&mut cluster, "other", 500)];
    cluster.events.clear();
    cluster.join("n2", sized(3_000), Default::default());
    cluster.run(Millis(3_000));
    assert_eq!(counts(&cluster, apps), [4, 4]);
    assert!(cluster.events.iter().all(|event| event.reason.code != "room"));
}

#[test]
fn no_event_advises_a_new_node_for_a_replica_that_evicts_another() {
    let mut cluster = cluster_with_room_for(2);
    hungry(&mut cluster, "busy", 500);
    let web = declare(&mut cluster, "web", |_| {});
    assert!(is_served(&mut cluster, web));
    let of_web = cluster.events.iter().filter(|event| event.app == Some(web) && event.reason.code == "no_room");
    let texts: Vec<_> = of_web.map(|event| &event.reason.text).collect();
    assert!(!texts.is_empty() && texts.iter().all(|text| !text.contains("Add a node")), "{texts:?}");
}

#[test]
fn growth_gets_a_resting_replica_only_after_30_s() {
    let mut cluster = cluster_with_room_for(3);
    let rare = declare(&mut cluster, "rare", |_| {});
    cluster.request(apply(spec("busy", |bounds| bounds.min = 1)));
    assert!(is_served(&mut cluster, rare));
    let busy = hungry(&mut cluster, "busy", 500);
    cluster.run(Millis(20_000));
    assert_eq!(counts(&cluster, [rare, busy]), [1, 2]);
    let text = explained(&cluster, busy);
    assert!(text.contains("ranks as growth (256 MiB above base) at priority 0"), "{text}");
    assert!(text.contains("the lowest of them ranks as resting"), "{text}");
    cluster.run(Millis(7_000));
    assert_eq!(counts(&cluster, [rare, busy]), [0, 3]);
}

#[test]
fn growth_stays_through_a_dip_of_demand_but_not_after_its_end() {
    let mut cluster = cluster_with_room_for(4);
    let wavering = declare(&mut cluster, "wavering", |bounds| bounds.idle_grace = Millis(600_000));
    cluster.hold(NODE, wavering, 2, 2);
    cluster.run(Millis(2_000));
    let busy = hungry(&mut cluster, "busy", 500);
    assert_eq!(counts(&cluster, [wavering, busy]), [2, 2]);

    cluster.hold(NODE, wavering, 1, 2);
    cluster.run(Millis(20_000));
    assert_eq!(counts(&cluster, [wavering, busy]), [2, 2]);
    cluster.hold(NODE, wavering, 0, 2);
    cluster.run(Millis(5_000));
    assert_eq!(counts(&cluster, [wavering, busy]), [1, 3]);
}

/// Fills a node with two replicas of `web` and the growth of `batch`, and applies the next revision of `web`.
fn release_beside_growth(crashes: bool) -> (TestCluster, AppId, AppId) {
    let mut cluster = cluster_with_room_for(6);
    cluster.request(apply(app("web", 2)));
    let batch = hungry(&mut cluster, "batch", 500);
    cluster.run(Millis(5_000));
    cluster.agents.entry(NODE).or_default().crashes = crashes.then(|| (digest("two"), Millis(500)));
    cluster.request(apply(app("web", 2).with_image("two")));
    let web = cluster.app("web");
    (cluster, web, batch)
}

#[test]
fn a_rollout_evicts_a_lower_rank_before_it_stops_its_own_replica() {
    let (mut cluster, web, batch) = release_beside_growth(false);
    cluster.run(Millis(30_000));
    let has_event = |code| cluster.events.iter().any(|event| event.reason.code == code);
    assert!(has_event("rollout_done") && !has_event("make_way"));
    assert_eq!(counts(&cluster, [web, batch]), [2, 4]);
}

#[test]
fn a_failing_revision_evicts_for_three_test_replicas_and_then_says_why_it_waits() {
    let (mut cluster, web, batch) = release_beside_growth(true);
    cluster.run(Millis(200_000));
    let tries = cluster.events.iter().filter(|event| event.reason.text.starts_with("tries the new revision"));
    assert_eq!((tries.count(), counts(&cluster, [web, batch])), (3, [2, 4]));
    let text = explained(&cluster, web);
    assert!(text.contains("test it again with `bellows restart web`"), "{text}");
}

#[test]
fn a_failed_test_replica_keeps_the_capacity_of_the_replica_that_it_replaced() {
    let mut cluster = cluster_with_room_for(2);
    cluster.request(apply(app("web", 2)));
    cluster.run(Millis(10_000));
    cluster.request(apply(app("waiting", 1)));
    cluster.request(apply(app("web", 2).with_image("two")));
    cluster.run(Millis(2_000));
    let agent = cluster.agents.entry(NODE).or_default();
    let trial = agent.replicas.values_mut().find(|one| one.report.digest == digest("two")).expect("it has started");
    (trial.report.attempt, trial.report.ready, trial.ready_at) = (2, false, None);
    cluster.run(Millis(10_000));

    cluster.request(apply(app("web", 2).with_image("three")));
    cluster.run(Millis(30_000));
    assert_eq!(counts(&cluster, ["web", "waiting"].map(|name| cluster.app(name))), [2, 0]);
    assert!(cluster.events.iter().any(|event| event.reason.code == "rollout_done"));
}

#[test]
fn explain_names_work_that_an_equal_may_not_abort() {
    for (is_marked, expected) in [(true, "keep /dev/bellows/busy open"), (false, "Their work is aborted only for")] {
        let mut cluster = cluster_with_room_for(2);
        hungry(&mut cluster, "busy", 500);
        cluster.set_in_flight(1, |_| true);
        cluster.agents.entry(NODE).or_default().replicas.values_mut().for_each(|one| one.report.busy_mark = is_marked);
        cluster.run(Millis(2_000));
        let web = declare(&mut cluster, "web", |_| {});
        cluster.hold(NODE, web, 1, 1);
        cluster.run(Millis(8_000));
        let text = explained(&cluster, web);
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn explain_names_the_outages_that_the_rules_leave() {
    let mut cluster = cluster_with_room_for(2);
    cluster.join("n2", sized(1_000), Default::default());
    cluster.request(apply(AppSpec { max_per_node: Some(1), ..app("fixed", 2) }));
    for (cpu, replicas, expected) in [(1_000, 1, "scattered over several nodes"), (500, 3, "needs is held by replicas")]
    {
        cluster.request(apply(app("web", replicas).with_resources(sized(cpu))));
        cluster.run(Millis(3_000));
        let text = explained(&cluster, cluster.app("web"));
        assert!(text.contains(expected) && text.contains("the lowest of them ranks as base at priority 0"), "{text}");
    }

    let mut cluster = cluster_with_room_for(1);
    let [slow, web] = ["slow", "web"].map(|name| declare(&mut cluster, name, |_| {}));
    assert!(is_served(&mut cluster, slow));
    cluster.agents.entry(NODE).or_default().stop_takes = Millis(60_000);
    cluster.hold(NODE, web, 1, 1);
    cluster.run(Millis(10_000));
    let text = explained(&cluster, web);
    assert!(text.contains("no other replica can free it sooner"), "{text}");
    let lost =
        "app web needs its capacity for a replica that ranks as base at priority 0, and this one ranks as resting";
    assert!(cluster.events.iter().any(|event| event.reason.text.contains(lost)));
}

#[test]
fn explain_advises_recreate_for_the_rollout_of_an_only_replica() {
    for others in [0, 1] {
        let mut cluster = cluster_with_room_for(1 + u64::from(others));
        cluster.request(apply(app("web", 1)));
        cluster.request(apply(app("other", others)));
        cluster.run(Millis(10_000));
        cluster.request(apply(app("web", 1).with_image("two")));
        cluster.run(Millis(3_000));
        let text = explained(&cluster, cluster.app("web"));
        assert!(text.contains("set `strategy: recreate`") && !text.contains("raise `priority`"), "{text}");
    }
}

#[test]
fn a_revision_that_has_crashed_once_is_not_reported_as_a_lack_of_capacity() {
    let mut cluster = cluster_with_room_for(3);
    cluster.request(apply(app("web", 2)));
    cluster.request(apply(app("other", 1)));
    cluster.run(Millis(10_000));
    cluster.agents.entry(NODE).or_default().crashes = Some((digest("two"), Millis(500)));
    cluster.request(apply(app("web", 2).with_image("two")));
    cluster.run(Millis(60_000));
    let row = cluster.core.view().app(cluster.app("web")).expect("it is declared");
    let text = row.unplaced.expect("the next test replica waits").text;
    assert!(text.starts_with("its test replica has failed (") && !text.contains("Add a node"), "{text}");
}
