//! The few replicas of each app that all nodes know.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_core::state::routes::PublishedFallback;
use bellows_types::app::FallbackReplica;
use bellows_types::units::Millis;

use crate::support::TestCluster;
use crate::support::app::{app, apply, resources, route, scale};

const FIRST: NodeId = NodeId(1);

fn cluster(nodes: u32, replicas: u32) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    for node in 1..=nodes {
        cluster.join(&format!("n{node}"), resources(64_000, 64_000), BTreeMap::new());
    }
    // Nodes are ranked by their first measurements.
    cluster.run(Millis(1_500));
    let mut spec = app("web", replicas);
    spec.traffic.routes.push(route("web.example"));
    spec.traffic.limit = Some(7);
    cluster.request(apply(spec));
    cluster.run(Millis(2_000));
    cluster
}

fn fallback(cluster: &TestCluster, node: NodeId) -> Option<PublishedFallback> {
    cluster.agents[&node].published[&cluster.app("web")].fallback.clone()
}

fn replicas(cluster: &TestCluster, node: NodeId) -> Vec<FallbackReplica> {
    fallback(cluster, node).expect("the leader knows all replicas").replicas
}

fn nodes_of(replicas: &[FallbackReplica]) -> BTreeSet<NodeId> {
    replicas.iter().map(|replica| replica.node).collect()
}

#[test]
fn all_nodes_know_three_replicas_on_as_many_nodes_as_possible() {
    for (nodes, count, expected) in [(5, 0, (0, 0)), (5, 1, (1, 1)), (5, 20, (3, 3)), (2, 20, (3, 2))] {
        let cluster = cluster(nodes, count);
        let known = replicas(&cluster, FIRST);
        let placed = Vec::from_iter(cluster.agents.values().map(|agent| agent.replicas.len()));
        assert_eq!((known.len(), nodes_of(&known).len()), expected, "replicas on each node: {placed:?}");
        assert!(known.iter().all(|replica| replica.owner == format!("n{}:7071", replica.node.0)), "{known:?}");
        assert!(cluster.agents.keys().all(|node| replicas(&cluster, *node) == known));
        assert_eq!(fallback(&cluster, FIRST).and_then(|fallback| fallback.limit), Some(7));
    }
}

#[test]
fn growth_sends_nothing_and_a_gradual_stop_at_most_one_message_a_second() {
    let mut cluster = cluster(5, 5);
    let messages = |cluster: &TestCluster| cluster.agents[&FIRST].published_messages;
    let before = messages(&cluster);
    cluster.request(scale("web", 100));
    cluster.run(Millis(3_000));
    assert_eq!((cluster.running(cluster.app("web")).len(), messages(&cluster)), (100, before));
    for count in (0..100).rev() {
        cluster.request(scale("web", count));
        cluster.run(Millis(20));
    }
    cluster.run(Millis(1_200));
    assert_eq!(replicas(&cluster, FIRST), []);
    assert!(messages(&cluster) <= before + 4, "{} messages", messages(&cluster) - before);
}

#[test]
fn only_the_replica_of_a_lost_node_is_replaced() {
    let mut cluster = cluster(5, 20);
    let before = replicas(&cluster, FIRST);
    let lost = before.iter().map(|replica| replica.node).find(|node| *node != FIRST).expect("three nodes");
    cluster.agents.get_mut(&lost).expect("it joined").silent = true;
    cluster.run(Millis(7_000));
    let after = replicas(&cluster, FIRST);
    assert_eq!(after.iter().filter(|replica| before.contains(replica)).count(), 2, "{before:?} {after:?}");
    assert!(nodes_of(&after).len() == 3 && !nodes_of(&after).contains(&lost), "{after:?}");
}

#[test]
fn a_new_address_of_a_node_is_sent() {
    let mut cluster = cluster(1, 1);
    let subscriber = cluster.join("n2", resources(1, 1), BTreeMap::new());
    cluster.forward(subscriber, cluster.app("web"), 1, Default::default());
    cluster.disconnect(FIRST);
    cluster.agents.get_mut(&FIRST).expect("it joined").facts.ingress = "moved:7071".to_owned();
    cluster.connect(FIRST);
    cluster.run(Millis(1_200));
    assert_eq!(replicas(&cluster, FIRST)[0].owner, "moved:7071");
    let (_, subscribed) = &cluster.agents[&subscriber].routes[&cluster.app("web")];
    assert_eq!(Vec::from_iter(subscribed.values().map(|replica| &replica.owner)), ["moved:7071"]);
}

#[test]
fn a_new_leader_sends_none_until_it_knows_all_replicas() {
    let mut cluster = cluster(3, 3);
    cluster.agents.get_mut(&NodeId(3)).expect("it joined").silent = true;
    cluster.elect_leader();
    cluster.run(Millis(2_000));
    assert_eq!(fallback(&cluster, FIRST), None);
    cluster.wake(NodeId(3));
    cluster.run(Millis(1_500));
    assert_eq!(replicas(&cluster, FIRST).len(), 3);
}

#[test]
fn a_replica_of_a_lost_node_stays_in_the_routes_until_it_is_given_up() {
    let give_ups: [fn(&mut TestCluster); 2] = [
        |cluster| {
            cluster.join("n3", resources(64_000, 64_000), BTreeMap::new());
        },
        |cluster| drop(cluster.request(scale("web", 0))),
    ];
    for give_up in give_ups {
        let mut cluster = cluster(1, 2);
        let small = cluster.join("n2", resources(1, 1), BTreeMap::new());
        let subscribed = |cluster: &TestCluster| {
            let (_, replicas) = &cluster.agents[&small].routes[&cluster.app("web")];
            BTreeSet::from_iter(replicas.values().map(|replica| replica.node))
        };
        cluster.forward(small, cluster.app("web"), 1, Default::default());
        cluster.agents.get_mut(&FIRST).expect("it joined").silent = true;
        cluster.run(Millis(20_000));
        assert_eq!([nodes_of(&replicas(&cluster, small)), subscribed(&cluster)], [[FIRST].into(), [FIRST].into()]);
        assert_eq!(replicas(&cluster, small).len(), 2);

        give_up(&mut cluster);
        for count in [None, Some(0), Some(1)] {
            count.into_iter().for_each(|count| drop(cluster.request(scale("web", count))));
            cluster.run(Millis(3_000));
            assert!(!nodes_of(&replicas(&cluster, small)).contains(&FIRST) && !subscribed(&cluster).contains(&FIRST));
        }
    }
}

#[test]
fn replicas_that_were_lost_one_after_the_other_are_all_tried() {
    let mut cluster = cluster(2, 0);
    let small = cluster.join("n3", resources(1, 1), BTreeMap::new());
    let mut spec = app("web", 2);
    (spec.template.main.resources, spec.traffic.routes) = (resources(40_000, 128), vec![route("web.example")]);
    cluster.request(apply(spec));
    cluster.run(Millis(5_000));
    for (lost, routed) in [(FIRST, vec![NodeId(2)]), (NodeId(2), vec![FIRST, NodeId(2)])] {
        cluster.agents.get_mut(&lost).expect("it joined").silent = true;
        cluster.run(Millis(10_000));
        assert_eq!(Vec::from_iter(nodes_of(&replicas(&cluster, small))), routed);
    }
}
