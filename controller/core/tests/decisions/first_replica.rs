//! An app without a replica gets one place from a busy app of the same priority, and cuts none of its work.

use bellows_core::Config;
use bellows_core::ids::AppId;
use bellows_core::input::Request;
use bellows_types::app::{AppSpec, WhenFull};
use bellows_types::units::Millis;

use crate::room::{NODE, cluster_with_room_for, counts, declare, is_served, spec};
use crate::support::TestCluster;
use crate::support::app::{app, apply, sized, spread};

const DRAIN_DEADLINE: Millis = Millis(10_000);

/// Returns a cluster whose three places belong to an app with a request in each replica, and more that wait.
fn filled_by_busy_app(priority: i32) -> (TestCluster, AppId) {
    let mut cluster = cluster_with_room_for(3);
    cluster.request(apply(AppSpec { priority, drain_deadline: DRAIN_DEADLINE, ..spec("shop", |_| {}) }));
    let shop = cluster.app("shop");
    cluster.hold(NODE, shop, 4, 4);
    cluster.run(Millis(3_000));
    cluster.set_in_flight(1, |_| true);
    assert_eq!(counts(&cluster, [shop]), [3]);
    (cluster, shop)
}

/// Holds requests for a new app at zero, until the leader has chosen a victim.
fn request_blog(cluster: &mut TestCluster) -> AppId {
    let blog = declare(cluster, "blog", |_| {});
    cluster.hold(NODE, blog, 3, 3);
    cluster.run(Millis(3_000));
    blog
}

fn parked(cluster: &TestCluster) -> usize {
    cluster.agents[&NODE].replicas.values().filter(|replica| replica.report.parked).count()
}

#[test]
fn it_gets_one_place_when_a_request_has_ended() {
    let (mut cluster, shop) = filled_by_busy_app(0);
    let blog = request_blog(&mut cluster);
    assert_eq!(parked(&cluster), 1);
    cluster.set_in_flight(0, |replica| replica.report.parked);
    assert!(is_served(&mut cluster, blog));
    assert_eq!(counts(&cluster, [shop, blog]), [2, 1]);
}

#[test]
fn a_request_that_outlasts_the_drain_deadline_is_cut_only_for_a_minimum() {
    let (mut cluster, shop) = filled_by_busy_app(0);
    let before = cluster.running(shop);
    let blog = request_blog(&mut cluster);
    cluster.run(Millis(3 * DRAIN_DEADLINE.0));
    assert_eq!(cluster.running(shop), before);

    declare(&mut cluster, "blog", |bounds| bounds.min = 1);
    cluster.run(Millis(2 * DRAIN_DEADLINE.0));
    assert_eq!(counts(&cluster, [shop, blog]), [2, 1]);
}

#[test]
fn the_parked_replica_serves_again_when_no_app_waits_for_it() {
    let (mut cluster, shop) = filled_by_busy_app(0);
    let before = cluster.running(shop);
    let blog = request_blog(&mut cluster);
    cluster.hold(NODE, blog, 0, 0);
    cluster.run(Millis(12 * DRAIN_DEADLINE.0));
    assert_eq!((parked(&cluster), cluster.running(shop)), (0, before));
}

#[test]
fn it_takes_a_replica_that_becomes_idle_before_the_parked_one() {
    let (mut cluster, shop) = filled_by_busy_app(0);
    let blog = request_blog(&mut cluster);
    cluster.hold(NODE, shop, 0, 0);
    cluster.set_in_flight(0, |replica| !replica.report.parked);
    cluster.run(Millis(6_000));
    assert_ne!(counts(&cluster, [blog]), [0]);
}

#[test]
fn holders_of_the_busy_mark_are_left_alone() {
    let (mut cluster, _) = filled_by_busy_app(0);
    for replica in cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut()) {
        replica.report.busy_mark = true;
    }
    cluster.run(Millis(2_000));
    request_blog(&mut cluster);
    assert_eq!(parked(&cluster), 0);
}

#[test]
fn a_higher_priority_is_left_alone() {
    let (mut cluster, _) = filled_by_busy_app(1);
    request_blog(&mut cluster);
    assert_eq!(parked(&cluster), 0);
}

/// Returns how many replicas move to a node with 500m of free CPU, while an app at zero waits there for 1,000m more.
fn moves_beside_waiting_app(cpu_of_waiting_app: u64) -> usize {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("small", sized(200), Default::default());
    cluster.run(Millis(1_000));
    cluster.request(Request::SetRebalancing(false));
    let spread = spread("node", 1, WhenFull::Relax);
    cluster.request(apply(AppSpec { spread, ..app("web", 2) }.with_resources(sized(100))));
    cluster.run(Millis(3_000));

    let large = cluster.join("large", sized(3_500), Default::default());
    cluster.request(apply(spec("shop", |_| {}).with_resources(sized(1_000))));
    let shop = cluster.app("shop");
    cluster.hold(NODE, shop, 4, 4);
    cluster.run(Millis(3_000));
    cluster.set_in_flight(1, |replica| replica.report.app == shop);

    cluster.request(apply(spec("blog", |_| {}).with_resources(sized(cpu_of_waiting_app))));
    let blog = cluster.app("blog");
    cluster.hold(NODE, blog, 3, 3);
    cluster.run(Millis(3_000));
    cluster.request(Request::SetRebalancing(true));
    cluster.run(Millis(30_000));
    let web = cluster.app("web");
    let on_large = cluster.agents[&large].replicas.values();
    let moved = on_large.filter(|replica| replica.report.app == web && replica.is_running()).count();

    assert_eq!(counts(&cluster, [shop, blog]), [3, 0]);
    cluster.set_in_flight(0, |replica| replica.report.parked);
    assert!(is_served(&mut cluster, blog));
    moved
}

#[test]
fn a_spread_is_repaired_with_the_capacity_that_the_waiting_app_does_not_need() {
    assert_eq!([1_000, 1_400, 1_500].map(moves_beside_waiting_app), [1, 1, 0]);
}
