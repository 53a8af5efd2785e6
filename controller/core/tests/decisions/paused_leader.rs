//! A leader that was paused or is behind takes no node for lost, and a new one waits for agents that connect in turns.

use std::collections::BTreeMap;

use bellows_core::Config;
use bellows_core::effect::Effect;
use bellows_core::ids::NodeId;
use bellows_core::input::Input;
use bellows_core::invariants::check;
use bellows_core::state::node::Liveness;
use bellows_types::Millis;

use crate::support::TestCluster;
use crate::support::app::{app, apply, resources};

/// Returns a node that keeps running, and one that has just died.
fn alive_and_dead() -> (TestCluster, [NodeId; 2]) {
    let mut cluster = TestCluster::new(Config::default());
    let nodes = ["alive", "dead"].map(|name| cluster.join(name, resources(1_000, 1_024), BTreeMap::new()));
    cluster.run(Millis(20_000));
    set_silent(&mut cluster, nodes[1], true);
    cluster.run(Millis(100));
    (cluster, nodes)
}

fn set_silent(cluster: &mut TestCluster, node: NodeId, is_silent: bool) {
    cluster.agents.entry(node).or_default().silent = is_silent;
}

fn liveness(cluster: &TestCluster, nodes: [NodeId; 2]) -> [Liveness; 2] {
    nodes.map(|node| cluster.core.view().node(node).expect("it has joined").liveness)
}

#[test]
fn its_own_pause_loses_no_node_and_repeated_pauses_hide_no_loss() {
    let (mut cluster, nodes) = alive_and_dead();
    // The leader listens for 4 s between its pauses, and a node has 10 s.
    for of_dead in [Liveness::Up, Liveness::Up, Liveness::Lost] {
        cluster.now = cluster.now + Millis(25_000);
        cluster.step(Input::Tick);
        assert_eq!(liveness(&cluster, nodes), [Liveness::Up; 2]);
        cluster.run(Millis(4_000));
        assert_eq!(liveness(&cluster, nodes), [Liveness::Up, of_dead]);
    }
}

#[test]
fn a_leader_that_is_behind_declares_no_node_lost_until_it_has_caught_up() {
    let (mut cluster, nodes) = alive_and_dead();
    set_silent(&mut cluster, nodes[0], true);
    let since = cluster.now;
    for _ in 0..600 {
        cluster.step(Input::Backlog { since });
        cluster.run(Millis(100));
    }
    assert_eq!(liveness(&cluster, nodes), [Liveness::Up; 2]);

    set_silent(&mut cluster, nodes[0], false);
    cluster.run(Millis(10_200));
    assert_eq!(liveness(&cluster, nodes), [Liveness::Up, Liveness::Lost]);
}

#[test]
fn the_reports_of_one_step_are_planned_together() {
    let mut cluster = TestCluster::new(Config::default());
    let nodes = ["one", "two"].map(|name| cluster.join(name, resources(4_000, 4_096), BTreeMap::new()));
    cluster.accept(apply(app("web", 2)));
    cluster.run(Millis(20_000));

    let now = cluster.now;
    let without_replicas = nodes.map(|node| {
        let agent = cluster.agents.entry(node).or_default();
        assert_eq!(std::mem::take(&mut agent.replicas).len(), 1);
        agent.request_inventory();
        Input::Report { node, session: agent.session.expect("it is connected"), report: agent.heartbeat(now) }
    });
    let effects = cluster.core.step_all(now, without_replicas);
    let orders = |effect: &Effect| if let Effect::Orders { orders, .. } = effect { orders.len() } else { 0 };
    assert_eq!(effects.iter().map(orders).sum::<usize>(), 2);
    assert_eq!(check(&cluster.core), []);
}

#[test]
fn a_short_backlog_does_not_delay_a_loss() {
    let (mut cluster, nodes) = alive_and_dead();
    for _ in 0..46 {
        cluster.step(Input::Backlog { since: bellows_types::Timestamp(cluster.now.0 - 900) });
        cluster.run(Millis(100));
    }
    assert_eq!(liveness(&cluster, nodes), [Liveness::Up, Liveness::Lost]);
}

#[test]
fn a_new_leader_of_many_nodes_waits_for_the_last_turn() {
    let mut cluster = TestCluster::new(Config::default());
    let nodes: Vec<_> =
        (0..500).map(|number| cluster.join(&format!("n{number}"), resources(1_000, 1_024), BTreeMap::new())).collect();
    set_silent(&mut cluster, nodes[1], true);
    cluster.elect_leader();
    cluster.run(Millis(10_800));
    assert_eq!(liveness(&cluster, [nodes[0], nodes[1]]), [Liveness::Up, Liveness::Unknown]);
    cluster.run(Millis(400));
    assert_eq!(liveness(&cluster, [nodes[0], nodes[1]]), [Liveness::Up, Liveness::Lost]);
}
