//! A revision gets no requests unless it passes its trial, however the trial ends.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::Config;
use bellows_core::ids::{NodeId, ReplicaId};
use bellows_core::input::Request;
use bellows_core::model::command::NodeState;
use bellows_core::view::settled::Settled;
use bellows_types::app::AppSpec;
use bellows_types::units::Millis;

use crate::restored::restore;
use crate::support::TestCluster;
use crate::support::app::{app, apply, digest, resources, scale};

const WANTED: u32 = 3;
/// The CPU of one replica.
const CPU: u64 = 500;

fn revision(image: &str) -> AppSpec {
    app("web", WANTED).with_image(image)
}

/// Its trial outlasts every test.
fn untried() -> AppSpec {
    AppSpec { min_ready: Some(Millis(600_000)), ..revision("untried") }
}

/// Returns a cluster in which the image `good` serves and the trial replica of `next` is ready. All ingresses have subscribed.
fn cluster_with_trial(nodes: u32, cpu: u64, next: AppSpec) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    let nodes: Vec<NodeId> =
        (1..=nodes).map(|node| cluster.join(&format!("n{node}"), resources(cpu, 8_192), BTreeMap::new())).collect();
    cluster.request(apply(revision("good")));
    nodes.into_iter().for_each(|node| cluster.hold(node, cluster.app("web"), 0, 1));
    cluster.run(Millis(8_000));
    cluster.request(apply(next));
    cluster.run(Millis(3_000));
    cluster
}

/// Returns the replicas of an image that the agents run, with their nodes.
fn running(cluster: &TestCluster, image: &str) -> Vec<(ReplicaId, NodeId)> {
    let all = cluster.agents.iter().flat_map(|(node, agent)| agent.replicas.values().map(move |one| (*node, one)));
    let of_image = all.filter(|(_, replica)| replica.is_running() && replica.report.digest == digest(image));
    of_image.map(|(node, replica)| (replica.report.id, node)).collect()
}

/// Returns the replicas that the leader has named to any ingress. A parked one counts: its owner goes by its own state.
fn routed(cluster: &TestCluster) -> BTreeSet<ReplicaId> {
    let tables = cluster.agents.values().flat_map(|agent| agent.routes.values());
    tables.flat_map(|(_, replicas)| replicas.keys().copied()).collect()
}

fn run_without_routing_untried(cluster: &mut TestCluster, length: Millis, what: &str) {
    for _ in 0..length.0 / 10 {
        let routed = routed(cluster);
        let leaked = running(cluster, "untried").into_iter().find(|(id, _)| routed.contains(id));
        assert_eq!(leaked, None, "{what}: ingresses know a replica of the untried revision");
        cluster.run(Millis(10));
    }
}

fn drain(cluster: &mut TestCluster, node: NodeId) {
    let state = NodeState::Draining { deadline: cluster.now + Millis(60_000) };
    cluster.request(Request::SetNodeState { node: format!("n{}", node.0), state });
}

/// What happens. The function gets the node of the trial replica.
type Event = (&'static str, fn(&mut TestCluster, NodeId));

const ENDS: [Event; 3] = [
    ("another revision is applied", |cluster, _| drop(cluster.request(apply(revision("other"))))),
    ("the earlier file is applied", |cluster, _| drop(cluster.request(apply(revision("good"))))),
    ("its node is drained", drain),
];

const CIRCUMSTANCES: [Event; 5] = [
    ("nothing else", |_, _| {}),
    ("more replicas are wanted", |cluster, _| drop(cluster.request(scale("web", 6)))),
    ("a new leader", |cluster, _| cluster.elect_leader()),
    ("its agent reconnects", TestCluster::disconnect),
    // The next revision passes its trial meanwhile.
    ("its node is silent for a while", |cluster, node| cluster.agents.get_mut(&node).expect("it joined").silent = true),
];

#[test]
fn the_replica_of_an_abandoned_trial_is_never_routed_and_stops() {
    for (end, end_trial) in ENDS {
        for (circumstance, disturb) in CIRCUMSTANCES {
            let what = format!("{end}, {circumstance}");
            let mut cluster = cluster_with_trial(5, 4_000, untried());
            let (trial, node) = running(&cluster, "untried")[0];
            disturb(&mut cluster, node);
            end_trial(&mut cluster, node);
            run_without_routing_untried(&mut cluster, Millis(25_000), &what);
            cluster.wake(node);
            run_without_routing_untried(&mut cluster, Millis(10_000), &what);
            assert!(!cluster.running(cluster.app("web")).contains(&trial), "{what}: it still runs");
            assert!(routed(&cluster).len() >= WANTED as usize, "{what}: {:?}", routed(&cluster));
        }
    }
}

#[test]
fn a_revision_that_is_rolled_back_while_ready_is_never_routed() {
    // Its replica needs 200 ms to start, so it is ready for less than `min_ready`.
    let next = AppSpec { min_ready: Some(Millis(5_000)), rollback_after: Some(Millis(5_001)), ..untried() };
    let mut cluster = cluster_with_trial(5, 4_000, next);
    assert_eq!(running(&cluster, "untried").len(), 1);
    run_without_routing_untried(&mut cluster, Millis(10_000), "a rollback");
    assert_eq!(running(&cluster, "untried"), []);
}

#[test]
fn a_trial_replica_is_not_routed_when_its_revision_is_no_longer_kept() {
    let mut cluster = cluster_with_trial(5, 4_000, untried());
    let (_, node) = running(&cluster, "untried")[0];
    cluster.agents.get_mut(&node).expect("it joined").silent = true;
    for number in 0..12 {
        cluster.request(apply(untried().with_image(format!("later-{number}"))));
    }
    cluster.wake(node);
    run_without_routing_untried(&mut cluster, Millis(10_000), "twelve more revisions");
    assert_eq!(running(&cluster, "untried"), []);
}

#[test]
fn a_trial_that_a_restored_backup_lacks_is_never_routed() {
    let mut cluster = cluster_with_trial(5, 4_000, revision("good"));
    let copy = (cluster.core.applied(), cluster.core.model().clone());
    cluster.request(apply(untried()));
    cluster.run(Millis(3_000));
    cluster.agents.values_mut().for_each(|agent| {
        agent.facts.specs = vec![(digest("untried"), untried())];
        agent.routes.clear();
    });
    restore(&mut cluster, &copy, Config { restored: true, ..Config::default() });
    let view = cluster.core.view();
    assert_eq!(view.app(cluster.app("web")).and_then(|row| row.release).expect("it has an orphan").code, "orphans");
    assert!(view.cluster().expect("it leads").orphans()[0].description.contains("started as a test replica"));

    cluster.request(apply(revision("other")));
    run_without_routing_untried(&mut cluster, Millis(10_000), "a restore");
    assert_eq!(running(&cluster, "untried"), []);
}

#[test]
fn a_trial_on_a_drained_node_starts_again_elsewhere() {
    let mut cluster = cluster_with_trial(5, 4_000, untried());
    let (_, drained) = running(&cluster, "untried")[0];
    drain(&mut cluster, drained);
    cluster.run(Millis(5_000));
    let trials = running(&cluster, "untried");
    assert!(matches!(trials[..], [(_, node)] if node != drained), "{trials:?}");
}

#[test]
fn a_second_release_on_a_full_cluster_costs_no_second_good_replica() {
    let mut cluster = cluster_with_trial(WANTED, CPU, untried());
    assert_eq!((running(&cluster, "good").len(), running(&cluster, "untried").len()), (2, 1));
    cluster.request(apply(revision("other")));
    for _ in 0..3_000 {
        run_without_routing_untried(&mut cluster, Millis(10), "a full cluster");
        assert!(routed(&cluster).len() >= 2, "only {:?} serve", routed(&cluster));
    }
    assert_eq!(cluster.core.view().settled(cluster.app("web"), cluster.generation("web")), Settled::Yes);
}

#[test]
fn a_replica_that_has_passed_its_trial_serves_until_it_is_replaced() {
    let mut cluster = cluster_with_trial(5, 4_000, revision("next"));
    let (passed, node) = running(&cluster, "next")[0];
    cluster.run(Millis(10_000));
    cluster.agents.values_mut().for_each(|agent| agent.start_takes = Millis(20_000));
    drain(&mut cluster, node);
    cluster.elect_leader();
    cluster.run(Millis(10_000));
    assert!(routed(&cluster).contains(&passed));
}
