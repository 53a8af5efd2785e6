//! The gate of an upgrade, and what earlier releases have left in the log.

use bellows_core::Config;
use bellows_core::ids::{LogIndex, NodeId};
use bellows_core::input::{Input, Request};
use bellows_core::model::access::AccessChange;
use bellows_core::model::command::{Change, Command};
use bellows_core::model::quota::QuotaLimits;
use bellows_types::feature_level::{LATEST, PREVIOUS};
use bellows_types::{AppSpec, Millis};

use crate::support::TestCluster;
use crate::support::app::{app, apply, resources, scale};

const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];

/// Returns two nodes of the previous release, with two replicas of `web` on each.
fn before_the_upgrade() -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    for name in ["n1", "n2"] {
        let node = cluster.join(name, resources(8_000, 8_192), Default::default());
        restart_agent(&mut cluster, node, PREVIOUS);
    }
    cluster.accept(apply(app("web", 4)));
    cluster.run(Millis(10_000));
    assert_eq!(per_node(&cluster), [2, 2]);
    cluster
}

fn restart_agent(cluster: &mut TestCluster, node: NodeId, level: u32) {
    cluster.disconnect(node);
    cluster.agents.entry(node).or_default().facts.feature_level = level;
    cluster.wake(node);
    cluster.run(Millis(1_000));
}

/// Returns the cluster's level after the controllers have offered this one.
fn offer(cluster: &mut TestCluster, offered: u32) -> u32 {
    cluster.accept(Request::RaiseFeatureLevel { offered });
    cluster.core.model().group.level_in_use()
}

fn per_node(cluster: &TestCluster) -> [usize; 2] {
    NODES.map(|node| cluster.agents[&node].replicas.values().filter(|replica| replica.is_running()).count())
}

#[test]
fn the_level_rises_when_all_controllers_and_connected_agents_offer_it() {
    let mut cluster = before_the_upgrade();
    let (replicas, entries) = (cluster.running(cluster.app("web")), cluster.log.len());
    for node in NODES {
        assert_eq!(offer(&mut cluster, LATEST), PREVIOUS);
        restart_agent(&mut cluster, node, LATEST);
    }
    assert_eq!(offer(&mut cluster, PREVIOUS), PREVIOUS, "a controller holds it");
    assert_eq!(cluster.log.len(), entries, "the previous release must read the whole log");

    assert_eq!(offer(&mut cluster, LATEST), LATEST);
    assert_eq!(offer(&mut cluster, PREVIOUS), LATEST, "it never falls");
    cluster.run(Millis(10_000));
    assert_eq!(cluster.running(cluster.app("web")), replicas);
}

#[test]
fn a_new_leader_waits_for_the_agents() {
    let mut cluster = before_the_upgrade();
    cluster.elect_leader();
    assert_eq!(offer(&mut cluster, LATEST), PREVIOUS);
}

#[test]
fn a_group_that_was_read_before_the_level_rose_does_not_lower_it() {
    let mut cluster = TestCluster::new(Config::default());
    let group = Box::new(cluster.core.model().group.clone());
    offer(&mut cluster, LATEST);
    cluster.accept(Request::SetGroup { group, description: String::new() });
    assert_eq!(cluster.core.model().group.feature_level, LATEST);
}

#[test]
fn a_node_that_was_down_while_the_level_rose_counts_as_cordoned_until_its_upgrade() {
    let mut cluster = before_the_upgrade();
    let [upgraded, down] = NODES;
    restart_agent(&mut cluster, upgraded, LATEST);
    cluster.disconnect(down);
    assert_eq!(offer(&mut cluster, LATEST), LATEST);

    restart_agent(&mut cluster, down, PREVIOUS);
    cluster.accept(scale("web", 8));
    cluster.run(Millis(30_000));
    assert_eq!(per_node(&cluster), [6, 2]);
    assert_eq!(Vec::from_iter(cluster.core.view().nodes().iter().map(|row| row.is_outdated)), [false, true]);

    restart_agent(&mut cluster, down, LATEST);
    cluster.accept(scale("web", 12));
    cluster.run(Millis(5_000));
    let [first, second] = per_node(&cluster);
    assert!(first + second == 12 && second > 2, "{first} and {second}");
}

#[test]
fn the_apps_under_a_quota_of_version_0_3_keep_their_priority() {
    let mut cluster = before_the_upgrade();
    cluster.accept(apply(AppSpec { priority: 7, ..app("web", 4) }));
    let set = QuotaLimits { replicas: Some(9), ..QuotaLimits::default() };
    let change = AccessChange::SetQuota { tenant: "default".to_owned(), set, remove: QuotaLimits::default() };
    let command =
        Command { at: cluster.now, by: "ann".to_owned(), key: String::new(), change: Change::Access(Box::new(change)) };
    cluster.log.push(command.clone());
    cluster.step(Input::Committed { index: LogIndex(cluster.log.len() as u64), token: None, command });

    offer(&mut cluster, PREVIOUS);
    let explicit = QuotaLimits { priority: Some(7), counts_use: true, ..set };
    assert_eq!(cluster.core.model().access.quotas["default"], explicit);
    let entries = cluster.log.len();
    offer(&mut cluster, PREVIOUS);
    assert_eq!(cluster.log.len(), entries, "it is migrated once");
}
