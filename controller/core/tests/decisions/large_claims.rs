//! Several small replicas end for a larger one, and other apps want each piece of their room.

use bellows_core::ids::AppId;
use bellows_core::input::Request;
use bellows_core::model::command::MetricUpdate;
use bellows_types::app::{MetricSource, MetricValue};
use bellows_types::{AppSpec, Millis};

use crate::metrics::{with_long_grace, worker};
use crate::room::{NODE, cluster_with_room_for, counts, declare, is_served, spec};
use crate::support::TestCluster;
use crate::support::app::{app, apply, sized};

fn declare_worker(cluster: &mut TestCluster, name: &str, priority: i32) -> AppId {
    let spec = AppSpec { name: name.to_owned(), ..worker(MetricSource::Pushed { max_age: Millis(600_000) }, None) };
    cluster.request(apply(with_long_grace(AppSpec { priority, ..spec })));
    cluster.app(name)
}

pub fn set_backlog(cluster: &mut TestCluster, app: &str, jobs: u64) {
    let (tenant, app, name) = ("default".to_owned(), app.to_owned(), "backlog".to_owned());
    cluster.request(Request::SetMetric(MetricUpdate { tenant, app, name, value: MetricValue::whole(jobs) }));
    cluster.run(Millis(3_000));
}

/// Returns a node on which `large` needs all four places and a worker waits. Three are free, and the last one will be in 20 s.
fn with_one_slow_victim(is_wake: bool, is_victim_a_worker: bool) -> (TestCluster, [AppId; 2]) {
    let mut cluster = cluster_with_room_for(4);
    let waiting = declare_worker(&mut cluster, "waiting", -1);
    for number in u32::from(is_victim_a_worker)..4 {
        let idle = declare(&mut cluster, &format!("idle-{number}"), |bounds| bounds.max = 1);
        assert!(is_served(&mut cluster, idle));
    }
    if is_victim_a_worker {
        declare_worker(&mut cluster, "idle-0", 0);
        [1, 0].into_iter().for_each(|jobs| set_backlog(&mut cluster, "idle-0", jobs));
    }
    set_backlog(&mut cluster, "waiting", 90);
    cluster.run(Millis(10_000));
    cluster.agents.entry(NODE).or_default().stop_takes = Millis(20_000);
    let large = if is_wake { spec("large", |bounds| bounds.max = 1) } else { app("large", 1) };
    cluster.request(apply(large.with_resources(sized(2_000))));
    let [large, slow] = ["large", "idle-0"].map(|name| cluster.app(name));
    cluster.hold(NODE, large, is_wake.into(), is_wake.into());
    cluster.run(Millis(1_000));
    let agent = cluster.agents.entry(NODE).or_default();
    agent.stop_takes = Millis(0);
    for replica in agent.replicas.values_mut().filter(|one| one.report.app != slow) {
        replica.ends_at.as_mut().expect("it is stopping").0 = cluster.now;
    }
    cluster.run(Millis(1_000));
    (cluster, [large, waiting])
}

#[test]
fn the_room_stays_kept_while_a_spare_worker_finishes_a_job() {
    let (mut cluster, apps) = with_one_slow_victim(true, true);
    cluster.run(Millis(20_000));
    assert_eq!(counts(&cluster, apps), [1, 0]);
}

#[test]
fn a_wake_of_the_same_rank_takes_no_piece_of_a_booking() {
    let (mut cluster, apps) = with_one_slow_victim(false, false);
    let small = cluster.app("idle-1");
    assert!(!is_served(&mut cluster, small));
    cluster.run(Millis(10_000));
    assert_eq!(counts(&cluster, apps), [1, 0]);
}

#[test]
fn room_that_stays_too_small_goes_to_others() {
    let (mut cluster, apps) = with_one_slow_victim(false, false);
    cluster.request(apply(AppSpec { priority: 1, ..app("important", 1) }));
    cluster.run(Millis(25_000));
    assert_eq!(counts(&cluster, apps), [0, 3]);
}

#[test]
fn a_new_leader_keeps_the_room_against_later_claims() {
    for is_wake in [true, false] {
        let (mut cluster, [large, waiting]) = with_one_slow_victim(is_wake, false);
        cluster.request(apply(app("later", 2)));
        cluster.run(Millis(1_000));
        cluster.elect_leader();
        cluster.connect(NODE);
        cluster.run(Millis(19_000));
        assert_eq!(counts(&cluster, [large, waiting, cluster.app("later")]), [1, 0, 0], "wake: {is_wake}");
    }
}

#[test]
fn small_wakes_and_a_large_one_get_their_room_in_turn() {
    let mut cluster = cluster_with_room_for(12);
    for number in 0..12 {
        let idle = declare(&mut cluster, &format!("idle-{number}"), |_| ());
        assert!(is_served(&mut cluster, idle));
    }
    cluster.request(apply(spec("large", |bounds| bounds.max = 1).with_resources(sized(1_500))));
    let large = cluster.app("large");
    let small =
        [0, 1, 2, 3, 4, 5].map(|number| declare(&mut cluster, &format!("small-{number}"), |bounds| bounds.max = 1));
    cluster.run(Millis(6_000));
    cluster.agents.entry(NODE).or_default().stop_takes = Millis(3_000);
    cluster.hold(NODE, large, 1, 1);
    cluster.run(Millis(1_000));
    // One victim of the large app ends long before the others.
    let replicas = cluster.agents.entry(NODE).or_default().replicas.values_mut();
    replicas.filter_map(|one| one.ends_at.as_mut()).next().expect("a replica is stopping").0 = cluster.now;
    for app in small {
        cluster.hold(NODE, app, 1, 1);
        cluster.run(Millis(500));
    }
    assert_eq!(counts(&cluster, [large]), [1]);
    cluster.run(Millis(4_000));
    assert_eq!(counts(&cluster, small), [1; 6]);
}

#[test]
fn a_lost_node_that_returns_keeps_the_room() {
    let (mut cluster, apps) = with_one_slow_victim(false, false);
    cluster.agents.entry(NODE).or_default().silent = true;
    cluster.disconnect(NODE);
    cluster.run(Millis(8_000));
    cluster.wake(NODE);
    cluster.run(Millis(12_000));
    assert_eq!(counts(&cluster, apps), [1, 0]);
}

#[test]
fn explain_names_the_app_that_gets_the_room_of_a_node() {
    let (cluster, _) = with_one_slow_victim(true, false);
    let answers = format!("{:?}", cluster.core.view().explain_node(NODE));
    assert!(
        answers.contains("reserved for app default/large, for which other replicas are being stopped"),
        "{answers}"
    );
}

#[test]
fn a_small_wake_prefers_an_idle_replica_on_a_node_where_no_larger_one_waits() {
    let mut cluster = cluster_with_room_for(3);
    for number in 0..4 {
        if number == 3 {
            cluster.join("n2", sized(500), Default::default());
        }
        let idle = declare(&mut cluster, &format!("idle-{number}"), |_| ());
        assert!(is_served(&mut cluster, idle));
        cluster.run(Millis(6_000));
    }
    cluster.agents.entry(NODE).or_default().stop_takes = Millis(40_000);
    cluster.request(apply(spec("large", |_| ()).with_resources(sized(1_000))));
    cluster.hold(NODE, cluster.app("large"), 1, 1);
    cluster.run(Millis(1_000));
    let small = declare(&mut cluster, "small", |_| ());
    assert!(is_served(&mut cluster, small));
}

#[test]
fn a_later_app_gets_an_idle_replica_that_a_delayed_claim_does_not_need() {
    for (large_cpu, later_cpu) in [(1_500, 500), (1_200, 600)] {
        let mut cluster = cluster_with_room_for(4);
        let spare = worker(MetricSource::Pushed { max_age: Millis(600_000) }, None);
        cluster.request(apply(with_long_grace(spare.with_resources(sized(1_000)))));
        [1, 0].into_iter().for_each(|jobs| set_backlog(&mut cluster, "worker", jobs));
        let idle = declare(&mut cluster, "idle", |_| ());
        assert!(is_served(&mut cluster, idle));
        cluster.run(Millis(10_000));
        cluster.agents.entry(NODE).or_default().stop_takes = Millis(30_000);
        cluster.request(apply(app("large", 1).with_resources(sized(large_cpu))));
        cluster.run(Millis(8_000));
        cluster.agents.entry(NODE).or_default().stop_takes = Millis(0);
        cluster.request(apply(app("later", 1).with_resources(sized(later_cpu))));
        let apps = ["large", "later"].map(|name| cluster.app(name));
        cluster.run(Millis(2_000));
        assert_eq!(counts(&cluster, apps), [0, 1]);
        cluster.run(Millis(22_000));
        assert_eq!(counts(&cluster, apps), [1, 1]);
    }
}
