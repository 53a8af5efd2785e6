//! Apps without `resources.memory` reserve what their replicas were measured to need.

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_types::app::{AppSpec, Scale, ScalingPolicy};
use bellows_types::{Bytes, Millis};

use crate::restored_volumes::{apply_with_new_volume, db};
use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, remove, resources, route, scale};

const NODE: NodeId = NodeId(1);

/// Returns an app as the shortest file declares it.
pub fn undeclared(name: &str, replicas: u32) -> AppSpec {
    let mut spec = app(name, replicas).with_resources(resources(100, 64));
    spec.template.main.limits.memory_limit = Some(Bytes(2 << 30));
    spec.measures_memory = true;
    spec
}

pub fn with_nodes(mebibytes: &[u64]) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    for (index, size) in mebibytes.iter().enumerate() {
        cluster.join(&format!("n{}", index + 1), resources(8_000, *size), Default::default());
    }
    cluster
}

/// Lets the app's replicas use these amounts in the order of their ids, and all further ones the last amount.
pub fn let_use(cluster: &mut TestCluster, name: &str, mebibytes: &[u64]) {
    cluster.run(Millis(1_000));
    let app = cluster.app(name);
    let all = cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut());
    let mut replicas: Vec<_> = all.filter(|replica| replica.report.app == app && replica.is_running()).collect();
    replicas.sort_by_key(|replica| replica.report.id);
    for (index, replica) in replicas.into_iter().enumerate() {
        replica.report.used.memory = Bytes(mebibytes[index.min(mebibytes.len() - 1)] << 20);
    }
    cluster.run(Millis(2_000));
}

pub fn start_using(cluster: &mut TestCluster, spec: AppSpec, mebibytes: u64) {
    let name = spec.name.clone();
    cluster.accept(apply(spec));
    let_use(cluster, &name, &[mebibytes]);
}

/// Returns the reservation of each replica in MiB, by id.
pub fn reserved(cluster: &TestCluster, name: &str) -> Vec<u64> {
    let view = cluster.core.view().cluster().expect("it leads");
    view.replicas_of(cluster.app(name)).map(|(_, replica)| replica.resources.memory.0 >> 20).collect()
}

fn release(cluster: &mut TestCluster, spec: AppSpec) {
    cluster.accept(apply(spec.with_image("next")));
}

#[track_caller]
fn assert_released(cluster: &mut TestCluster, name: &str, replicas: usize) {
    cluster.run(Millis(60_000));
    let view = cluster.core.view().cluster().expect("it leads");
    let revisions: Vec<u32> = view.replicas_of(cluster.app(name)).map(|(_, replica)| replica.revision.0).collect();
    assert_eq!(revisions, vec![2; replicas]);
}

#[test]
fn a_reservation_rises_at_once_falls_slowly_and_restarts_nothing() {
    let mut cluster = with_nodes(&[1_000]);
    start_using(&mut cluster, undeclared("web", 1), 20);
    let first = cluster.running(cluster.app("web"));
    assert_eq!(reserved(&cluster, "web"), [64]);

    let_use(&mut cluster, "web", &[400]);
    assert_eq!(reserved(&cluster, "web"), [460]);

    let_use(&mut cluster, "web", &[100]);
    cluster.run(Millis(300_000));
    assert!((420..440).contains(&reserved(&cluster, "web")[0]), "{:?}", reserved(&cluster, "web"));
    assert_eq!(cluster.running(cluster.app("web")), first);
    cluster.assert_replay();
}

#[test]
fn cache_and_declared_apps_are_left_out() {
    let mut cluster = with_nodes(&[2_000]);
    let mut declared = undeclared("declared", 1);
    declared.measures_memory = false;
    start_using(&mut cluster, declared, 400);
    assert_eq!(reserved(&cluster, "declared"), [64]);

    start_using(&mut cluster, undeclared("reader", 1), 10);
    let replicas = cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut());
    replicas.for_each(|replica| replica.report.cache = Bytes(300 << 20));
    let_use(&mut cluster, "reader", &[400]);
    assert_eq!(reserved(&cluster, "reader"), [116]);
}

#[test]
fn the_measurement_survives_zero_replicas_a_new_leader_and_a_release() {
    let mut cluster = with_nodes(&[300, 2_000]);
    start_using(&mut cluster, undeclared("web", 1), 400);
    cluster.accept(scale("web", 0));
    cluster.run(Millis(60_000));
    cluster.elect_leader();
    cluster.run(Millis(20_000));

    release(&mut cluster, undeclared("web", 3));
    assert_released(&mut cluster, "web", 3);
    assert_eq!(reserved(&cluster, "web"), [460; 3]);
    assert!(cluster.agents[&NODE].replicas.is_empty(), "the small node has no capacity for it");
}

#[test]
fn an_allowance_tells_the_agent_the_measured_size() {
    let mut cluster = with_nodes(&[1_000]);
    let policy = elastic(0, 1, Millis(5_000), vec![ScalingPolicy::Concurrency { target: 1 }]);
    let mut spec = AppSpec { scale: Scale::Auto(policy), ..undeclared("web", 0) };
    spec.traffic.routes.push(route("web"));
    cluster.accept(apply(spec));
    cluster.hold(NODE, cluster.app("web"), 1, 1);
    let_use(&mut cluster, "web", &[400]);
    cluster.hold(NODE, cluster.app("web"), 0, 0);
    cluster.run(Millis(120_000));
    let sizes: Vec<Bytes> = cluster.agents[&NODE].allowances.iter().map(|one| one.measured_memory).collect();
    assert_eq!(sizes, [Bytes(460 << 20)]);
}

#[test]
fn one_large_replica_does_not_count_for_all() {
    let mut cluster = with_nodes(&[4_000]);
    start_using(&mut cluster, undeclared("web", 5), 20);
    let_use(&mut cluster, "web", &[420, 20]);
    assert_eq!(reserved(&cluster, "web"), [484, 116, 116, 116, 116]);
}

#[test]
fn growth_evicts_nothing_and_gets_freed_capacity() {
    let mut cluster = with_nodes(&[1_000]);
    cluster.accept(apply(AppSpec { priority: -1, ..app("low", 1) }.with_resources(resources(100, 600))));
    start_using(&mut cluster, undeclared("web", 1), 700);
    cluster.run(Millis(30_000));
    assert_eq!([reserved(&cluster, "web"), reserved(&cluster, "low")], [[400], [600]]);

    cluster.accept(remove("low"));
    cluster.run(Millis(2_000));
    cluster.accept(apply(AppSpec { priority: -2, ..app("waiting", 1) }.with_resources(resources(100, 500))));
    cluster.run(Millis(30_000));
    assert_eq!([reserved(&cluster, "web"), reserved(&cluster, "waiting")], [vec![808], vec![]]);
}

#[test]
fn a_measurement_never_blocks_a_successor_on_its_node() {
    for (replicas, volume) in [(1, None), (2, None), (1, db("").volumes().first().cloned())] {
        let mut cluster = with_nodes(&[1_000]);
        cluster.accept(apply(AppSpec { priority: -1, ..app("low", 1) }.with_resources(resources(100, 200))));
        let mut spec = undeclared("web", replicas);
        if let Some(volume) = volume {
            spec.add_volume(volume, db("").volume_size("data"));
        }
        if spec.volumes().is_empty() {
            cluster.accept(apply(spec.clone()));
        } else {
            apply_with_new_volume(&mut cluster, spec.clone());
        }
        let_use(&mut cluster, "web", &[780 / u64::from(replicas)]);
        cluster.run(Millis(20_000));
        assert_eq!(reserved(&cluster, "web").iter().sum::<u64>(), 800);
        let neighbour = cluster.running(cluster.app("low"));

        release(&mut cluster, spec);
        assert_released(&mut cluster, "web", replicas as usize);
        assert_eq!(cluster.running(cluster.app("low")), neighbour);
    }
}

#[test]
fn the_measurement_of_a_neighbour_blocks_no_release() {
    let mut cluster = with_nodes(&[1_000]);
    cluster.accept(apply(app("web", 1)));
    start_using(&mut cluster, undeclared("neighbour", 1), 760);
    cluster.run(Millis(20_000));
    release(&mut cluster, app("web", 1));
    assert_released(&mut cluster, "web", 1);
}

#[test]
fn a_fixed_leak_frees_its_capacity_within_minutes() {
    let mut cluster = with_nodes(&[1_000]);
    start_using(&mut cluster, undeclared("web", 1), 800);
    cluster.run(Millis(20_000));
    release(&mut cluster, undeclared("web", 1));
    assert_released(&mut cluster, "web", 1);
    let_use(&mut cluster, "web", &[50]);
    cluster.run(Millis(300_000));
    assert_eq!(reserved(&cluster, "web"), [64]);
}

#[test]
fn measuring_the_memory_of_an_app_restarts_no_replica() {
    let mut cluster = with_nodes(&[1_000]);
    let mut earlier = undeclared("web", 1);
    earlier.measures_memory = false;
    start_using(&mut cluster, earlier, 400);
    let first = cluster.running(cluster.app("web"));
    assert_eq!(reserved(&cluster, "web"), [64]);

    cluster.accept(apply(undeclared("web", 1)));
    cluster.run(Millis(20_000));
    assert_eq!(reserved(&cluster, "web"), [460]);
    assert_eq!(cluster.running(cluster.app("web")), first);
}
