//! The leader fills an app's standby, wakes before it starts, and follows the wakes that agents decide.

mod measured_memory;
mod overdue_starts;
mod slow_stops;

use bellows_core::Config;
use bellows_core::ids::{AppId, NodeId, ReplicaId};
use bellows_core::view::settled::Settled;
use bellows_types::app::{AppSpec, Autoscaling, Scale, ScalingPolicy, StandbyMode, WhenFull};
use bellows_types::report::StandbyState::{self, Awake, NoRoom, SwappedOut, WaitingForRoom, WaitingForStops};
use bellows_types::units::{Bytes, Millis};

use crate::restored_volumes::{apply_with_new_volume, db};
use crate::support::TestCluster;
use crate::support::agent::{FakeReplica, SWAPPED_OUT};
use crate::support::app::{app, apply, digest, elastic, resources, route, spread};

const NODE: NodeId = NodeId(1);

fn spec(name: &str, change: impl FnOnce(&mut Autoscaling)) -> AppSpec {
    let mut bounds = elastic(0, 5, Millis(3_000), vec![ScalingPolicy::Concurrency { target: 1 }]);
    bounds.standby.replicas = 2;
    change(&mut bounds);
    let mut spec = AppSpec { scale: Scale::Auto(bounds), ..app(name, 0) };
    spec.traffic.routes.push(route(&format!("{name}.example")));
    spec
}

/// Returns a cluster of one node with memory for `room` awake replicas, after the app `web` has settled.
fn cluster_with(room: u64, change: impl FnOnce(&mut Autoscaling)) -> (TestCluster, AppId) {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(64_000, 128 * room), Default::default());
    cluster.request(apply(spec("web", change)));
    cluster.run(Millis(20_000));
    let web = cluster.app("web");
    (cluster, web)
}

fn replicas(cluster: &TestCluster, app: AppId) -> impl Iterator<Item = &FakeReplica> {
    let all = cluster.agents.values().flat_map(|agent| agent.replicas.values());
    all.filter(move |replica| replica.report.app == app && replica.is_running())
}

/// Returns how many replicas serve, and how many are swapped out.
fn counts(cluster: &TestCluster, app: AppId) -> (usize, usize) {
    let serving =
        replicas(cluster, app).filter(|one| one.report.ready && one.standby_state().unwrap_or(Awake) == Awake);
    (serving.count(), replicas(cluster, app).filter(|one| one.standby_state() == Some(SwappedOut)).count())
}

fn set_state(cluster: &mut TestCluster, id: ReplicaId, state: StandbyState) {
    let agent = cluster.agents.get_mut(&NODE).expect("it joined");
    agent.replicas.get_mut(&id).expect("it runs").set_standby_state(state);
}

fn explanation(cluster: &TestCluster, app: AppId) -> String {
    format!("{:?}", cluster.core.view().explain_app(app))
}

#[test]
fn max_counts_the_standby() {
    for (min, max, expected) in [(0, 5, (0, 2)), (2, 5, (2, 2)), (2, 3, (2, 1)), (3, 3, (3, 0))] {
        let (cluster, web) = cluster_with(20, |bounds| (bounds.min, bounds.max) = (min, max));
        assert_eq!(counts(&cluster, web), expected, "min {min}, max {max}");
        let is_limited = explanation(&cluster, web).contains("of policy.max for the standby");
        assert_eq!(is_limited, expected.1 < 2, "min {min}, max {max}");
    }
}

#[test]
fn scale_up_wakes_first_and_scale_down_keeps_those_that_served() {
    let (mut cluster, web) = cluster_with(20, |_| {});
    let first = cluster.running(web);
    cluster.hold(NODE, web, 2, 2);
    cluster.run(Millis(150));
    assert_eq!((counts(&cluster, web), cluster.running(web)), ((2, 0), first.clone()));

    cluster.hold(NODE, web, 0, 0);
    cluster.set_in_flight(1, |_| true);
    cluster.run(Millis(5_000));
    assert_eq!(counts(&cluster, web), (2, 2), "the standby is filled again");

    cluster.set_in_flight(0, |_| true);
    cluster.run(Millis(90_000));
    assert_eq!((counts(&cluster, web), cluster.running(web)), ((0, 2), first));
    cluster.assert_replay();
}

#[test]
fn explain_advises_a_larger_standby_only_if_max_allows_it() {
    for (max, is_advised) in [(1, false), (5, true)] {
        let (mut cluster, web) = cluster_with(20, |bounds| (bounds.max, bounds.standby.replicas) = (max, 0));
        cluster.hold(NODE, web, 1, 1);
        cluster.run(Millis(2_000));
        cluster.request(apply(spec("web", |bounds| (bounds.max, bounds.standby.replicas) = (max, 1))));
        let text = explanation(&cluster, web);
        assert!(text.contains("requests have still waited for"), "{text}");
        assert_eq!(text.contains("a higher `policy.standby`"), is_advised, "{text}");
    }
}

#[test]
fn explain_names_max_per_node_when_that_limits_the_standby() {
    let (mut cluster, _) = cluster_with(20, |_| {});
    cluster.request(apply(AppSpec { max_per_node: Some(1), ..spec("shop", |_| {}) }));
    cluster.run(Millis(20_000));
    let shop = cluster.app("shop");
    assert_eq!(counts(&cluster, shop), (0, 1));
    let text = explanation(&cluster, shop);
    assert!(text.contains("1 missing: every node that the app may use has reached `max_per_node`"), "{text}");
}

#[test]
fn release_that_lowers_max_per_node_ends_the_standby_replicas_in_its_way() {
    for (min, most, expected) in [(0, 1, (0, 1)), (0, 2, (0, 2)), (1, 2, (1, 1))] {
        let policy = |bounds: &mut Autoscaling| (bounds.min, bounds.standby.replicas) = (min, 3);
        let (mut cluster, web) = cluster_with(20, policy);
        let old = cluster.running(web);
        let mut changed = AppSpec { max_per_node: Some(most), ..spec("web", policy) };
        changed.template.main.env.insert("VERSION".to_owned(), "2".to_owned());
        cluster.request(apply(changed));
        cluster.run(Millis(120_000));
        let text = explanation(&cluster, web);
        assert_eq!(counts(&cluster, web), expected, "min {min}, max_per_node {most}: {text}");
        assert!(cluster.running(web).iter().all(|id| !old.contains(id)), "min {min}, max_per_node {most}: {text}");
        cluster.assert_replay();
    }
}

#[test]
fn crashes_in_the_background_delay_no_start_for_a_request() {
    let (mut cluster, web) = cluster_with(20, |bounds| bounds.standby.replicas = 0);
    cluster.agents.get_mut(&NODE).expect("it joined").crashes = Some((digest("busybox"), Millis(300)));
    cluster.request(apply(spec("web", |bounds| bounds.standby.replicas = 1)));
    cluster.run(Millis(45_000));
    assert_eq!(cluster.running(web), [], "the fifth start is due after 75 s");
    assert!(cluster.core.view().app(web).expect("it exists").unstable);
    assert!(explanation(&cluster, web).contains("replicas have crashed"));

    cluster.agents.get_mut(&NODE).expect("it joined").crashes = None;
    cluster.hold(NODE, web, 1, 1);
    cluster.run(Millis(1_000));
    assert_eq!(counts(&cluster, web), (1, 0));
}

#[test]
fn a_wake_by_the_agent_is_not_undone() {
    let (mut cluster, web) = cluster_with(20, |bounds| (bounds.max, bounds.standby.replicas) = (1, 1));
    let first = cluster.running(web);
    set_state(&mut cluster, first[0], Awake);
    cluster.set_in_flight(0, |_| true);
    cluster.run(Millis(2_000));
    assert_eq!(counts(&cluster, web), (1, 0));
    cluster.run(Millis(10_000));
    assert_eq!((counts(&cluster, web), cluster.running(web)), ((0, 1), first));
    assert_eq!(cluster.core.view().app(web).expect("it exists").standby.wakes, 1);
}

#[test]
fn a_new_leader_changes_nothing() {
    let (mut cluster, web) = cluster_with(20, |bounds| bounds.min = 1);
    let before = cluster.running(web);
    let all = cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut());
    all.filter_map(|one| one.report.standby.as_mut()).for_each(|standby| standby.wake_time = Some(Millis(7)));
    cluster.elect_leader();
    cluster.run(Millis(60_000));
    assert_eq!((counts(&cluster, web), cluster.running(web)), ((1, 2), before));
    assert_eq!(cluster.core.view().app(web).expect("it exists").standby.wake_time, Some(Millis(7)));
}

#[test]
fn a_release_replaces_the_standby_and_a_policy_change_does_not() {
    let (mut cluster, web) = cluster_with(20, |_| {});
    let before = cluster.running(web);
    cluster.request(apply(spec("web", |bounds| bounds.standby.mode = StandbyMode::Frozen)));
    cluster.run(Millis(5_000));
    assert_eq!(cluster.running(web), before);
    let mode = |one: &FakeReplica| one.report.standby.as_ref().map(|standby| standby.terms.mode);
    assert!(replicas(&cluster, web).all(|one| mode(one) == Some(StandbyMode::Frozen)));

    cluster.request(apply(spec("web", |_| {}).with_image("new")));
    cluster.run(Millis(60_000));
    assert_eq!(counts(&cluster, web), (0, 2));
    assert!(replicas(&cluster, web).all(|one| one.report.digest == digest("new")));
}

#[test]
fn the_standby_is_filled_soon_after_a_trial_that_took_its_room() {
    let (mut cluster, web) = cluster_with(2, |bounds| (bounds.max, bounds.standby.replicas) = (9, 9));
    assert_eq!(counts(&cluster, web), (0, 9));
    let unchanged = spec("web", |bounds| (bounds.max, bounds.standby.replicas) = (9, 9));
    cluster.request(apply(unchanged.with_image("new")));
    cluster.run(Millis(25_000));
    assert!(counts(&cluster, web).1 > 1 && replicas(&cluster, web).all(|one| one.report.digest == digest("new")));
}

#[test]
fn a_release_that_crashes_leaves_a_standby_of_the_working_revision() {
    let (mut cluster, web) = cluster_with(20, |_| {});
    cluster.agents.get_mut(&NODE).expect("it joined").crashes = Some((digest("new"), Millis(300)));
    cluster.request(apply(spec("web", |_| {}).with_image("new")));
    cluster.run(Millis(120_000));
    let kept = replicas(&cluster, web).filter(|one| one.standby_state() == Some(SwappedOut));
    assert_eq!(kept.map(|one| one.report.digest).collect::<Vec<_>>(), [digest("busybox"); 2]);
}

#[test]
fn the_standby_reserves_what_it_uses_and_yields_to_replicas_that_serve() {
    let (mut cluster, web) = cluster_with(2, |bounds| bounds.standby.replicas = 4);
    let row = cluster.core.view().app(web).expect("it exists").standby;
    assert_eq!((row.ready, row.reserved, row.saved), (4, Bytes(4 * SWAPPED_OUT.memory.0), Bytes((4 * 112) << 20)));
    assert_eq!(cluster.core.view().average_replica(), Some(resources(500, 128)));

    cluster.request(apply(app("fixed", 2)));
    cluster.run(Millis(60_000));
    assert_eq!((counts(&cluster, cluster.app("fixed")), counts(&cluster, web)), ((2, 0), (0, 0)));
    assert!(explanation(&cluster, web).contains("4 missing: no node that the app may use has capacity"));
}

/// Holds a request for an app whose only replica is in standby, and lets its agent report this state. Returns the replica.
fn delay_wake(cluster: &mut TestCluster, app: AppId, state: StandbyState) -> ReplicaId {
    let id = cluster.running(app)[0];
    set_state(cluster, id, state);
    cluster.run(Millis(50));
    cluster.hold(NODE, app, 1, 1);
    id
}

/// Adds an app without standby whose one replica is idle, and would stay for long.
fn add_idle_app(cluster: &mut TestCluster, name: &str) -> AppId {
    cluster.request(apply(spec(name, |bounds| (bounds.standby.replicas, bounds.idle_grace) = (0, Millis(600_000)))));
    let idle = cluster.app(name);
    cluster.hold(NODE, idle, 1, 1);
    cluster.run(Millis(500));
    cluster.hold(NODE, idle, 0, 0);
    cluster.run(Millis(10_000));
    assert_eq!(counts(cluster, idle), (1, 0));
    idle
}

#[test]
fn a_request_whose_wake_is_delayed_gets_a_replica_on_another_node() {
    for state in [NoRoom, WaitingForStops] {
        let (mut cluster, web) = cluster_with(1, |bounds| bounds.standby.replicas = 1);
        let other = cluster.join("n2", resources(64_000, 8_192), Default::default());
        delay_wake(&mut cluster, web, state);
        cluster.run(Millis(1_000));
        let mut there = cluster.agents[&other].replicas.values();
        assert!(there.any(|one| one.report.ready && one.report.standby.is_none()), "{state:?}");
    }
}

/// With room for 20, the declared resources fit: the replicas use more than they declare, which only their agent counts.
#[test]
fn one_idle_replica_yields_to_a_wake_that_found_no_room() {
    for room in [4, 20] {
        let (mut cluster, web) = cluster_with(room, |bounds| (bounds.max, bounds.standby.replicas) = (1, 1));
        cluster.request(apply(app("fixed", 1)));
        let idle = [add_idle_app(&mut cluster, "first"), add_idle_app(&mut cluster, "second")];
        let id = delay_wake(&mut cluster, web, NoRoom);
        cluster.agents.get_mut(&NODE).expect("it joined").stop_takes = Millis(60_000);
        cluster.run(Millis(5_000));
        assert_eq!(counts(&cluster, idle[0]), (0, 0), "room for {room}");
        assert_eq!((cluster.running(web), counts(&cluster, idle[1])), (vec![id], (1, 0)), "room for {room}");
    }
}

#[test]
fn an_idle_replica_gives_its_room_to_another_app_by_going_into_standby() {
    let (mut cluster, web) =
        cluster_with(3, |bounds| (bounds.max, bounds.standby.replicas, bounds.idle_grace) = (1, 1, Millis(600_000)));
    let id = cluster.running(web)[0];
    set_state(&mut cluster, id, Awake);
    cluster.run(Millis(10_000));
    assert_eq!(counts(&cluster, web), (1, 0));

    cluster.request(apply(app("large", 1).with_resources(resources(500, 300))));
    cluster.run(Millis(30_000));
    assert_eq!((counts(&cluster, cluster.app("large")), counts(&cluster, web)), ((1, 0), (0, 1)));
    assert_eq!(cluster.running(web), [id]);
}

#[test]
fn an_app_is_not_settled_while_its_standby_waits_for_other_starts() {
    let (mut cluster, _) = cluster_with(2, |bounds| bounds.standby.replicas = 0);
    cluster.agents.get_mut(&NODE).expect("it joined").start_takes = Millis(4_000);
    let names = ["first", "second", "third"];
    names.into_iter().for_each(|name| drop(cluster.request(apply(spec(name, |bounds| bounds.standby.replicas = 1)))));
    let is_settled = |cluster: &TestCluster, name| {
        cluster.core.view().settled(cluster.app(name), cluster.generation(name)) == Settled::Yes
    };
    for _ in 0..200 {
        cluster.run(Millis(100));
        assert!(names.iter().all(|name| !is_settled(&cluster, name) || counts(&cluster, cluster.app(name)) == (0, 1)));
    }
    assert!(names.iter().all(|name| is_settled(&cluster, name)));
}

#[test]
fn a_start_ends_standby_replicas_beside_a_busy_one() {
    let (mut cluster, web) = cluster_with(3, |bounds| (bounds.max, bounds.standby.replicas) = (3, 3));
    let before = cluster.running(web);
    set_state(&mut cluster, before[0], Awake);
    cluster.set_in_flight(1, |one| one.report.id == before[0]);
    cluster.run(Millis(100));
    cluster.request(apply(app("large", 1).with_resources(resources(500, 250))));
    cluster.run(Millis(1_000));
    assert_eq!((counts(&cluster, cluster.app("large")), counts(&cluster, web)), ((1, 0), (1, 0)));
}

#[test]
fn an_evicted_replica_that_its_app_still_requires_is_stopped_and_not_kept_in_standby() {
    let (mut cluster, web) = cluster_with(3, |_| {});
    cluster.hold(NODE, web, 5, 5);
    cluster.run(Millis(5_000));
    assert_eq!(counts(&cluster, web), (3, 0));
    cluster.events.clear();
    cluster.request(apply(spec("other", |bounds| bounds.standby.replicas = 0)));
    let other = cluster.app("other");
    assert!(crate::room::is_served(&mut cluster, other));
    assert!(cluster.events.iter().all(|event| event.reason.code != "standby"));
}

#[test]
fn the_agent_measures_a_replica_that_has_started_cold_once_it_uses_more_than_it_reserves() {
    let (mut cluster, web) = cluster_with(20, |bounds| (bounds.min, bounds.max, bounds.standby.replicas) = (2, 2, 1));
    let ids = cluster.running(web);
    let agent = cluster.agents.get_mut(&NODE).expect("it joined");
    agent.replicas.get_mut(&ids[0]).expect("it runs").report.used = resources(0, 200);
    cluster.run(Millis(3_000));
    assert_eq!(replicas(&cluster, web).map(FakeReplica::standby_state).collect::<Vec<_>>(), [Some(Awake), None]);
    assert_eq!((counts(&cluster, web), cluster.running(web)), ((2, 0), ids));
}

#[test]
fn a_replica_with_a_volume_is_not_ended_for_its_own_wake() {
    let (mut cluster, _) = cluster_with(20, |bounds| bounds.standby.replicas = 0);
    let with_standby = spec("db", |bounds| (bounds.max, bounds.standby.replicas) = (1, 1));
    apply_with_new_volume(&mut cluster, with_standby.with_mounts_of(&db("busybox")));
    cluster.run(Millis(20_000));
    let (db, idle) = (cluster.app("db"), add_idle_app(&mut cluster, "idle"));
    let id = delay_wake(&mut cluster, db, NoRoom);
    cluster.run(Millis(3_000));
    assert_eq!((cluster.running(db), cluster.running(idle)), (vec![id], vec![]));
}

#[test]
fn requests_are_held_longer_while_room_is_freed_for_their_wake() {
    for (state, seconds) in [(WaitingForStops, 60), (WaitingForRoom, 60), (NoRoom, 10)] {
        let (mut cluster, _) = cluster_with(20, |bounds| bounds.standby.replicas = 0);
        let mut shop = spec("shop", |bounds| (bounds.max, bounds.standby.replicas) = (1, 1));
        (shop.traffic.hold.time, shop.traffic.hold.covers_start) = (Millis(10_000), true);
        cluster.request(apply(shop));
        cluster.run(Millis(20_000));
        let shop = cluster.app("shop");
        let id = delay_wake(&mut cluster, shop, state);
        cluster.forward(NODE, shop, 0, Default::default());
        cluster.run(Millis(6_000));
        assert_eq!(cluster.agents[&NODE].routes[&shop].0.terms.hold.time, Millis(seconds * 1_000), "{state:?}");
        assert_eq!(cluster.running(shop), [id], "{state:?}");
    }
}

#[test]
fn requests_are_held_longer_while_a_swapped_out_writer_stops_for_a_release() {
    let (mut cluster, _) = cluster_with(20, |bounds| bounds.standby.replicas = 0);
    let mut old = spec("db", |bounds| (bounds.max, bounds.standby.replicas) = (1, 1));
    old = old.with_mounts_of(&db("busybox"));
    (old.traffic.hold.time, old.traffic.hold.covers_start) = (Millis(10_000), true);
    apply_with_new_volume(&mut cluster, old.clone());
    cluster.run(Millis(20_000));
    let db = cluster.app("db");
    cluster.agents.get_mut(&NODE).expect("it joined").stop_takes = Millis(20_000);
    cluster.request(apply(old.with_image("new")));
    cluster.run(Millis(1_000));
    cluster.hold(NODE, db, 1, 1);
    cluster.run(Millis(2_000));
    assert_eq!(cluster.agents[&NODE].routes[&db].0.terms.hold.time, Millis(60_000));
}

#[test]
fn requests_are_held_longer_while_a_stop_frees_the_only_place_of_max_per_node() {
    let (mut cluster, _) = cluster_with(20, |bounds| bounds.standby.replicas = 0);
    let mut old = AppSpec { max_per_node: Some(1), ..spec("shop", |_| {}) };
    (old.traffic.hold.time, old.traffic.hold.covers_start) = (Millis(10_000), true);
    cluster.request(apply(old.clone()));
    cluster.run(Millis(20_000));
    let shop = cluster.app("shop");
    cluster.agents.get_mut(&NODE).expect("it joined").stop_takes = Millis(20_000);
    cluster.request(apply(old.with_image("new")));
    cluster.run(Millis(1_000));
    cluster.hold(NODE, shop, 1, 1);
    cluster.run(Millis(2_000));
    assert_eq!(cluster.agents[&NODE].routes[&shop].0.terms.hold.time, Millis(60_000));
}

#[test]
fn the_leader_ends_no_further_replica_for_a_wake_that_waits_for_stops() {
    let (mut cluster, web) = cluster_with(2, |bounds| (bounds.max, bounds.standby.replicas) = (1, 1));
    let idle = add_idle_app(&mut cluster, "idle");
    let id = delay_wake(&mut cluster, web, WaitingForStops);
    cluster.run(Millis(5_000));
    assert_eq!((cluster.running(web), counts(&cluster, idle)), (vec![id], (1, 0)));
}

#[test]
fn explain_suggests_standby_after_a_request_has_waited_for_a_slow_start() {
    for (start, is_suggested) in [(100, false), (2_000, true)] {
        let (mut cluster, web) = cluster_with(20, |bounds| bounds.standby.replicas = 0);
        assert!(!explanation(&cluster, web).contains("standby"));
        let agent = cluster.agents.get_mut(&NODE).expect("it joined");
        (agent.start_takes, agent.never_ready) = (Millis(0), true);
        cluster.hold(NODE, web, 1, 1);
        cluster.run(Millis(start));
        for replica in cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut()) {
            (replica.report.ready, replica.reported) = (true, false);
        }
        cluster.run(Millis(100));
        cluster.hold(NODE, web, 0, 0);
        cluster.run(Millis(1_000));
        let text = explanation(&cluster, web);
        assert_eq!(text.contains("Would standby replicas help?"), is_suggested, "{text}");
    }
}

#[test]
fn the_repair_of_a_spread_leaves_a_serving_replica_in_each_zone() {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(64_000, 8_192), Default::default());
    let spread = spread("node", 1, WhenFull::Relax);
    cluster.request(apply(AppSpec { spread, ..spec("web", |bounds| bounds.min = 2) }));
    cluster.run(Millis(20_000));
    let second = cluster.join("n2", resources(64_000, 8_192), Default::default());
    cluster.run(Millis(60_000));
    assert_eq!(counts(&cluster, cluster.app("web")), (2, 2));
    assert_eq!(cluster.agents[&second].replicas.values().filter(|one| one.is_running()).count(), 1);
}

#[test]
fn a_new_volume_is_accepted_on_a_node_that_is_full_of_starts_for_standby() {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(500, 8_192), Default::default());
    cluster.agents.entry(NODE).or_default().start_takes = Millis(20_000);
    cluster.request(apply(spec("web", |_| {})));
    cluster.run(Millis(5_000));
    assert_eq!(cluster.running(cluster.app("web")).len(), 1);
    apply_with_new_volume(&mut cluster, db("busybox"));
    cluster.run(Millis(5_000));
    assert_eq!(cluster.running(cluster.app("db")).len(), 1);
}
