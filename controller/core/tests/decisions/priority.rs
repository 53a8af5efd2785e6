//! On a full cluster, higher priorities preempt lower ones, and minimums come first among equals.

use crate::support::app::digest;
use bellows_core::Config;
use bellows_core::effect::EventKind;
use bellows_core::ids::{AppId, NodeId};
use bellows_core::input::{ExitStatus, Request};
use bellows_core::model::command::NodeState;
use bellows_types::Millis;
use bellows_types::app::{AppSpec, Scale, ScalingPolicy};

use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, remove, route, sized};

/// Each node has room for this many replicas of the usual size.
fn cluster(nodes: &[u64]) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    for (number, replicas) in nodes.iter().enumerate() {
        cluster.join(&format!("n{}", number + 1), sized(500 * replicas), Default::default());
    }
    cluster
}

fn declare(cluster: &mut TestCluster, spec: AppSpec) -> AppId {
    let name = spec.name.clone();
    cluster.request(apply(spec));
    cluster.run(Millis(500));
    cluster.app(&name)
}

fn fixed(name: &str, replicas: u32, priority: i32) -> AppSpec {
    AppSpec { priority, ..app(name, replicas) }
}

fn elastic_app(name: &str, min: u32, priority: i32) -> AppSpec {
    let policy = elastic(min, 20, Millis(600_000), vec![ScalingPolicy::Concurrency { target: 1 }]);
    let mut spec = AppSpec { scale: Scale::Auto(policy), ..fixed(name, 0, priority) };
    spec.traffic.routes.push(route(&format!("{name}.example")));
    spec
}

/// Declares an app whose replicas all work, and that holds requests for more.
fn busy(cluster: &mut TestCluster, spec: AppSpec) -> AppId {
    let app = declare(cluster, spec);
    cluster.hold(NodeId(1), app, 10, 10);
    cluster.run(Millis(1_000));
    cluster.set_in_flight(1, |replica| replica.report.app == app);
    cluster.run(Millis(1_000));
    app
}

fn counts<const N: usize>(cluster: &TestCluster, apps: [AppId; N]) -> [usize; N] {
    apps.map(|app| cluster.running(app).len())
}

fn parked(cluster: &TestCluster) -> usize {
    cluster.events.iter().filter(|event| event.kind == EventKind::Parked).count()
}

#[test]
fn a_higher_priority_preempts_busy_replicas_with_the_usual_drain() {
    let mut cluster = cluster(&[4]);
    let batch = declare(&mut cluster, fixed("batch", 4, -1));
    cluster.set_in_flight(1, |_| true);
    let web = declare(&mut cluster, fixed("web", 3, 0));
    cluster.run(Millis(4_000));
    assert_eq!((counts(&cluster, [batch, web]), parked(&cluster)), ([4, 0], 3), "their requests may finish");
    cluster.run(Millis(60_000));
    assert_eq!(counts(&cluster, [batch, web]), [1, 3]);
    cluster.request(remove("web"));
    cluster.run(Millis(2_000));
    assert_eq!(counts(&cluster, [batch]), [4]);
    cluster.assert_replay();
}

#[test]
fn idle_replicas_and_the_lowest_priority_go_first() {
    let mut cluster = cluster(&[4]);
    let low = declare(&mut cluster, fixed("low", 2, 1));
    let middle = declare(&mut cluster, fixed("middle", 2, 2));
    let working = cluster.running(low)[1];
    cluster.set_in_flight(1, |replica| replica.report.id == working);
    let high = declare(&mut cluster, fixed("high", 1, 3));
    cluster.run(Millis(5_000));
    assert_eq!((cluster.running(low), counts(&cluster, [middle, high])), (vec![working], [2, 1]));
}

#[test]
fn nothing_ends_unless_that_makes_the_replica_fit() {
    let mut cluster = cluster(&[2, 2]);
    let kept = declare(&mut cluster, AppSpec { max_per_node: Some(1), ..fixed("kept", 2, 9) });
    let low = declare(&mut cluster, fixed("low", 2, 0));
    let large = declare(&mut cluster, fixed("large", 1, 5).with_resources(sized(1_000)));
    cluster.run(Millis(30_000));
    assert_eq!((counts(&cluster, [kept, low, large]), parked(&cluster)), ([2, 2, 0], 0));
}

#[test]
fn a_preempted_app_does_not_take_the_room_back_while_its_other_replica_ends() {
    let mut cluster = cluster(&[2]);
    let low = declare(&mut cluster, fixed("low", 2, 0));
    let working = cluster.running(low)[0];
    cluster.set_in_flight(1, |replica| replica.report.id == working);
    let large = declare(&mut cluster, fixed("large", 1, 5).with_resources(sized(1_000)));
    cluster.run(Millis(30_000));
    assert_eq!((counts(&cluster, [low, large]), parked(&cluster)), ([0, 1], 2));
}

#[test]
fn among_equals_every_app_gets_its_minimum_before_any_gets_more() {
    let mut cluster = cluster(&[6]);
    let first = busy(&mut cluster, elastic_app("first", 2, 0));
    assert_eq!(counts(&cluster, [first]), [6]);
    let second = busy(&mut cluster, elastic_app("second", 3, 0));
    for _ in 0..30 {
        cluster.run(Millis(1_000));
        cluster.set_in_flight(1, |_| true);
    }
    assert_eq!(counts(&cluster, [first, second]), [3, 3]);
    let third = declare(&mut cluster, fixed("third", 5, 0));
    cluster.run(Millis(60_000));
    assert_eq!(counts(&cluster, [first, second, third]), [2, 3, 1]);
}

#[test]
fn a_lower_priority_gets_nothing_that_a_higher_one_needs() {
    let mut cluster = cluster(&[3]);
    let high = busy(&mut cluster, elastic_app("high", 0, 1));
    let low = declare(&mut cluster, fixed("low", 2, 0));
    cluster.run(Millis(30_000));
    assert_eq!(counts(&cluster, [high, low]), [3, 0]);
    cluster.hold(NodeId(1), high, 0, 0);
    cluster.set_in_flight(0, |_| true);
    cluster.run(Millis(30_000));
    assert_eq!(counts(&cluster, [high, low]), [1, 2]);
}

#[test]
fn a_request_wakes_a_higher_priority_on_a_cluster_full_of_fixed_replicas() {
    let mut cluster = cluster(&[2]);
    let batch = declare(&mut cluster, fixed("batch", 2, 0));
    let web = declare(&mut cluster, elastic_app("web", 0, 1));
    cluster.hold(NodeId(1), web, 1, 1);
    cluster.run(Millis(3_000));
    assert_eq!(counts(&cluster, [batch, web]), [1, 1]);
}

#[test]
fn a_drain_preempts_before_it_ends_the_higher_priority() {
    let mut cluster = cluster(&[2]);
    let high = declare(&mut cluster, fixed("high", 2, 1));
    cluster.join("n2", sized(1_000), Default::default());
    cluster.run(Millis(100));
    let low = declare(&mut cluster, fixed("low", 2, 0));
    let state = NodeState::Draining { deadline: cluster.now + Millis(600_000) };
    cluster.request(Request::SetNodeState { node: "n1".to_owned(), state });
    cluster.run(Millis(15_000));
    assert_eq!((counts(&cluster, [high, low]), cluster.agents[&NodeId(1)].replicas.len()), ([2, 0], 0));
}

#[test]
fn a_release_that_crashes_preempts_only_three_times() {
    let mut cluster = cluster(&[2]);
    declare(&mut cluster, fixed("high", 1, 1));
    let low = declare(&mut cluster, fixed("low", 1, 0));
    cluster.run(Millis(6_000));
    cluster.agents.values_mut().for_each(|agent| agent.crashes = Some((digest("broken"), Millis(100))));
    declare(&mut cluster, fixed("high", 1, 1).with_image("broken"));
    cluster.run(Millis(300_000));
    assert_eq!((counts(&cluster, [low]), parked(&cluster)), ([1], 3));
}

#[test]
fn a_worker_that_finishes_a_long_job_is_not_waited_for() {
    let mut cluster = cluster(&[2]);
    let low = declare(&mut cluster, fixed("low", 1, 0));
    declare(&mut cluster, fixed("worker", 1, 0).with_ports(Vec::new()));
    cluster.agents.values_mut().for_each(|agent| agent.stop_takes = Millis(600_000));
    cluster.request(crate::support::app::scale("worker", 0));
    cluster.run(Millis(1_000));
    cluster.agents.values_mut().for_each(|agent| agent.stop_takes = Millis(0));
    let high = declare(&mut cluster, fixed("high", 1, 1));
    cluster.run(Millis(8_000));
    assert_eq!(counts(&cluster, [low, high]), [0, 1]);
}

#[test]
fn the_limit_on_replacements_does_not_repeat_a_preemption() {
    let mut cluster = cluster(&[20]);
    let high = declare(&mut cluster, fixed("high", 1, 5).with_resources(sized(6_000)));
    cluster.join("n2", sized(10_000), Default::default());
    for number in 0..7 {
        declare(&mut cluster, fixed(&format!("low-{number}"), 4, 0));
    }
    cluster.run(Millis(6_000));
    cluster.elect_leader();
    cluster.run(Millis(3_000));
    cluster.agents.entry(NodeId(1)).or_default().silent = true;
    cluster.run(Millis(12_000));
    assert!(cluster.agents[&NodeId(2)].replicas.values().any(|one| one.report.app == high));
    assert_eq!(cluster.events.iter().filter(|event| event.kind == EventKind::Ended).count(), 12);
}

#[test]
fn nothing_is_preempted_or_started_on_a_full_disk() {
    let mut cluster = cluster(&[2]);
    let low = declare(&mut cluster, fixed("low", 2, 0));
    cluster.join("n2", sized(1_000), Default::default());
    let middle = declare(&mut cluster, fixed("middle", 2, 1));
    cluster.set_disk_full(NodeId(1), true);
    let high = declare(&mut cluster, fixed("high", 1, 2));
    cluster.run(Millis(10_000));
    assert_eq!(counts(&cluster, [low, middle, high]), [2, 1, 1]);
    assert!(format!("{:?}", cluster.core.view().explain_app(middle)).contains("(n1) with a full disk"));
    cluster.set_disk_full(NodeId(1), false);
    cluster.run(Millis(5_000));
    assert_eq!(counts(&cluster, [low, middle, high]), [1, 2, 1]);
}

#[test]
fn a_replica_that_fails_on_a_full_disk_is_replaced_without_a_back_off() {
    let mut cluster = cluster(&[2]);
    let web = declare(&mut cluster, app("web", 1));
    let second = cluster.join("n2", sized(1_000), Default::default());
    cluster.set_disk_full(NodeId(1), true);
    let (now, replica) = (cluster.now, cluster.running(web)[0]);
    cluster.agents.entry(NodeId(1)).or_default().end(now, replica, ExitStatus::Code(1), "crashed", "it has crashed");
    cluster.run(Millis(1_500));
    assert_eq!(cluster.agents[&second].replicas.len(), 1);
}
