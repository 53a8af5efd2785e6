//! Heartbeats that carry only changes tell the leader as much as complete ones.

use std::collections::BTreeMap;

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_types::{Bytes, Millis};

use crate::support::TestCluster;
use crate::support::app::{app, apply, resources, scale};

const NODE: NodeId = NodeId(1);

fn with_three_replicas(is_without_summaries: bool) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    assert_eq!(cluster.join("one", resources(4_000, 4_096), BTreeMap::new()), NODE);
    cluster.agents.entry(NODE).or_default().is_without_summaries = is_without_summaries;
    cluster.accept(apply(app("web", 3)));
    cluster.run(Millis(5_000));
    cluster
}

/// Returns each replica's readiness and memory, as the leader knows them.
fn known(cluster: &TestCluster) -> Vec<(bool, Bytes)> {
    let view = cluster.core.view().cluster().expect("it leads");
    view.replicas_of(cluster.app("web")).map(|(_, one)| (one.observed.ready, one.observed.used.memory)).collect()
}

#[test]
fn agents_with_and_without_summaries_report_the_same_and_are_never_asked_for_more() {
    for is_without_summaries in [false, true] {
        let mut cluster = with_three_replicas(is_without_summaries);
        cluster.accept(scale("web", 2));
        cluster.run(Millis(10_000));
        let agent = cluster.agents.entry(NODE).or_default();
        for (replica, size) in agent.replicas.values_mut().zip([10, 20]) {
            replica.report.used.memory = Bytes(size << 20);
            replica.report.ready = size == 10;
        }
        cluster.run(Millis(1_200));
        assert_eq!(known(&cluster), [(true, Bytes(10 << 20)), (false, Bytes(20 << 20))]);
        assert_eq!(cluster.agents[&NODE].inventory_requests, 0);
    }
}

#[test]
fn a_change_in_a_lost_heartbeat_arrives_with_the_inventory() {
    let mut cluster = with_three_replicas(false);
    let (now, agent) = (cluster.now, cluster.agents.entry(NODE).or_default());
    agent.replicas.values_mut().next().expect("a replica").report.ready = false;
    assert_eq!(agent.heartbeat(now).replicas.len(), 1, "this heartbeat is lost");

    cluster.run(Millis(2_400));
    let ready: Vec<bool> = known(&cluster).into_iter().map(|(is_ready, _)| is_ready).collect();
    assert_eq!(ready, [false, true, true]);
    cluster.run(Millis(5_000));
    assert_eq!(cluster.agents[&NODE].inventory_requests, 1);
}
