//! Apps share a full cluster: idle replicas yield their room to waiting requests, and working ones do not.

use bellows_core::Config;
use bellows_core::ids::{AppId, NodeId};
use bellows_types::ExitStatus;
use bellows_types::app::{AppSpec, Autoscaling, Scale, ScalingPolicy, ScalingRate, WhenFull};
use bellows_types::units::Millis;

use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, route, sized, spread, startup_check};

pub const NODE: NodeId = NodeId(1);
const HOLD_TIME: Millis = Millis(10_000);

pub fn cluster_with_room_for(replicas: u64) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", sized(500 * replicas), Default::default());
    cluster.run(Millis(1_000));
    cluster
}

pub fn declare(cluster: &mut TestCluster, name: &str, change: impl FnOnce(&mut Autoscaling)) -> AppId {
    cluster.request(apply(spec(name, change)));
    cluster.app(name)
}

pub fn spec(name: &str, change: impl FnOnce(&mut Autoscaling)) -> AppSpec {
    let mut bounds = elastic(0, 5, Millis(600_000), vec![ScalingPolicy::Concurrency { target: 1 }]);
    change(&mut bounds);
    let mut spec = AppSpec { scale: Scale::Auto(bounds), ..app(name, 0) };
    spec.traffic.routes.push(route(&format!("{name}.example")));
    spec.traffic.hold.covers_start = true;
    spec
}

/// Holds one request until the app has a ready replica. Returns whether that was in time.
pub fn is_served(cluster: &mut TestCluster, app: AppId) -> bool {
    let deadline = cluster.now + HOLD_TIME;
    let is_ready = |cluster: &TestCluster| {
        cluster
            .agents
            .values()
            .flat_map(|agent| agent.replicas.values())
            .any(|one| one.report.app == app && one.report.ready)
    };
    cluster.hold(NODE, app, 1, 1);
    while !is_ready(cluster) && cluster.now < deadline {
        cluster.run(Millis(50));
    }
    cluster.hold(NODE, app, 0, 0);
    is_ready(cluster)
}

pub fn counts<const N: usize>(cluster: &TestCluster, apps: [AppId; N]) -> [usize; N] {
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
fn base_replicas_keep_their_capacity_and_a_spare_one_does_not() {
    let mut cluster = cluster_with_room_for(3);
    let busy = declare(&mut cluster, "busy", |_| {});
    let least = declare(&mut cluster, "least", |bounds| bounds.min = 1);
    let spare = declare(&mut cluster, "spare", |bounds| bounds.spare = 1);
    let [late, later] = ["late", "later"].map(|name| declare(&mut cluster, name, |_| {}));
    for app in [busy, late] {
        assert!(is_served(&mut cluster, app));
        cluster.set_in_flight(1, |replica| replica.report.app == app);
        cluster.run(Millis(5_000));
    }
    assert!(!is_served(&mut cluster, later));
    assert_eq!(counts(&cluster, [busy, least, spare, late, later]), [1, 1, 0, 1, 0]);

    cluster.set_in_flight(0, |replica| replica.report.app == busy);
    assert!(is_served(&mut cluster, later));
    assert_eq!(counts(&cluster, [busy, least, spare, late, later]), [0, 1, 0, 1, 1]);
}

#[test]
fn an_app_that_is_too_large_ends_nothing_and_does_not_block_a_smaller_one() {
    let mut cluster = cluster_with_room_for(2);
    let least = declare(&mut cluster, "least", |bounds| bounds.min = 1);
    let [idle, small] = ["idle", "small"].map(|name| declare(&mut cluster, name, |_| {}));
    cluster.request(apply(spec("large", |_| {}).with_resources(sized(1_000))));
    let large = cluster.app("large");
    assert!(is_served(&mut cluster, idle));
    cluster.hold(NODE, large, 1, 1);
    cluster.run(Millis(5_000));
    assert_eq!(counts(&cluster, [least, idle, large]), [1, 1, 0]);
    assert!(is_served(&mut cluster, small));
    assert_eq!(counts(&cluster, [least, idle, large, small]), [1, 0, 0, 1]);
}

/// Holds requests until the app has a replica for each.
pub fn grow(cluster: &mut TestCluster, app: AppId, replicas: u32) {
    cluster.hold(NODE, app, replicas, replicas.into());
    cluster.run(Millis(1_000));
    cluster.hold(NODE, app, 0, 0);
    assert_eq!(cluster.running(app).len(), replicas as usize);
}

fn set_never_ready(cluster: &mut TestCluster, never_ready: bool) {
    cluster.agents.values_mut().for_each(|agent| agent.never_ready = never_ready);
}

#[test]
fn an_idle_replica_yields_although_the_other_replica_is_above_its_target() {
    let mut cluster = cluster_with_room_for(2);
    let [uneven, late] = ["uneven", "late"].map(|name| declare(&mut cluster, name, |_| {}));
    grow(&mut cluster, uneven, 2);
    let first = cluster.running(uneven)[0];
    cluster.set_in_flight(4, |replica| replica.report.id == first);
    cluster.run(Millis(3_000));
    assert!(is_served(&mut cluster, late));
    assert_eq!(cluster.running(uneven), [first]);
}

#[test]
fn replicas_that_never_become_ready_yield_but_the_last_one_stays_for_held_requests() {
    for (held, expected) in [(0, [0, 1, 1]), (2, [1, 1, 0])] {
        let mut cluster = cluster_with_room_for(2);
        let apps @ [broken, late, later] = ["broken", "late", "later"].map(|name| declare(&mut cluster, name, |_| {}));
        set_never_ready(&mut cluster, true);
        grow(&mut cluster, broken, 2);
        cluster.hold(NODE, broken, held, 0);
        set_never_ready(&mut cluster, false);
        cluster.run(Millis(30_000));
        assert!(is_served(&mut cluster, late));
        cluster.set_in_flight(1, |replica| replica.report.app == late);
        is_served(&mut cluster, later);
        assert_eq!(counts(&cluster, apps), expected, "{held} held");
    }
}

#[test]
fn a_trial_that_is_not_ready_yields_to_the_working_revision() {
    check_trial_yields(1, None);
}

#[test]
fn a_trial_also_yields_the_last_place_that_max_per_node_allows() {
    check_trial_yields(5, Some(1));
}

#[test]
fn a_trial_keeps_its_place_for_as_long_as_its_startup_check_allows() {
    for (room, max_per_node) in [(1, None), (5, Some(1))] {
        let mut cluster = cluster_with_room_for(room);
        let mut next = AppSpec { max_per_node, ..spec("web", |bounds| bounds.idle_grace = Millis(3_000)) };
        cluster.request(apply(next.clone()));
        let web = cluster.app("web");
        assert!(is_served(&mut cluster, web));
        cluster.run(Millis(10_000));
        set_never_ready(&mut cluster, true);
        next.template.main.health.startup = Some(startup_check(Millis(100_000)));
        cluster.request(apply(next));
        cluster.run(Millis(5_000));
        let trial = cluster.running(web);
        set_never_ready(&mut cluster, false);
        cluster.hold(NODE, web, 1, 1);
        cluster.run(Millis(90_000));
        assert_eq!((trial.len(), cluster.running(web)), (1, trial.clone()));
        cluster.run(Millis(10_000));
        assert_ne!(cluster.running(web), trial);
    }
}

fn check_trial_yields(room: u64, max_per_node: Option<u32>) {
    let mut cluster = cluster_with_room_for(room);
    let first = AppSpec { max_per_node, ..spec("web", |bounds| bounds.idle_grace = Millis(3_000)) };
    cluster.request(apply(first.clone()));
    let web = cluster.app("web");
    assert!(is_served(&mut cluster, web));
    cluster.run(Millis(10_000));
    set_never_ready(&mut cluster, true);
    cluster.request(apply(first.with_image("web:2")));
    cluster.run(Millis(5_000));
    let trial = cluster.running(web);
    assert_eq!(trial.len(), 1);
    set_never_ready(&mut cluster, false);
    cluster.hold(NODE, web, 1, 1);
    cluster.run(Millis(20_000));
    assert_eq!(cluster.running(web), trial, "it may only be slow");
    assert_eq!(cluster.agents[&NODE].routes[&web].0.terms.hold.time, Millis(60_000));
    assert!(is_served(&mut cluster, web));
    assert_ne!(cluster.running(web), trial);
}

#[test]
fn so_does_the_trial_of_an_app_with_a_declared_count() {
    let mut cluster = cluster_with_room_for(2);
    cluster.request(apply(app("fixed", 1)));
    let (fixed, late) = (cluster.app("fixed"), declare(&mut cluster, "late", |_| {}));
    cluster.run(Millis(20_000));
    let good = cluster.running(fixed);
    set_never_ready(&mut cluster, true);
    cluster.request(apply(app("fixed", 1).with_image("fixed:2")));
    cluster.run(Millis(35_000));
    set_never_ready(&mut cluster, false);
    assert!(is_served(&mut cluster, late));
    assert_eq!(cluster.running(fixed), good);
}

#[test]
fn the_limit_for_scaling_up_does_not_keep_an_app_at_zero() {
    let mut cluster = cluster_with_room_for(1);
    let up = Some(ScalingRate { replicas: 1, per: Millis(600_000) });
    let [limited, other] = ["limited", "other"].map(|name| declare(&mut cluster, name, |bounds| bounds.up = up));
    for app in [limited, other, limited] {
        assert!(is_served(&mut cluster, app));
    }
}

#[test]
fn requests_are_held_longer_while_room_changes_hands() {
    let mut cluster = cluster_with_room_for(1);
    let apps = ["first", "second", "third"].map(|name| declare(&mut cluster, name, |_| {}));
    let hold_time = |cluster: &TestCluster| cluster.agents[&NODE].routes[&apps[2]].0.terms.hold.time;
    assert!(is_served(&mut cluster, apps[0]));
    cluster.set_in_flight(1, |_| true);
    apps[1..].iter().for_each(|app| cluster.hold(NODE, *app, 1, 1));
    cluster.run(Millis(3_000));
    assert_eq!(hold_time(&cluster), HOLD_TIME, "no room is in sight");
    cluster.set_in_flight(0, |_| true);
    cluster.run(Millis(3_000));
    assert_eq!((counts(&cluster, apps), hold_time(&cluster)), ([0, 1, 0], Millis(60_000)));
}

#[test]
fn idle_replicas_yield_so_that_the_rest_stays_spread() {
    let mut cluster = cluster_with_room_for(2);
    cluster.join("n2", sized(1_000), Default::default());
    cluster.request(apply(AppSpec { spread: spread("node", 1, WhenFull::Refuse), ..spec("spread", |_| {}) }));
    let (wide, late) = (cluster.app("spread"), declare(&mut cluster, "late", |_| {}));
    grow(&mut cluster, wide, 4);
    cluster.run(Millis(3_000));
    let on_first: Vec<_> = cluster.agents[&NODE].replicas.keys().copied().collect();
    cluster.set_in_flight(0, |replica| on_first.contains(&replica.report.id));
    cluster.run(Millis(3_000));
    grow(&mut cluster, late, 2);
    for agent in cluster.agents.values() {
        assert_eq!(agent.replicas.values().filter(|one| one.report.app == wide && one.is_running()).count(), 1);
    }
}

#[test]
fn requests_are_held_longer_while_the_image_is_pulled() {
    for (pulls, expected) in [(false, HOLD_TIME), (true, Millis(60_000))] {
        let mut cluster = cluster_with_room_for(1);
        let web = declare(&mut cluster, "web", |bounds| bounds.idle_grace = Millis(3_000));
        assert!(is_served(&mut cluster, web));
        cluster.run(Millis(10_000));
        cluster.agents.values_mut().for_each(|agent| (agent.start_takes, agent.pulls) = (Millis(20_000), pulls));
        cluster.forward(NODE, web, 0, Default::default());
        cluster.hold(NODE, web, 1, 1);
        cluster.run(Millis(3_000));
        assert_eq!(cluster.agents[&NODE].routes[&web].0.terms.hold.time, expected);
    }
}

#[test]
fn requests_are_held_longer_when_a_node_could_not_launch_the_replica() {
    for (exit, expected) in [(ExitStatus::Code(1), HOLD_TIME), (ExitStatus::NotStarted, Millis(60_000))] {
        let mut cluster = cluster_with_room_for(1);
        let web = declare(&mut cluster, "web", |bounds| bounds.idle_grace = Millis(3_000));
        assert!(is_served(&mut cluster, web));
        cluster.run(Millis(10_000));
        set_never_ready(&mut cluster, true);
        cluster.hold(NODE, web, 1, 1);
        cluster.run(Millis(1_000));
        let (now, replica) = (cluster.now, cluster.running(web)[0]);
        cluster.agents.get_mut(&NODE).expect("it has joined").end(now, replica, exit, "crash_loop", "it failed");
        cluster.run(Millis(1_000));
        assert_eq!(cluster.agents[&NODE].routes[&web].0.terms.hold.time, expected);
    }
}

#[test]
fn a_retry_asks_a_sample_of_the_nodes_and_explain_asks_all() {
    let mut cluster = TestCluster::new(Config::default());
    let nodes = [1, 2, 3, 4, 5].map(|number| cluster.join(&format!("n{number}"), sized(100), Default::default()));
    cluster.request(apply(app("web", 1)));
    cluster.run(Millis(5_000));
    let web = cluster.app("web");
    let summary = |cluster: &TestCluster| {
        cluster.core.view().app(web).and_then(|row| row.unplaced).expect("it fits nowhere").text
    };

    cluster.set_disk_full(nodes[4], true);
    cluster.run(Millis(3_000));
    assert!(summary(&cluster).contains("5 with too little memory"), "{}", summary(&cluster));
    let explained = format!("{:?}", cluster.core.view().explain_app(web));
    assert!(explained.contains("1 node (n5) with a full disk"), "{explained}");

    cluster.set_disk_full(nodes[0], true);
    cluster.run(Millis(3_000));
    assert!(summary(&cluster).contains("2 with a full disk, 3 with too little memory"), "{}", summary(&cluster));
}
