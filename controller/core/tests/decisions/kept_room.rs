//! Room that is kept for an app counts for agents, rebalancing and moves of volumes as it does for placement.

mod larger_revisions;
mod revisions_that_never_ran;

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_core::input::{ExitStatus, ImageReport, Input, Request};
use bellows_core::model::command::Outcome;
use bellows_types::app::{Constraint, ConstraintOperator, Scale, ScalingPolicy};
use bellows_types::capacity::AppBooking;
use bellows_types::{AppSpec, Millis};

use crate::restored_volumes::{apply_with_new_volume, db, set_file, shared_db};
use crate::support::TestCluster;
use crate::support::app::{app, apply, digest, elastic, resources, scale};

const HOME: NodeId = NodeId(1);

/// Returns a cluster whose only node has room for four replicas.
fn cluster() -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(2_000, 8_192), [("first".to_owned(), "yes".to_owned())].into());
    cluster.run(Millis(100));
    cluster
}

/// Returns an app that wants all of the first node, and runs on no other.
fn waiting() -> AppSpec {
    let first = Constraint { label: "first".to_owned(), operator: ConstraintOperator::Exists, values: Vec::new() };
    AppSpec { constraints: vec![first], ..app("waiting", 4) }
}

fn shared(replicas: u32) -> AppSpec {
    AppSpec { scale: Scale::Fixed { replicas }, ..shared_db("one") }
}

fn count(cluster: &TestCluster, name: &str) -> usize {
    cluster.running(cluster.app(name)).len()
}

fn crash(cluster: &mut TestCluster, name: &str, replicas: usize) {
    let now = cluster.now;
    for replica in cluster.running(cluster.app(name)).into_iter().take(replicas) {
        cluster.agents.entry(HOME).or_default().end(now, replica, ExitStatus::Code(1), "crashed", "it has crashed");
    }
}

fn add_target(cluster: &mut TestCluster, cpu: u64) -> NodeId {
    let target = cluster.join("n2", resources(cpu, 8_192), Default::default());
    cluster.run(Millis(100));
    set_file(cluster, target, None);
    target
}

fn move_volume(cluster: &mut TestCluster) -> Option<Outcome> {
    cluster.request(Request::MoveVolume { key: "default/data".to_owned(), node: None })
}

#[test]
fn an_app_gets_the_room_of_all_its_crashed_replicas_back() {
    let declarations: [fn(&mut TestCluster); 2] =
        [|cluster| apply_with_new_volume(cluster, shared(3)), |cluster| drop(cluster.request(apply(app("db", 3))))];
    for (declare, crashed) in declarations.into_iter().flat_map(|one| [(one, 2), (one, 3)]) {
        let mut cluster = cluster();
        declare(&mut cluster);
        cluster.run(Millis(8_000));
        cluster.request(apply(waiting()));
        cluster.run(Millis(8_000));
        crash(&mut cluster, "db", crashed);
        // This one may start again, but not in the room of the others.
        crash(&mut cluster, "waiting", 1);
        cluster.run(Millis(60_000));
        assert_eq!((count(&cluster, "db"), count(&cluster, "waiting")), (3, 1), "{crashed}");
    }
}

#[test]
fn room_is_released_when_the_replacement_starts_on_another_node() {
    let mut cluster = cluster();
    cluster.request(apply(app("db", 1)));
    cluster.request(apply(waiting()));
    cluster.run(Millis(8_000));
    cluster.join("n2", resources(500, 8_192), Default::default());
    crash(&mut cluster, "db", 1);
    cluster.run(Millis(8_000));
    assert_eq!((count(&cluster, "db"), count(&cluster, "waiting")), (1, 4));
    assert_eq!(cluster.agents[&HOME].facts.bookings, []);
}

#[test]
fn agents_know_the_room_that_a_move_needs() {
    for priority in [0, 1] {
        let mut cluster = cluster();
        apply_with_new_volume(&mut cluster, db("one"));
        let target = add_target(&mut cluster, 500);
        let policy = elastic(0, 1, Millis(2_000), vec![ScalingPolicy::Concurrency { target: 5 }]);
        cluster.request(apply(AppSpec { scale: Scale::Auto(policy), priority, ..app("web", 0) }));
        let web = cluster.app("web");
        for (held, time) in [(1, 1_000), (0, 15_000)] {
            cluster.hold(target, web, held, 1);
            cluster.run(Millis(time));
        }
        let Some(Outcome::Operation { id }) = move_volume(&mut cluster) else { panic!("the move was refused") };
        cluster.run(Millis(100));
        let expected = [AppBooking { app: cluster.app("db"), total: db("one").resources(), sources: Vec::new() }];
        assert_eq!(cluster.agents[&target].facts.bookings, expected);
        cluster.agents.entry(target).or_default().facts.bookings.clear();
        cluster.elect_leader();
        cluster.run(Millis(3_000));
        assert_eq!(cluster.agents[&target].facts.bookings, expected);
        cluster.request(Request::CancelOperation { id });
        cluster.run(Millis(3_000));
        assert_eq!(cluster.agents[&target].facts.bookings, []);
    }
}

#[test]
fn a_move_needs_room_for_all_replicas() {
    let mut cluster = cluster();
    apply_with_new_volume(&mut cluster, shared(4));
    cluster.run(Millis(8_000));
    add_target(&mut cluster, 1_000);
    let outcome = move_volume(&mut cluster);
    assert!(format!("{outcome:?}").contains("for the app's 4 replicas"), "{outcome:?}");
    cluster.request(scale("db", 2));
    assert!(matches!(move_volume(&mut cluster), Some(Outcome::Operation { .. })));
}

#[test]
fn a_move_stops_no_app_until_the_target_has_its_image() {
    let mut cluster = cluster();
    apply_with_new_volume(&mut cluster, db("one"));
    cluster.run(Millis(8_000));
    cluster.accept(Request::RaiseFeatureLevel { offered: bellows_types::feature_level::LATEST });
    let (node, image) = (add_target(&mut cluster, 2_000), db("one").template.main.image_digest);
    let session = cluster.agents[&node].session.expect("it is connected");
    let pulls = [(image.clone(), "the disk is full".to_owned())].into();
    cluster.step(Input::Images { node, session, report: ImageReport { pulls, ..ImageReport::default() } });
    move_volume(&mut cluster);
    cluster.run(Millis(60_000));
    assert_eq!((count(&cluster, "db"), &cluster.kept_images[&node]), (1, &vec![image.clone()]));

    cluster.step(Input::Images {
        node,
        session,
        report: ImageReport { ready: [image].into(), ..ImageReport::default() },
    });
    cluster.run(Millis(8_000));
    assert_eq!((count(&cluster, "db"), cluster.tasks.len()), (0, 1));
}

#[test]
fn a_new_volume_is_not_put_into_the_room_that_a_move_needs() {
    let mut cluster = cluster();
    apply_with_new_volume(&mut cluster, db("one").with_resources(resources(2_000, 128)));
    cluster.run(Millis(8_000));
    add_target(&mut cluster, 2_000);
    assert!(matches!(move_volume(&mut cluster), Some(Outcome::Operation { .. })));
    let mut other = AppSpec { name: "other".to_owned(), ..db("one") };
    other.template.main.mounts.volumes[0].name = "other".to_owned();
    other.volume_sizes = [("other".to_owned(), other.volume_size("data"))].into();
    let outcome = cluster.request(apply(other));
    assert!(format!("{outcome:?}").contains("n2 has too little free CPU or memory"), "{outcome:?}");
    assert!(format!("{outcome:?}").contains("reserved for other apps (see `bellows explain n2`)"), "{outcome:?}");
    let explained = format!("{:?}", cluster.core.view().explain_node(NodeId(2)));
    assert!(explained.contains("2000m CPU and 128 MiB memory are reserved for app default/db"), "{explained}");
}

#[test]
fn the_room_that_rebalancing_frees_for_a_volume_goes_to_its_app() {
    let mut cluster = cluster();
    apply_with_new_volume(&mut cluster, db("one").with_resources(resources(1_500, 128)));
    for request in [scale("db", 0), apply(app("web", 4)), apply(waiting()), scale("db", 1)] {
        cluster.request(request);
        cluster.run(Millis(8_000));
    }
    assert_eq!(count(&cluster, "db"), 0);
    add_target(&mut cluster, 2_000);
    cluster.run(Millis(90_000));
    assert_eq!((count(&cluster, "db"), count(&cluster, "web")), (1, 4));
}

#[test]
fn nothing_moves_for_a_volume_unless_all_that_must_leave_have_a_place() {
    let mut cluster = cluster();
    apply_with_new_volume(&mut cluster, db("one").with_resources(resources(1_500, 128)));
    for request in [scale("db", 0), apply(app("web", 4)), scale("db", 1)] {
        cluster.request(request);
        cluster.run(Millis(8_000));
    }
    let before = cluster.running(cluster.app("web"));
    add_target(&mut cluster, 1_000);
    // Later it is filled because it is empty.
    cluster.run(Millis(8_000));
    assert_eq!(cluster.running(cluster.app("web")), before);
    assert_eq!(cluster.agents[&HOME].facts.bookings, []);
}

#[test]
fn a_move_needs_room_for_a_rollback() {
    let mut cluster = cluster();
    apply_with_new_volume(&mut cluster, db("one").with_resources(resources(2_000, 128)));
    cluster.run(Millis(8_000));
    add_target(&mut cluster, 1_000);
    cluster.request(apply(db("two")));
    let outcome = move_volume(&mut cluster);
    assert!(format!("{outcome:?}").contains("last good revision"), "{outcome:?}");
    cluster.run(Millis(30_000));
    assert!(matches!(move_volume(&mut cluster), Some(Outcome::Operation { .. })));
}

#[test]
fn no_room_is_kept_on_a_node_that_the_app_may_no_longer_use() {
    let mut cluster = cluster();
    cluster.agents.entry(HOME).or_default().crashes = Some((digest("bad"), Millis(300)));
    cluster.request(apply(app("db", 1).with_image("bad")));
    cluster.request(apply(waiting()));
    cluster.run(Millis(10_000));
    assert_eq!(count(&cluster, "waiting"), 3);
    let mut constraints = waiting().constraints;
    constraints[0].operator = ConstraintOperator::NotExists;
    cluster.request(apply(AppSpec { constraints, ..app("db", 1) }));
    cluster.run(Millis(1_000));
    assert_eq!(count(&cluster, "waiting"), 4);
}

#[test]
fn an_app_does_not_grow_into_the_room_that_is_kept_for_an_equal() {
    let mut cluster = cluster();
    cluster.agents.entry(HOME).or_default().crashes = Some((digest("bad"), Millis(300)));
    cluster.request(apply(app("db", 1).with_resources(resources(1_500, 128))));
    cluster.request(apply(app("web", 1).with_image("bad")));
    cluster.run(Millis(8_000));
    crash(&mut cluster, "db", 1);
    cluster.run(Millis(100));
    cluster.request(apply(app("web", 1).with_resources(resources(1_000, 128))));
    cluster.run(Millis(60_000));
    assert_eq!((count(&cluster, "db"), count(&cluster, "web")), (1, 0));
}

#[test]
fn the_agent_knows_before_a_replica_with_a_volume_ends_that_it_is_replaced() {
    let mut cluster = cluster();
    cluster.agents.entry(HOME).or_default().stop_takes = Millis(5_000);
    apply_with_new_volume(&mut cluster, db("one"));
    cluster.run(Millis(8_000));
    cluster.request(apply(db("two")));
    let sources = cluster.running(cluster.app("db"));
    let expected = [AppBooking { app: cluster.app("db"), total: db("one").resources(), sources }];
    for _ in 0..8 {
        cluster.run(Millis(500));
        assert_eq!(cluster.agents[&HOME].facts.bookings, expected);
    }
    cluster.run(Millis(5_000));
    assert_eq!((count(&cluster, "db"), cluster.agents[&HOME].facts.bookings.len()), (1, 0));
}
