//! A start in the background that does not get ready keeps no request waiting, and is not ended for one.

use super::*;

/// Returns a cluster in which all standby replicas of `web` have missed their database, which is back now.
fn cluster_with_broken_standby(room: u64, replicas: u32, age: Millis) -> (TestCluster, AppId) {
    let (mut cluster, web) = cluster_with(room, |bounds| bounds.standby.replicas = 0);
    cluster.agents.get_mut(&NODE).expect("it joined").never_ready = true;
    cluster.request(apply(spec("web", |bounds| bounds.standby.replicas = replicas)));
    cluster.run(age);
    cluster.agents.get_mut(&NODE).expect("it joined").never_ready = false;
    assert_eq!(cluster.running(web).len(), replicas as usize);
    (cluster, web)
}

#[test]
fn requests_get_another_replica_beside_it() {
    for (replicas, age, wait, has_new_leader) in
        [(1, 60_000, 2_000, false), (3, 60_000, 3_000, false), (1, 3_000, 10_000, false), (1, 60_000, 2_000, true)]
    {
        let (mut cluster, web) = cluster_with_broken_standby(20, replicas, Millis(age));
        let broken = cluster.running(web);
        if has_new_leader {
            cluster.elect_leader();
            cluster.run(Millis(5_000));
        }
        cluster.hold(NODE, web, 1, 1);
        cluster.run(Millis(wait));
        assert_eq!(counts(&cluster, web).0, 1, "{replicas} of {age} ms: {}", explanation(&cluster, web));
        assert!(broken.iter().all(|id| cluster.running(web).contains(id)), "they may be running a migration");
    }
}

#[test]
fn it_does_not_count_towards_min_or_the_demand() {
    let (mut cluster, web) = cluster_with_broken_standby(20, 2, Millis(60_000));
    cluster.request(apply(spec("web", |bounds| bounds.min = 1)));
    cluster.run(Millis(5_000));
    assert_eq!(counts(&cluster, web).0, 1, "{}", explanation(&cluster, web));
    cluster.set_in_flight(3, |replica| replica.report.ready);
    cluster.run(Millis(5_000));
    assert_eq!(counts(&cluster, web).0, 3, "{}", explanation(&cluster, web));
}

#[test]
fn on_a_full_node_the_second_start_yields_and_not_the_first() {
    let (mut cluster, web) = cluster_with_broken_standby(2, 1, Millis(60_000));
    let first = cluster.running(web);
    cluster.request(apply(spec("other", |bounds| bounds.standby.replicas = 0)));
    cluster.run(Millis(20_000));
    let other = cluster.app("other");
    cluster.agents.get_mut(&NODE).expect("it joined").never_ready = true;
    cluster.hold(NODE, web, 1, 1);
    cluster.run(Millis(2_000));
    assert_eq!(cluster.running(web).len(), 2);
    cluster.hold(NODE, other, 1, 1);
    cluster.run(Millis(9_000));
    assert_eq!((cluster.running(web), cluster.running(other).len()), (first, 1));
}

#[test]
fn young_or_working_start_gets_no_second_one() {
    type Change = fn(&mut FakeReplica);
    let changes: [(u64, Change); 3] = [
        (2_000, |_| {}),
        (60_000, |replica| replica.report.busy_mark = true),
        (60_000, |replica| replica.report.used.cpu.0 = 900),
    ];
    for (age, change) in changes {
        let (mut cluster, web) = cluster_with_broken_standby(20, 1, Millis(age));
        cluster.agents.get_mut(&NODE).expect("it joined").replicas.values_mut().for_each(change);
        cluster.run(Millis(2_000));
        cluster.hold(NODE, web, 1, 1);
        cluster.run(Millis(3_000));
        assert_eq!(cluster.running(web).len(), 1, "{age} ms: {}", explanation(&cluster, web));
    }
}

#[test]
fn standby_is_filled_only_after_the_requests_that_waited_for_a_start() {
    let (mut cluster, web) = cluster_with(20, |bounds| bounds.standby.replicas = 0);
    cluster.agents.get_mut(&NODE).expect("it joined").start_takes = Millis(6_000);
    cluster.request(apply(spec("web", |bounds| bounds.standby.replicas = 1)));
    cluster.run(Millis(1_000));
    cluster.hold(NODE, web, 1, 1);
    cluster.run(Millis(6_000));
    assert_eq!((counts(&cluster, web), cluster.running(web).len()), ((1, 0), 1));
    cluster.hold(NODE, web, 0, 0);
    cluster.set_in_flight(1, |_| true);
    cluster.run(Millis(2_000));
    assert_eq!(cluster.running(web).len(), 2);
}

#[test]
fn it_gives_way_to_requests_when_it_has_the_only_place() {
    let (mut cluster, web) = cluster_with_broken_standby(20, 1, Millis(60_000));
    cluster.request(apply(spec("web", |bounds| (bounds.max, bounds.standby.replicas) = (1, 1))));
    let broken = cluster.running(web);
    cluster.run(Millis(10_000));
    assert_eq!(cluster.running(web), broken);
    cluster.hold(NODE, web, 1, 1);
    cluster.run(Millis(4_000));
    assert_eq!((counts(&cluster, web).0, cluster.running(web).len()), (1, 1), "{}", explanation(&cluster, web));
}
