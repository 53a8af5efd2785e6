//! Rebalancing evens out the cluster with few moves, and one budget limits it, drains and releases.

use bellows_core::Config;
use bellows_core::ids::{AppId, NodeId, ReplicaId};
use bellows_core::input::Request;
use bellows_core::model::command::NodeState;
use bellows_types::Millis;
use bellows_types::app::{AppSpec, DisruptionBudget, WhenFull};

use crate::support::TestCluster;
use crate::support::app::{app, apply, resources, spread};

fn join(cluster: &mut TestCluster, name: &str) -> NodeId {
    cluster.join(name, resources(8_000, 8_192), Default::default())
}

fn two_nodes_with(spec: AppSpec, config: Config) -> (TestCluster, AppId) {
    let mut cluster = TestCluster::new(config);
    join(&mut cluster, "n1");
    join(&mut cluster, "n2");
    cluster.run(Millis(1_000));
    cluster.request(apply(spec));
    cluster.run(Millis(8_000));
    let app = cluster.app("web");
    (cluster, app)
}

fn per_node(cluster: &TestCluster) -> Vec<usize> {
    cluster
        .agents
        .values()
        .map(|agent| agent.replicas.values().filter(|replica| replica.is_running()).count())
        .collect()
}

fn moves(cluster: &TestCluster) -> usize {
    cluster
        .events
        .iter()
        .filter(|event| event.reason.code == "rebalance" && event.reason.text.starts_with("it moves"))
        .count()
}

/// Returns the fewest replicas that took requests, and the most that ran.
fn watch(cluster: &mut TestCluster, app: AppId, seconds: u64) -> (u32, usize) {
    let (mut fewest, mut most) = (u32::MAX, 0);
    for _ in 0..seconds * 20 {
        cluster.run(Millis(50));
        fewest = fewest.min(cluster.core.view().app(app).map_or(0, |row| row.ready));
        most = most.max(cluster.running(app).len());
    }
    (fewest, most)
}

/// Returns a cluster whose four replicas got requests just after one of them began to move, and these replicas.
fn busy_during_move() -> (TestCluster, AppId, Vec<ReplicaId>) {
    let (mut cluster, web) = two_nodes_with(app("web", 4), Config::default());
    let before = cluster.running(web);
    join(&mut cluster, "n3");
    while moves(&cluster) == 0 {
        cluster.run(Millis(10));
    }
    cluster.set_in_flight(1, |replica| before.contains(&replica.report.id));
    (cluster, web, before)
}

#[test]
fn a_new_node_is_filled_with_the_fewest_moves_and_replacements_come_first() {
    let (mut cluster, web) = two_nodes_with(app("web", 12), Config::default());
    join(&mut cluster, "n3");
    assert_eq!(watch(&mut cluster, web, 30), (12, 15));
    assert_eq!((per_node(&cluster), moves(&cluster)), (vec![4, 4, 4], 4));
    cluster.elect_leader();
    cluster.run(Millis(60_000));
    assert_eq!(moves(&cluster), 4);
    cluster.assert_replay();
}

#[test]
fn moves_are_only_shown_while_rebalancing_is_off() {
    let (mut cluster, _) = two_nodes_with(app("web", 12), Config::default());
    cluster.request(Request::SetRebalancing(false));
    join(&mut cluster, "n3");
    cluster.run(Millis(30_000));
    let planned = cluster.core.view().moves();
    assert!(planned.iter().all(|one| one.to == "n3" && !one.is_started), "{planned:?}");
    assert_eq!((per_node(&cluster), planned.len()), (vec![6, 6, 0], 4));
    cluster.request(Request::SetRebalancing(true));
    cluster.run(Millis(30_000));
    assert_eq!(per_node(&cluster), [4, 4, 4]);
}

#[test]
fn a_replica_that_gets_busy_during_its_move_is_never_cut_off() {
    let (mut cluster, web, _) = busy_during_move();
    cluster.run(Millis(60_000));
    assert_eq!(per_node(&cluster), [2, 2, 1]);
    cluster.set_in_flight(0, |_| true);
    cluster.run(Millis(3_000));
    assert_eq!((cluster.running(web).len(), moves(&cluster)), (4, 1));
}

#[test]
fn a_move_is_given_up_when_its_replica_stays_busy() {
    let (mut cluster, web, before) = busy_during_move();
    cluster.run(Millis(5_000));
    cluster.set_in_flight(2, |replica| !replica.report.parked);
    cluster.run(Millis(145_000));
    assert_eq!((cluster.running(web), moves(&cluster)), (before, 1));
    assert_eq!(cluster.core.view().app(web).map(|row| row.ready), Some(4));
}

#[test]
fn working_replicas_stay_where_they_are() {
    let (mut cluster, _) = two_nodes_with(app("web", 12).with_ports(Vec::new()), Config::default());
    cluster.set_in_flight(1, |_| true);
    join(&mut cluster, "n3");
    cluster.run(Millis(40_000));
    assert_eq!(per_node(&cluster), [6, 6, 0]);
}

#[test]
fn the_only_replica_of_a_tcp_server_stays() {
    let (mut cluster, _) = two_nodes_with(app("web", 0), Config::default());
    for number in 0..6 {
        let mut spec = app(&format!("cache-{number}"), 1);
        spec.template.network.ports[0].protocol = bellows_types::app::Protocol::Tcp;
        cluster.request(apply(spec));
    }
    join(&mut cluster, "n3");
    cluster.run(Millis(30_000));
    assert_eq!(per_node(&cluster), [3, 3, 0]);
}

#[test]
fn a_move_is_given_up_when_its_replacement_fails() {
    let (mut cluster, web) = two_nodes_with(app("web", 4), Config::default());
    let before = cluster.running(web);
    let broken = join(&mut cluster, "n3");
    cluster.agents.entry(broken).or_default().rejects = Some(bellows_types::RejectionCause::NoRoom);
    assert_eq!(watch(&mut cluster, web, 60).0, 4);
    assert_eq!((cluster.running(web), moves(&cluster)), (before, 1));
}

#[test]
fn a_drain_during_a_move_does_not_delay_the_next_one() {
    for drained in ["n1", "n2", "n3"] {
        let spec = AppSpec { spread: spread("node", 1, WhenFull::Relax), ..app("web", 6) };
        let (mut cluster, _) = two_nodes_with(spec, Config::default());
        let new = join(&mut cluster, "n3");
        cluster.agents.entry(new).or_default().start_takes = Millis(2_000);
        while moves(&cluster) == 0 {
            cluster.run(Millis(10));
        }
        for state in [NodeState::Draining { deadline: cluster.now + Millis(60_000) }, NodeState::Active] {
            cluster.request(Request::SetNodeState { node: drained.to_owned(), state });
            cluster.run(Millis(30_000));
        }
        assert_eq!(per_node(&cluster), [2, 2, 2], "{drained}");
    }
}

#[test]
fn a_node_that_stays_overloaded_is_relieved_and_not_filled_again() {
    let (mut cluster, _) = two_nodes_with(app("web", 4), Config::default());
    let set_use = |cluster: &mut TestCluster, other_cpu| {
        let agent = cluster.agents.entry(NodeId(1)).or_default();
        agent.other_load = resources(other_cpu, 0);
        agent.replicas.values_mut().for_each(|replica| replica.report.used = resources(500, 64));
    };
    set_use(&mut cluster, 7_000);
    cluster.run(Millis(25_000));
    assert_eq!(per_node(&cluster), [2, 2]);
    cluster.run(Millis(60_000));
    assert_eq!(per_node(&cluster), [0, 4]);
    set_use(&mut cluster, 0);
    cluster.run(Millis(40_000));
    assert_eq!(moves(&cluster), 2);
}

#[test]
fn a_spread_is_repaired_without_waiting() {
    let (mut cluster, _) =
        two_nodes_with(AppSpec { spread: spread("node", 1, WhenFull::Relax), ..app("web", 6) }, Config::default());
    join(&mut cluster, "n3");
    cluster.run(Millis(8_000));
    assert_eq!((per_node(&cluster), moves(&cluster)), (vec![2, 2, 2], 2));
}

#[test]
fn one_budget_covers_moves_drains_and_releases() {
    let spec = AppSpec { disruption_budget: Some(DisruptionBudget::Replicas(2)), ..app("web", 12) };
    let (mut cluster, web) = two_nodes_with(spec.clone(), Config::default());
    join(&mut cluster, "n3");
    cluster.agents.values_mut().for_each(|agent| agent.stop_takes = Millis(1_500));
    assert_eq!(watch(&mut cluster, web, 25), (12, 14));
    let deadline = cluster.now + Millis(600_000);
    cluster.request(Request::SetNodeState { node: "n1".to_owned(), state: NodeState::Draining { deadline } });
    cluster.request(apply(spec.with_image("new")));
    let (fewest, most) = watch(&mut cluster, web, 30);
    assert_eq!((fewest, most), (12, 15), "the trial replica comes on top");
    assert_eq!(per_node(&cluster), [0, 6, 6]);
}

#[test]
fn the_budget_does_not_use_up_the_time_that_a_drain_leaves_to_workers() {
    let budget = Some(DisruptionBudget::Replicas(1));
    let spec =
        AppSpec { disruption_budget: budget, drain_deadline: Millis(600_000), ..app("web", 6) }.with_ports(Vec::new());
    for (deadline, signalled) in [(Millis(300_000), 3), (Millis(3_600_000), 1)] {
        let (mut cluster, _) = two_nodes_with(spec.clone(), Config::default());
        cluster.agents.values_mut().for_each(|agent| agent.stop_takes = Millis(100_000));
        let state = NodeState::Draining { deadline: cluster.now + deadline };
        cluster.request(Request::SetNodeState { node: "n1".to_owned(), state });
        cluster.run(Millis(5_000));
        assert_eq!(
            cluster.agents[&NodeId(1)].replicas.values().filter(|one| one.kill_after.is_some()).count(),
            signalled
        );
    }
}
