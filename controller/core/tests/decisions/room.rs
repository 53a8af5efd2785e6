//! Apps share a full cluster: idle replicas yield their room to waiting requests, and working ones do not.

use bellows_core::Config;
use bellows_core::ids::{AppId, NodeId};
use bellows_types::app::{AppSpec, Autoscaling, Scale, ScalingPolicy};
use bellows_types::units::Millis;

use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, resources, route};

const NODE: NodeId = NodeId(1);
const HOLD_TIME: Millis = Millis(10_000);

fn cluster_with_room_for(replicas: u64) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(500 * replicas, 8_192), Default::default());
    cluster.run(Millis(1_000));
    cluster
}

fn declare(cluster: &mut TestCluster, name: &str, change: impl FnOnce(&mut Autoscaling)) -> AppId {
    let mut bounds = elastic(0, 5, Millis(600_000), vec![ScalingPolicy::Concurrency { target: 1 }]);
    change(&mut bounds);
    let mut spec = AppSpec { scale: Scale::Auto(bounds), ..app(name, 0) };
    spec.traffic.routes.push(route(&format!("{name}.example")));
    cluster.request(apply(spec));
    cluster.app(name)
}

/// Holds one request until the app has a ready replica. Returns whether that was in time.
fn is_served(cluster: &mut TestCluster, app: AppId) -> bool {
    let deadline = cluster.now + HOLD_TIME;
    let is_ready = |cluster: &TestCluster| {
        cluster.agents[&NODE].replicas.values().any(|one| one.report.app == app && one.report.ready)
    };
    cluster.hold(NODE, app, 1, 1);
    while !is_ready(cluster) && cluster.now < deadline {
        cluster.run(Millis(50));
    }
    cluster.hold(NODE, app, 0, 0);
    is_ready(cluster)
}

fn counts<const N: usize>(cluster: &TestCluster, apps: [AppId; N]) -> [usize; N] {
    apps.map(|app| cluster.running(app).len())
}

#[test]
fn many_apps_at_zero_are_served_in_turn() {
    let mut cluster = cluster_with_room_for(3);
    let apps: Vec<AppId> = (0..30).map(|number| declare(&mut cluster, &format!("app{number}"), |_| {})).collect();
    for app in apps.iter().chain(&apps) {
        assert!(is_served(&mut cluster, *app), "{app:?}");
    }
}

#[test]
fn the_longest_idle_replica_yields_first() {
    let mut cluster = cluster_with_room_for(2);
    let apps = ["older", "newer", "third"].map(|name| declare(&mut cluster, name, |_| {}));
    for app in [apps[1], apps[0]] {
        assert!(is_served(&mut cluster, app));
    }
    cluster.run(Millis(3_000));
    cluster.set_in_flight(0, |replica| replica.report.app == apps[1]);
    cluster.run(Millis(3_000));
    assert!(is_served(&mut cluster, apps[2]));
    assert_eq!(counts(&cluster, apps), [0, 1, 1]);
}

#[test]
fn busy_replicas_and_those_for_min_and_spare_keep_their_room() {
    let mut cluster = cluster_with_room_for(3);
    let busy = declare(&mut cluster, "busy", |_| {});
    let least = declare(&mut cluster, "least", |bounds| bounds.min = 1);
    let spare = declare(&mut cluster, "spare", |bounds| bounds.spare = 1);
    let late = declare(&mut cluster, "late", |_| {});
    assert!(is_served(&mut cluster, busy));
    cluster.set_in_flight(1, |replica| replica.report.app == busy);
    cluster.run(Millis(5_000));
    assert!(!is_served(&mut cluster, late));
    assert_eq!(counts(&cluster, [busy, least, spare, late]), [1, 1, 1, 0]);

    cluster.set_in_flight(0, |replica| replica.report.app == busy);
    assert!(is_served(&mut cluster, late));
    assert_eq!(counts(&cluster, [busy, least, spare, late]), [0, 1, 1, 1]);
}
