//! Releases on a full cluster, while another app or the released one waits for room.

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_core::input::{ExitStatus, Input, Request};
use bellows_core::model::command::{MetricUpdate, Outcome};
use bellows_core::task::TaskResult;
use bellows_types::app::{MetricSource, MetricValue, Scale, ScalingPolicy};
use bellows_types::volume::{HeldVolume, VolumeFileState};
use bellows_types::{AppSpec, Bytes, Millis, VolumeGeneration};

use crate::jobs::{attempts, exit};
use crate::metrics::worker;
use crate::release_rules::migrating;
use crate::restored::restore;
use crate::restored_volumes::{apply_with_new_volume, db, report_files, set_file, shared_db};
use crate::room::cluster_with_room_for;
use crate::support::TestCluster;
use crate::support::app::{app, apply, digest, elastic, resources, route, scale};

const NODE: NodeId = NodeId(1);

/// Returns a node with room for six replicas. An app that is declared first wants none yet.
fn cluster() -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(3_000, 8_192), Default::default());
    cluster.agents.entry(NODE).or_default().stop_takes = Millis(2_000);
    cluster.request(apply(app("waiting", 0)));
    cluster
}

fn fill(cluster: &mut TestCluster, priority: i32) {
    cluster.run(Millis(8_000));
    cluster.request(apply(AppSpec { priority, ..app("waiting", 10) }));
    cluster.run(Millis(8_000));
}

fn web(image: &str, replicas: u32) -> AppSpec {
    app("web", replicas).with_image(image)
}

fn running(cluster: &TestCluster, image: &str) -> usize {
    let replicas = cluster.agents[&NODE].replicas.values();
    replicas.filter(|one| one.is_running() && one.report.digest == digest(image)).count()
}

/// Declares `web` at zero replicas, lets one request arrive at the node, and waits for 15 s.
fn wake_once(cluster: &mut TestCluster, node: NodeId, idle_grace: Millis) {
    let policy = elastic(0, 1, idle_grace, vec![ScalingPolicy::Concurrency { target: 5 }]);
    cluster.request(apply(AppSpec { scale: Scale::Auto(policy), ..app("web", 0) }));
    let web = cluster.app("web");
    cluster.hold(node, web, 1, 1);
    cluster.run(Millis(1_000));
    cluster.hold(node, web, 0, 1);
    cluster.run(Millis(15_000));
}

const MEANWHILE: [fn(&mut TestCluster); 3] = [|_| {}, TestCluster::elect_leader, |cluster| cluster.disconnect(NODE)];

#[test]
fn an_app_with_a_volume_keeps_its_room_in_a_release() {
    for (priority, disturb) in [0, -1].into_iter().flat_map(|priority| MEANWHILE.map(|one| (priority, one))) {
        let mut cluster = cluster();
        apply_with_new_volume(&mut cluster, db("one"));
        fill(&mut cluster, priority);
        let others = cluster.running(cluster.app("waiting"));
        cluster.request(apply(db("two")));
        cluster.run(Millis(1_000));
        disturb(&mut cluster);
        cluster.run(Millis(20_000));
        assert_eq!((running(&cluster, "two"), cluster.running(cluster.app("waiting"))), (1, others));
    }
}

#[test]
fn an_app_with_a_volume_preempts_only_for_the_room_by_which_it_grows() {
    let mut cluster = cluster();
    apply_with_new_volume(&mut cluster, db("one"));
    fill(&mut cluster, -1);
    let others = cluster.running(cluster.app("waiting"));
    cluster.request(apply(db("two").with_resources(resources(1_000, 128))));
    for _ in 0..30 {
        cluster.run(Millis(500));
        assert!(cluster.running(cluster.app("waiting")).iter().all(|replica| others.contains(replica)));
    }
    assert_eq!((running(&cluster, "two"), cluster.running(cluster.app("waiting")).len()), (1, 4));
}

#[test]
fn an_app_keeps_its_room_while_its_volume_is_restored() {
    let shared = AppSpec { scale: Scale::Fixed { replicas: 3 }, ..shared_db("one") };
    for ((spec, replicas), disturb) in
        [(db("one"), 1), (shared, 3)].iter().flat_map(|app| MEANWHILE.map(|one| (app, one)))
    {
        let mut cluster = cluster();
        apply_with_new_volume(&mut cluster, spec.clone());
        fill(&mut cluster, 0);
        let (key, size) = ("default/data".to_owned(), Bytes(32 << 20));
        let outcome = cluster.request(Request::RestoreVolume { key, node: None, size, upload: 1, is_backup: true });
        assert!(matches!(outcome, Some(Outcome::Operation { .. })), "{outcome:?}");
        let (upload, _) = cluster.tasks.pop_first().expect("the node waits for the data");
        cluster.step(Input::TaskEnded { id: upload, result: TaskResult::Done });
        cluster.run(Millis(8_000));
        assert_eq!(running(&cluster, "one"), 0);
        disturb(&mut cluster);
        cluster.run(Millis(3_000));
        let restored = cluster.core.model().volumes["default/data"].generation;
        set_file(&mut cluster, NODE, Some(restored));
        cluster.run(Millis(5_000));
        assert_eq!(running(&cluster, "one"), *replicas);
    }
}

#[test]
fn a_release_gets_the_room_of_its_own_replicas() {
    for disturb in MEANWHILE {
        let mut cluster = cluster();
        cluster.request(apply(web("good", 3)));
        fill(&mut cluster, 0);
        cluster.request(apply(web("new", 3)));
        cluster.run(Millis(1_000));
        disturb(&mut cluster);
        cluster.run(Millis(60_000));
        assert_eq!((running(&cluster, "good"), running(&cluster, "new")), (0, 3));
    }
}

#[test]
fn a_migration_runs_in_the_place_of_one_replica_and_returns_it() {
    for (disturb, code) in MEANWHILE.into_iter().flat_map(|one| [(one, 0), (one, 1)]) {
        let mut cluster = cluster();
        cluster.request(apply(web("good", 3)));
        fill(&mut cluster, 0);
        cluster.request(apply(migrating(web("new", 3))));
        cluster.run(Millis(1_000));
        disturb(&mut cluster);
        cluster.run(Millis(30_000));
        assert_eq!((running(&cluster, "good"), attempts(&cluster).len()), (2, 1));

        exit(&mut cluster, code);
        cluster.run(Millis(60_000));
        let expected = if code == 0 { (0, 3) } else { (3, 0) };
        assert_eq!((running(&cluster, "good"), running(&cluster, "new")), expected);
    }
}

#[test]
fn a_migration_never_takes_the_place_of_the_only_replica() {
    let mut cluster = cluster_with_room_for(1);
    cluster.request(apply(web("good", 1)));
    cluster.run(Millis(8_000));
    cluster.request(apply(migrating(web("new", 1))));
    cluster.run(Millis(30_000));
    assert_eq!((running(&cluster, "good"), attempts(&cluster).len()), (1, 0));
}

#[test]
fn a_failed_release_stays_a_trouble_while_its_next_replica_is_tried() {
    let mut cluster = cluster();
    cluster.request(apply(web("good", 1)));
    cluster.run(Millis(10_000));
    cluster.agents.entry(NODE).or_default().crashes = Some((digest("new"), Millis(2_000)));
    cluster.request(apply(web("new", 1)));
    cluster.run(Millis(4_000));
    for _ in 0..30 {
        cluster.run(Millis(1_000));
        let troubles = cluster.core.view().troubles(cluster.app("web"));
        assert_eq!(troubles.first().map(|(kind, _)| kind.name()), Some("stuck_release"));
    }
}

#[test]
fn the_room_of_a_failed_trial_returns_to_the_revision_that_works() {
    let mut cluster = cluster();
    cluster.request(apply(web("good", 3)));
    fill(&mut cluster, 0);
    cluster.agents.entry(NODE).or_default().crashes = Some((digest("new"), Millis(2_000)));
    cluster.request(apply(web("new", 3)));
    cluster.run(Millis(60_000));
    assert_eq!(running(&cluster, "good"), 3);
}

#[test]
fn an_app_that_wants_more_than_fits_is_released() {
    for ports in [app("web", 0).template.network.ports, Vec::new()] {
        let mut cluster = cluster();
        cluster.request(apply(web("good", 9).with_ports(ports.clone())));
        cluster.run(Millis(8_000));
        cluster.request(apply(web("new", 9).with_ports(ports)));
        for _ in 0..90 {
            cluster.run(Millis(1_000));
            assert!(running(&cluster, "good") + running(&cluster, "new") >= 5);
        }
        assert_eq!((running(&cluster, "good"), running(&cluster, "new")), (0, 6));
    }
}

#[test]
fn a_release_corrects_a_revision_that_no_longer_fits_anywhere() {
    let mut cluster = cluster();
    cluster.request(apply(web("good", 1).with_resources(resources(2_500, 128))));
    cluster.run(Millis(8_000));
    cluster.request(scale("web", 0));
    cluster.run(Millis(8_000));
    cluster.request(apply(app("waiting", 4)));
    cluster.request(scale("web", 1));
    cluster.request(apply(web("new", 1)));
    cluster.run(Millis(30_000));
    assert_eq!(running(&cluster, "new"), 1);
}

#[test]
fn a_trial_takes_the_place_of_a_replica_that_is_not_ready() {
    for (replicas, failing) in [(1, 1), (4, 1), (4, 4)] {
        let mut cluster = cluster();
        cluster.request(apply(web("good", replicas)));
        cluster.request(apply(app("waiting", 6 - replicas)));
        cluster.run(Millis(8_000));
        for id in cluster.running(cluster.app("web")).into_iter().take(failing) {
            let replica = cluster.agents.entry(NODE).or_default().replicas.get_mut(&id).expect("it runs");
            (replica.report.ready, replica.report.lost_readiness, replica.ready_at) = (false, true, None);
        }
        cluster.run(Millis(3_000));
        cluster.request(apply(web("new", replicas)));
        cluster.run(Millis(60_000));
        assert_eq!((running(&cluster, "good"), running(&cluster, "new")), (0, replicas as usize), "{failing}");
    }
}

#[test]
fn an_app_keeps_the_room_of_its_last_replica_while_that_crashes() {
    let declarations: [fn(&mut TestCluster); 2] = [
        |cluster| apply_with_new_volume(cluster, db("one")),
        |cluster| drop(cluster.request(apply(app("db", 1).with_image("one")))),
    ];
    for declare in declarations {
        let mut cluster = cluster();
        declare(&mut cluster);
        fill(&mut cluster, 0);
        for _ in 0..8 {
            crash_and_wait_for_replacement(&mut cluster);
            assert_eq!(cluster.running(cluster.app("waiting")).len(), 5);
        }
    }
}

fn crash_and_wait_for_replacement(cluster: &mut TestCluster) {
    crash(cluster, "db");
    // The longest back-off is five minutes.
    let is_replaced = (0..700).any(|_| {
        cluster.run(Millis(500));
        running(cluster, "one") == 1
    });
    assert!(is_replaced);
}

#[test]
fn the_recorded_revision_gets_the_room_of_a_removed_orphan() {
    let mut cluster = cluster();
    cluster.request(apply(web("good", 2)));
    fill(&mut cluster, 0);
    let copy = (cluster.core.applied(), cluster.core.model().clone());
    cluster.request(apply(web("new", 2)));
    cluster.run(Millis(30_000));
    let declared = cluster.core.model().apps[&cluster.app("web")].current.clone();
    cluster.agents.entry(NODE).or_default().facts.specs.push((declared.digest, *declared.spec));
    restore(&mut cluster, &copy, Config { restored: true, leadership_id: 2, ..Config::default() });
    cluster.request(Request::RemoveOrphan { id: "release/default/web".to_owned() });
    cluster.run(Millis(10_000));
    assert_eq!((running(&cluster, "good"), running(&cluster, "new")), (2, 0));
}

#[test]
fn an_app_starts_again_where_it_was_when_its_move_is_cancelled() {
    let mut cluster = cluster();
    apply_with_new_volume(&mut cluster, db("one"));
    let target = cluster.join("n2", resources(400, 8_192), Default::default());
    cluster.request(apply(db("one").with_resources(resources(400, 128))));
    cluster.request(apply(app("waiting", 10).with_resources(resources(450, 128))));
    cluster.run(Millis(8_000));
    set_file(&mut cluster, target, None);
    let outcome = cluster.request(Request::MoveVolume { key: "default/data".to_owned(), node: None });
    let Some(Outcome::Operation { id }) = outcome else { panic!("the move was refused: {outcome:?}") };
    cluster.run(Millis(60_000));
    assert_eq!(running(&cluster, "one"), 0);
    cluster.request(Request::CancelOperation { id });
    cluster.run(Millis(3_000));
    assert_eq!(running(&cluster, "one"), 1);
}

#[test]
fn a_running_app_is_not_stopped_for_older_data_on_a_full_node() {
    let mut cluster = cluster();
    apply_with_new_volume(&mut cluster, db("one"));
    let other = cluster.join("n2", resources(500, 8_192), Default::default());
    fill(&mut cluster, 0);
    let mut label = cluster.core.model().volumes["default/data"].label("default/data");
    label.generation = VolumeGeneration(0);
    let older =
        HeldVolume { label, state: VolumeFileState::SetAside, size: Bytes(32 << 20), usage: None, problem: None };
    report_files(&mut cluster, other, vec![older]);
    let outcome = cluster.request(Request::AdoptOrphan { id: "replaced/default/data".to_owned() });
    assert!(format!("{outcome:?}").contains("too little free CPU or memory"), "{outcome:?}");
}

#[test]
fn an_app_with_a_volume_can_return_to_a_larger_revision() {
    for (disturb, works) in MEANWHILE.into_iter().flat_map(|one| [(one, false), (one, true)]) {
        let mut cluster = cluster();
        apply_with_new_volume(&mut cluster, db("one").with_resources(resources(1_500, 128)));
        fill(&mut cluster, 0);
        cluster.agents.entry(NODE).or_default().crashes = (!works).then(|| (digest("two"), Millis(2_000)));
        cluster.request(apply(AppSpec { rollback_after: Some(Millis(20_000)), ..db("two") }));
        cluster.run(Millis(3_000));
        disturb(&mut cluster);
        cluster.run(Millis(40_000));
        let (image, others) = if works { ("two", 5) } else { ("one", 3) };
        assert_eq!((running(&cluster, image), cluster.running(cluster.app("waiting")).len()), (1, others));
    }
}

#[test]
fn an_idle_app_with_a_volume_does_not_take_back_the_room_that_it_has_yielded() {
    let mut cluster = cluster();
    let scaling = worker(MetricSource::Pushed { max_age: Millis(600_000) }, None).scale;
    let mut spec = AppSpec { scale: scaling, ..shared_db("one") }.with_resources(resources(3_000, 128));
    spec.traffic.routes.push(route("db.example"));
    apply_with_new_volume(&mut cluster, spec);
    let (tenant, name) = ("default".to_owned(), "backlog".to_owned());
    cluster.request(Request::SetMetric(MetricUpdate {
        tenant,
        app: "db".to_owned(),
        name,
        value: MetricValue::whole(1),
    }));
    cluster.run(Millis(8_000));
    assert_eq!(running(&cluster, "one"), 1);
    cluster.request(apply(AppSpec { priority: 1, ..app("waiting", 1) }));
    cluster.run(Millis(10_000));
    assert_eq!(cluster.running(cluster.app("waiting")).len(), 1);
}

fn crash(cluster: &mut TestCluster, name: &str) {
    let (now, replica) = (cluster.now, cluster.running(cluster.app(name))[0]);
    cluster.agents.entry(NODE).or_default().end(now, replica, ExitStatus::Code(1), "crashed", "it has crashed");
}

#[test]
fn other_replicas_are_preempted_beside_kept_room() {
    let mut cluster = cluster();
    apply_with_new_volume(&mut cluster, AppSpec { priority: 10, ..db("one") });
    fill(&mut cluster, 0);
    (0..3).for_each(|_| crash_and_wait_for_replacement(&mut cluster));
    crash(&mut cluster, "db");
    cluster.request(apply(AppSpec { priority: 5, ..web("new", 1) }));
    cluster.run(Millis(10_000));
    assert_eq!((running(&cluster, "one"), running(&cluster, "new")), (0, 1));
    cluster.run(Millis(40_000));
    assert_eq!((running(&cluster, "one"), cluster.running(cluster.app("waiting")).len()), (1, 4));
}

#[test]
fn a_further_replica_is_evicted_before_the_booking_for_a_last_one() {
    let mut cluster = cluster();
    cluster.request(apply(app("db", 1)));
    cluster.request(apply(app("web", 1)));
    fill(&mut cluster, 0);
    ["db", "web"].into_iter().for_each(|name| crash(&mut cluster, name));
    cluster.run(Millis(500));
    cluster.request(apply(AppSpec { priority: 5, ..app("first", 1) }));
    cluster.run(Millis(8_000));
    assert_eq!(["db", "web", "first"].map(|name| cluster.running(cluster.app(name)).len()), [1, 1, 1]);
}

#[test]
fn an_app_that_crashes_without_demand_keeps_no_room() {
    let mut cluster = cluster();
    wake_once(&mut cluster, NODE, Millis(600_000));
    crash(&mut cluster, "web");
    cluster.run(Millis(500));
    cluster.request(scale("waiting", 6));
    cluster.run(Millis(1_000));
    assert_eq!(cluster.running(cluster.app("waiting")).len(), 6);
}

#[test]
fn an_app_starts_in_its_own_room_while_an_equal_waits_for_a_preempted_worker() {
    let changes: [fn(&mut TestCluster); 3] = [
        |cluster| drop(cluster.request(apply(db("two")))),
        |cluster| drop(cluster.request(apply(web("new", 2)))),
        |cluster| {
            let (key, size) = ("default/data".to_owned(), Bytes(32 << 20));
            cluster.request(Request::RestoreVolume { key, node: None, size, upload: 1, is_backup: true });
            let (upload, _) = cluster.tasks.pop_first().expect("the node waits for the data");
            cluster.step(Input::TaskEnded { id: upload, result: TaskResult::Done });
            cluster.run(Millis(8_000));
            set_file(cluster, NODE, Some(cluster.core.model().volumes["default/data"].generation));
        },
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let mut cluster = cluster();
        apply_with_new_volume(&mut cluster, db("one"));
        cluster.request(apply(web("good", 2)));
        let job = AppSpec { drain_deadline: Millis(600_000), ..app("job", 1) }.with_ports(Vec::new());
        cluster.request(apply(AppSpec { priority: -1, ..job }.with_resources(resources(1_500, 128))));
        cluster.agents.entry(NODE).or_default().stop_takes = Millis(300_000);
        fill(&mut cluster, 0);
        cluster.agents.entry(NODE).or_default().stop_takes = Millis(2_000);
        change(&mut cluster);
        cluster.run(Millis(25_000));
        let counts = ["db", "web", "waiting"].map(|name| cluster.running(cluster.app(name)).len());
        assert_eq!(counts, [1, 2, 0], "{case}");
    }
}
