//! The notices that the leader sends to each node: its drain state, and the links that it checks.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_core::input::Request;
use bellows_core::model::command::NodeState;
use bellows_types::Millis;

use crate::support::TestCluster;
use crate::support::app::resources;

fn join(cluster: &mut TestCluster, numbers: std::ops::RangeInclusive<u32>) -> Vec<NodeId> {
    let nodes =
        numbers.map(|number| cluster.join(&format!("n{number}"), resources(1_000, 1_024), BTreeMap::new())).collect();
    cluster.run(Millis(2_000));
    nodes
}

fn peers(cluster: &TestCluster, node: NodeId) -> BTreeSet<NodeId> {
    cluster.notices[&node].last().expect("it has one").peers.iter().map(|peer| peer.node).collect()
}

#[test]
fn few_nodes_all_check_each_other_and_a_new_node_concerns_few_of_many() {
    let mut cluster = TestCluster::new(Config::default());
    let mut nodes = join(&mut cluster, 1..=3);
    assert_eq!(peers(&cluster, nodes[1]), BTreeSet::from([nodes[0], nodes[2]]));
    nodes.extend(join(&mut cluster, 4..=30));
    for node in &nodes {
        assert_eq!(nodes.iter().filter(|other| peers(&cluster, **other).contains(node)).count(), 8, "{node}");
    }
    cluster.notices.clear();
    join(&mut cluster, 31..=31);
    assert_eq!(cluster.notices.len(), 9, "the new node and those that check it");
}

#[test]
fn a_node_learns_of_its_drain_also_from_a_new_leader() {
    let mut cluster = TestCluster::new(Config::default());
    let node = join(&mut cluster, 1..=2)[0];
    let set_state = |cluster: &mut TestCluster, state| {
        cluster.request(Request::SetNodeState { node: "n1".to_owned(), state });
        cluster.run(Millis(2_000));
    };
    set_state(&mut cluster, NodeState::Cordoned);
    let deadline = cluster.now + Millis(600_000);
    set_state(&mut cluster, NodeState::Draining { deadline });
    cluster.elect_leader();
    cluster.run(Millis(5_000));
    set_state(&mut cluster, NodeState::Active);
    let mut told: Vec<bool> = cluster.notices[&node].iter().map(|notice| notice.draining).collect();
    assert!(told.iter().filter(|draining| **draining).count() >= 2, "{told:?}");
    told.dedup();
    assert_eq!(told, [false, true, false]);
}

#[test]
fn a_cluster_at_rest_is_not_searched_for_changed_notices() {
    let mut cluster = TestCluster::new(Config::default());
    join(&mut cluster, 1..=3);
    for _ in 0..500 {
        cluster.run(Millis(10));
        assert!(!cluster.core.state().expect("it leads").route_changes.nodes_changed, "at {:?}", cluster.now);
    }
}
