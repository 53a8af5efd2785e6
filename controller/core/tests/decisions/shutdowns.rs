//! A node whose server is about to shut down drains in time, and is as before after the next boot.

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_core::input::Request;
use bellows_core::model::command::{Change, NodeState};
use bellows_core::model::pools::{PoolChange, PoolStep};
use bellows_types::app::{AppSpec, DisruptionBudget};
use bellows_types::pool::PoolSpec;
use bellows_types::report::ShutdownProgress;
use bellows_types::{Millis, Resources};

use crate::support::TestCluster;
use crate::support::app::{app, apply, resources, scale};
use crate::support::pools::{PoolCluster, pool};

const LEAVING: NodeId = NodeId(1);

/// Returns a cluster whose first node runs all replicas. The second one has the capacity `other`, and starts them slowly.
fn cluster_with(specs: Vec<AppSpec>, other: Resources) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(4_000, 4_096), Default::default());
    specs.into_iter().for_each(|spec| cluster.accept(apply(spec)));
    cluster.run(Millis(7_000));
    let second = cluster.join("n2", other, Default::default());
    cluster.agents.entry(second).or_default().start_takes = Millis(5_000);
    cluster
}

fn announce(cluster: &mut TestCluster, node: NodeId, seconds: u64) {
    cluster.agents.entry(node).or_default().shuts_down_at = Some(cluster.now + Millis(seconds * 1_000));
}

fn reboot(cluster: &mut TestCluster) {
    cluster.disconnect(LEAVING);
    let (now, agent) = (cluster.now, cluster.agents.entry(LEAVING).or_default());
    agent.silent = true;
    agent.reboot(now);
    cluster.run(Millis(6_000));
    cluster.wake(LEAVING);
    cluster.run(Millis(3_000));
}

fn running_on(cluster: &TestCluster, node: NodeId) -> usize {
    cluster.agents[&node].replicas.values().filter(|replica| replica.is_running()).count()
}

fn state(cluster: &TestCluster) -> NodeState {
    cluster.core.model().nodes[&LEAVING].state
}

fn set_state(cluster: &mut TestCluster, state: NodeState) {
    cluster.accept(Request::SetNodeState { node: "n1".to_owned(), state });
}

fn progress(cluster: &TestCluster) -> Option<(u32, u32)> {
    let ShutdownProgress { replicas, without_capacity } = cluster.notices[&LEAVING].last()?.shutdown?;
    Some((replicas, without_capacity))
}

fn one_at_a_time(replicas: u32) -> AppSpec {
    AppSpec { disruption_budget: Some(DisruptionBudget::Replicas(1)), ..app("web", replicas) }
}

#[test]
fn all_replacements_start_at_once_and_before_the_old_replicas_stop() {
    let mut cluster = cluster_with(vec![one_at_a_time(6)], resources(4_000, 4_096));
    announce(&mut cluster, LEAVING, 30);
    cluster.run(Millis(3_000));
    assert_eq!([LEAVING, NodeId(2)].map(|node| running_on(&cluster, node)), [6, 6]);
    assert_eq!(progress(&cluster), Some((6, 0)));
    assert!(cluster.notices[&LEAVING].last().is_some_and(|notice| notice.draining));

    cluster.run(Millis(7_000));
    assert_eq!([LEAVING, NodeId(2)].map(|node| running_on(&cluster, node)), [0, 6]);
    assert_eq!(progress(&cluster), Some((0, 0)));
    let records = cluster.log.iter().filter(|command| matches!(command.change, Change::SetShutdown { .. }));
    assert_eq!(records.count(), 1);
    cluster.assert_replay();
}

#[test]
fn a_replica_without_a_replacement_serves_until_only_its_stop_grace_is_left() {
    let with_grace = |name, seconds: u64| AppSpec { stop_grace: Millis(seconds * 1_000), ..app(name, 1) };
    let specs = vec![with_grace("quick", 5), with_grace("slow", 20), with_grace("endless", 600)];
    let mut cluster = cluster_with(specs, resources(100, 64));
    announce(&mut cluster, LEAVING, 60);
    // Seconds to wait, and replicas that run then. No app loses more than half of the notice.
    for (seconds, running) in [(29, 3), (3, 2), (5, 2), (2, 1), (13, 1), (2, 0)] {
        cluster.run(Millis(seconds * 1_000));
        assert_eq!(running_on(&cluster, LEAVING), running, "at {}", cluster.now);
        if running == 3 {
            assert_eq!(progress(&cluster), Some((3, 3)));
            cluster.elect_leader();
        }
    }
}

#[test]
fn the_replicas_of_the_leaving_server_stop_before_those_of_another_drain() {
    let mut cluster = cluster_with(vec![app("web", 2)], resources(1_000, 1_024));
    set_state(&mut cluster, NodeState::Cordoned);
    cluster.accept(scale("web", 4));
    cluster.run(Millis(7_000));
    set_state(&mut cluster, NodeState::Active);
    assert_eq!([LEAVING, NodeId(2)].map(|node| running_on(&cluster, node)), [2, 2]);
    announce(&mut cluster, LEAVING, 60);
    cluster.run(Millis(2_000));
    let drain = NodeState::Draining { deadline: cluster.now + Millis(600_000) };
    cluster.accept(Request::SetNodeState { node: "n2".to_owned(), state: drain });
    cluster.join("n3", resources(1_000, 1_024), Default::default());
    cluster.run(Millis(5_000));
    assert_eq!([LEAVING, NodeId(2)].map(|node| running_on(&cluster, node)), [0, 2]);
}

#[test]
fn after_the_next_boot_a_node_has_the_state_that_operators_gave_it() {
    let drain = NodeState::Draining { deadline: bellows_types::Timestamp(9_000_000) };
    let (active, cordoned) = (NodeState::Active, NodeState::Cordoned);
    // Before the notice, and during the shutdown.
    let cases = [(active, None), (cordoned, None), (drain, None), (active, Some(cordoned)), (drain, Some(active))];
    for (before, during) in cases {
        let mut cluster = cluster_with(vec![app("web", 1)], resources(100, 64));
        set_state(&mut cluster, before);
        announce(&mut cluster, LEAVING, 10);
        cluster.run(Millis(2_000));
        let draining = state(&cluster);
        assert!(matches!(draining, NodeState::Draining { deadline } if deadline < cluster.now + Millis(9_000)));
        during.into_iter().for_each(|state| set_state(&mut cluster, state));
        assert_eq!(state(&cluster), draining);

        cluster.elect_leader();
        reboot(&mut cluster);
        let expected = during.unwrap_or(before);
        assert_eq!((state(&cluster), running_on(&cluster, LEAVING)), (expected, usize::from(expected == active)));
        assert_eq!(progress(&cluster), None);
    }
}

#[test]
fn an_earlier_deadline_wins() {
    let mut cluster = cluster_with(vec![app("web", 1)], resources(100, 64));
    let seconds_left = |cluster: &TestCluster| match state(cluster) {
        NodeState::Draining { deadline } => (deadline - cluster.now).0.div_ceil(10_000) * 10,
        other => panic!("the node is {other:?}"),
    };
    for (notice, expected) in [(120, 120), (60, 60), (300, 60)] {
        announce(&mut cluster, LEAVING, notice);
        cluster.run(Millis(2_000));
        assert_eq!(seconds_left(&cluster), expected);
    }
    let deadline = cluster.now + Millis(20_000);
    set_state(&mut cluster, NodeState::Draining { deadline });
    assert_eq!(seconds_left(&cluster), 20);
}

/// Returns a cluster with a full fixed node, and a server of the pool that runs `on_server` more replicas.
fn with_server(on_server: u32) -> (PoolCluster, NodeId) {
    let mut own = PoolCluster::new(PoolSpec { max: 10, ..pool() }, one_at_a_time(3));
    own.run(5);
    // It is larger than the pool promises, so its replicas need several servers.
    let server = own.cluster.join(&own.created[0].clone(), resources(4_000, 4_096), pool().labels);
    own.cluster.accept(scale("web", 2 + on_server));
    own.run(7);
    assert_eq!((own.created.len(), running_on(&own.cluster, server)), (1, on_server as usize));
    (own, server)
}

#[test]
fn a_pool_orders_servers_for_all_replicas_at_once_and_deletes_the_old_one() {
    let (mut own, server) = with_server(6);
    announce(&mut own.cluster, server, 120);
    own.run(5);
    assert_eq!(own.created.len(), 4);
    assert_eq!(
        own.cluster.notices[&server].last().and_then(|notice| notice.shutdown).map(|one| one.without_capacity),
        Some(0)
    );

    for key in own.created.clone().iter().skip(1) {
        own.join(key);
    }
    own.run(30);
    assert_eq!(own.deleted, own.created[..1]);
    assert_eq!((own.created.len(), own.cluster.running(own.cluster.app("web")).len()), (4, 8));
}

#[test]
fn a_pool_at_its_max_replaces_a_server_during_its_notice() {
    let mut own = PoolCluster::new(PoolSpec { max: 1, ..pool() }, app("web", 4));
    own.run_with_boots(20);
    announce(&mut own.cluster, NodeId(2), 120);
    for _ in 0..40 {
        own.run_with_boots(1);
        assert!(own.running() >= 4, "{}", own.explained());
    }
    assert_eq!((own.created.len(), &own.deleted[..]), (2, &own.created[..1]));
}

#[test]
fn a_pool_does_not_keep_a_server_that_it_was_draining_itself() {
    let (mut own, server) = with_server(1);
    own.cluster.accept(scale("web", 1));
    while !own.cluster.core.model().is_drained_by_pool(server) {
        assert!(own.deleted.is_empty() && own.cluster.now.0 < 1_200_000, "the pool has not begun a drain");
        own.run(1);
    }
    announce(&mut own.cluster, server, 120);
    own.run(2);
    own.cluster.accept(scale("web", 4));
    own.run(5);
    let is_keep = |change: &Change| matches!(change, Change::Pool(PoolChange { step: PoolStep::Keep, .. }));
    assert!(!own.cluster.log.iter().any(|command| is_keep(&command.change)));
    assert_eq!(own.created.len(), 2);
}

#[test]
fn a_pool_does_not_delete_a_cordoned_server_that_shuts_down() {
    let (mut own, server) = with_server(1);
    own.cluster.accept(Request::SetNodeState { node: own.created[0].clone(), state: NodeState::Cordoned });
    announce(&mut own.cluster, server, 10);
    own.run(40);
    assert_eq!((running_on(&own.cluster, server), own.deleted.len()), (0, 0));
}
