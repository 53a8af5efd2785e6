//! The leader fills an app's standby, wakes before it starts, and follows the wakes that agents decide.

use bellows_core::Config;
use bellows_core::ids::{AppId, NodeId, ReplicaId};
use bellows_types::app::{AppSpec, Autoscaling, Scale, ScalingPolicy, StandbyMode};
use bellows_types::report::StandbyState::{self, Awake, NoRoom, SwappedOut};
use bellows_types::units::{Bytes, Millis};

use crate::support::TestCluster;
use crate::support::agent::{FakeReplica, SWAPPED_OUT};
use crate::support::app::{app, apply, digest, elastic, resources, route};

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
    cluster.elect_leader();
    cluster.run(Millis(60_000));
    assert_eq!((counts(&cluster, web), cluster.running(web)), ((1, 2), before));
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

    cluster.request(apply(AppSpec { image: "new".to_owned(), ..spec("web", |_| {}) }));
    cluster.run(Millis(60_000));
    assert_eq!(counts(&cluster, web), (0, 2));
    assert!(replicas(&cluster, web).all(|one| one.report.digest == digest("new")));
}

#[test]
fn a_release_that_crashes_leaves_a_standby_of_the_working_revision() {
    let (mut cluster, web) = cluster_with(20, |_| {});
    cluster.agents.get_mut(&NODE).expect("it joined").crashes = Some((digest("new"), Millis(300)));
    cluster.request(apply(AppSpec { image: "new".to_owned(), ..spec("web", |_| {}) }));
    cluster.run(Millis(120_000));
    let kept = replicas(&cluster, web).filter(|one| one.standby_state() == Some(SwappedOut));
    assert_eq!(kept.map(|one| one.report.digest).collect::<Vec<_>>(), [digest("busybox"); 2]);
}

#[test]
fn the_standby_reserves_what_it_uses_and_yields_to_replicas_that_serve() {
    let (mut cluster, web) = cluster_with(2, |bounds| bounds.standby.replicas = 4);
    let row = cluster.core.view().app(web).expect("it exists").standby;
    assert_eq!((row.ready, row.reserved, row.saved), (4, Bytes(4 * SWAPPED_OUT.memory.0), Bytes((4 * 112) << 20)));

    cluster.request(apply(app("fixed", 2)));
    cluster.run(Millis(60_000));
    assert_eq!((counts(&cluster, cluster.app("fixed")), counts(&cluster, web)), ((2, 0), (0, 0)));
    assert!(explanation(&cluster, web).contains("4 missing: no node that the app may use has room"));
}

#[test]
fn a_request_without_room_to_wake_gets_a_replica_on_another_node() {
    let (mut cluster, web) = cluster_with(1, |bounds| bounds.standby.replicas = 1);
    let other = cluster.join("n2", resources(64_000, 8_192), Default::default());
    let id = cluster.running(web)[0];
    set_state(&mut cluster, id, NoRoom);
    cluster.run(Millis(50));
    cluster.hold(NODE, web, 1, 1);
    cluster.run(Millis(1_000));
    assert!(cluster.agents[&other].replicas.values().any(|one| one.report.ready && one.report.standby.is_none()));
}

#[test]
fn an_idle_replica_yields_to_a_wake_that_found_no_room() {
    let (mut cluster, web) = cluster_with(3, |bounds| bounds.standby.replicas = 1);
    cluster.request(apply(app("fixed", 1)));
    cluster.request(apply(spec("idle", |bounds| (bounds.standby.replicas, bounds.idle_grace) = (0, Millis(600_000)))));
    let idle = cluster.app("idle");
    cluster.hold(NODE, idle, 1, 1);
    cluster.run(Millis(500));
    cluster.hold(NODE, idle, 0, 0);
    cluster.run(Millis(10_000));
    assert_eq!(counts(&cluster, idle), (1, 0));

    let id = cluster.running(web)[0];
    set_state(&mut cluster, id, NoRoom);
    cluster.run(Millis(50));
    cluster.hold(NODE, web, 1, 1);
    cluster.run(Millis(3_000));
    assert_eq!(cluster.running(idle), []);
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
fn a_lower_feature_level_refuses_standby() {
    let mut cluster = TestCluster::new(Config { feature_level: 5, ..Config::default() });
    cluster.request(apply(spec("web", |_| {})));
    assert!(cluster.notes.iter().any(|note| note.contains("it needs feature level 6")), "{:?}", cluster.notes);
    assert!(cluster.core.model().apps.is_empty());
}

#[test]
fn standby_is_added_to_an_app_only_after_the_upgrade_of_its_agents() {
    let (mut cluster, web) = cluster_with(8, |bounds| bounds.standby.replicas = 0);
    cluster.agents.get_mut(&NODE).expect("it has joined").facts.capabilities.remove("standby");
    cluster.connect(NODE);
    cluster.run(Millis(1_000));
    cluster.request(apply(spec("web", |_| {})));
    assert!(cluster.notes.iter().any(|note| note.contains("node n1 is too old")), "{:?}", cluster.notes);
    assert!(cluster.core.model().apps[&web].current.spec.standby().is_none());

    cluster.agents.get_mut(&NODE).expect("it has joined").facts.capabilities = bellows_types::capability::all();
    cluster.connect(NODE);
    cluster.run(Millis(1_000));
    cluster.request(apply(spec("web", |_| {})));
    cluster.run(Millis(20_000));
    assert_eq!(counts(&cluster, web), (0, 2));
}
