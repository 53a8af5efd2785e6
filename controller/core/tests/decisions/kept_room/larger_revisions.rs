//! An app with a volume stops only for a revision that can start in its place, and then keeps the room for it.

use super::*;

fn larger(cpu: u64) -> AppSpec {
    db("two").with_resources(resources(cpu, 128))
}

/// Returns a node with `db` and `other`, whose replicas need 5 s to stop.
fn beside(other: AppSpec) -> TestCluster {
    let mut cluster = cluster();
    cluster.agents.entry(HOME).or_default().stop_takes = Millis(5_000);
    apply_with_new_volume(&mut cluster, db("one"));
    cluster.request(apply(other));
    cluster.run(Millis(8_000));
    cluster
}

fn serves(cluster: &TestCluster, image: &str) -> bool {
    let mut replicas = cluster.agents[&HOME].replicas.values();
    replicas.any(|one| one.is_running() && one.report.ready && !one.report.parked && one.report.digest == digest(image))
}

#[test]
fn the_additional_room_is_kept_while_the_old_replica_stops() {
    for disturb in
        [|_: &mut TestCluster| {}, TestCluster::elect_leader, |cluster: &mut TestCluster| cluster.disconnect(HOME)]
    {
        let mut cluster = beside(app("web", 0));
        cluster.request(apply(larger(1_500)));
        cluster.run(Millis(1_000));
        cluster.request(scale("web", 4));
        disturb(&mut cluster);
        cluster.run(Millis(2_000));
        let sources = cluster.running(cluster.app("db"));
        let kept = AppBooking { app: cluster.app("db"), total: larger(1_500).resources(), sources };
        assert_eq!(cluster.agents[&HOME].facts.bookings, [kept]);
        cluster.run(Millis(10_000));
        assert_eq!((serves(&cluster, "two"), count(&cluster, "web")), (true, 1));
    }
}

#[test]
fn the_old_replica_serves_while_the_new_one_cannot_start() {
    let mut constraints = waiting().constraints;
    constraints[0].operator = ConstraintOperator::NotExists;
    for (next, cause) in
        [(larger(2_000), "no capacity for 2000m"), (AppSpec { constraints, ..db("two") }, "`constraints`")]
    {
        let mut cluster = beside(app("web", 1));
        let old = cluster.running(cluster.app("db"));
        cluster.request(apply(next));
        cluster.request(apply(waiting()));
        cluster.run(Millis(30_000));
        cluster.elect_leader();
        cluster.run(Millis(30_000));
        assert_eq!((serves(&cluster, "one"), count(&cluster, "waiting")), (true, 2));
        let settled = format!("{:?}", cluster.core.view().settled(cluster.app("db"), cluster.generation("db")));
        assert!(settled.contains("the old replica keeps running") && settled.contains(cause), "{settled}");
        cluster.request(apply(db("one")));
        cluster.run(Millis(10_000));
        assert_eq!(cluster.running(cluster.app("db")), old);
    }
}

#[test]
fn the_release_goes_on_when_room_is_freed() {
    let mut cluster = beside(app("web", 3));
    cluster.request(apply(larger(1_000)));
    cluster.run(Millis(10_000));
    cluster.request(scale("web", 2));
    cluster.run(Millis(20_000));
    assert!(serves(&cluster, "two"));
}

#[test]
fn only_the_additional_room_is_preempted() {
    for max_per_node in [None, Some(1)] {
        let mut cluster = beside(AppSpec { priority: -1, ..app("web", 3) });
        let before = cluster.running(cluster.app("web"));
        cluster.request(apply(AppSpec { max_per_node, ..larger(1_500) }));
        cluster.run(Millis(5_000));
        assert!(serves(&cluster, "one"));
        cluster.run(Millis(20_000));
        assert!(serves(&cluster, "two"));
        assert_eq!(cluster.running(cluster.app("web")), before[..1]);
    }
}

#[test]
fn rebalancing_frees_the_additional_room() {
    let mut cluster = beside(app("web", 3));
    cluster.request(apply(waiting()));
    cluster.request(apply(larger(2_000)));
    add_target(&mut cluster, 2_000);
    cluster.run(Millis(90_000));
    assert_eq!((serves(&cluster, "two"), count(&cluster, "web")), (true, 3));
}

#[test]
fn a_release_that_waits_is_rolled_back_without_a_restart() {
    let mut cluster = beside(app("web", 3));
    let old = cluster.running(cluster.app("db"));
    cluster.request(apply(AppSpec { rollback_after: Some(Millis(20_000)), ..larger(1_000) }));
    cluster.run(Millis(30_000));
    assert_eq!(cluster.core.model().apps[&cluster.app("db")].current.spec.template.main.image, "one");
    assert_eq!(cluster.running(cluster.app("db")), old);
}

#[test]
fn ingresses_keep_the_ports_of_the_old_replica_while_it_serves() {
    let mut cluster = beside(app("web", 3));
    let mut next = larger(1_000);
    next.template.network.ports[0].port += 1;
    cluster.request(apply(next.clone()));
    let id = cluster.app("db");
    let other = add_target(&mut cluster, 100);
    assert_eq!(cluster.agents[&other].published[&id].ports, db("one").ports());
    cluster.elect_leader();
    for silent in [true, false] {
        cluster.agents.entry(HOME).or_default().silent = silent;
        cluster.run(Millis(2_000));
        assert_eq!(cluster.agents[&other].published[&id].ports, db("one").ports());
    }
    cluster.request(scale("web", 2));
    cluster.run(Millis(20_000));
    assert_eq!(cluster.agents[&HOME].published[&id].ports, next.ports());
}

#[test]
fn nothing_moves_for_a_revision_that_may_not_use_the_node() {
    let mut cluster = beside(app("web", 3));
    let before = cluster.running(cluster.app("web"));
    let mut constraints = waiting().constraints;
    constraints[0].operator = ConstraintOperator::NotExists;
    cluster.request(apply(AppSpec { constraints, ..larger(1_000) }));
    add_target(&mut cluster, 2_000);
    // Later it is filled because it is empty.
    cluster.run(Millis(8_000));
    assert_eq!(cluster.running(cluster.app("web")), before);
}

#[test]
fn an_app_that_fills_its_node_can_get_a_volume() {
    let mut cluster = cluster();
    cluster.request(apply(app("db", 1).with_resources(resources(2_000, 128))));
    cluster.run(Millis(8_000));
    apply_with_new_volume(&mut cluster, larger(2_000));
    cluster.run(Millis(8_000));
    assert!(serves(&cluster, "two"));
}

#[test]
fn the_old_replica_serves_while_the_disk_is_full() {
    let mut cluster = beside(app("web", 0));
    cluster.set_disk_full(HOME, true);
    cluster.request(apply(db("two")));
    cluster.run(Millis(5_000));
    cluster.elect_leader();
    cluster.run(Millis(10_000));
    assert!(serves(&cluster, "one"));
    assert!(format!("{:?}", cluster.core.view().explain_app(cluster.app("db"))).contains("has a full disk"));
    cluster.set_disk_full(HOME, false);
    cluster.run(Millis(10_000));
    assert!(serves(&cluster, "two"));
}
