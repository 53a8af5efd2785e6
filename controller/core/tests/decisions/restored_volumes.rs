//! Apps with a volume while a node is away. After a restored backup, that node may have newer data.

use std::collections::BTreeMap;

use bellows_core::Config;
use bellows_core::ids::{LogIndex, NodeId};
use bellows_core::input::{ExitStatus, Input, Request};
use bellows_core::model::Model;
use bellows_core::model::command::Outcome;
use bellows_core::state::replica::ReplicaOrigin;
use bellows_core::task::{Task, TaskResult};
use bellows_core::view::settled::Settled;
use bellows_types::app::mounts::VolumeMount;
use bellows_types::volume::{HeldVolume, VolumeFileState, VolumeReport};
use bellows_types::{AppSpec, Bytes, Millis, VolumeGeneration};

use crate::restored::restore;
use crate::support::TestCluster;
use crate::support::app::{app, apply, digest, resources};

const HOME: NodeId = NodeId(1);
const AWAY: NodeId = NodeId(2);
const KEY: &str = "default/data";
const SIZE: Bytes = Bytes(32 << 20);
/// Far longer than a new leader waits for silent nodes.
const LONG: Millis = Millis(60_000);

pub fn db(image: &str) -> AppSpec {
    let mut spec = app("db", 1).with_image(image);
    let volume = VolumeMount { name: "data".to_owned(), path: "/data".to_owned(), ..VolumeMount::default() };
    spec.add_volume(volume, SIZE);
    spec
}

pub fn shared_db(image: &str) -> AppSpec {
    let mut spec = db(image);
    spec.template.main.mounts.volumes[0].shared = true;
    spec
}

/// Lets a node report an active file of the volume with this generation, or no file.
pub fn set_file(cluster: &mut TestCluster, node: NodeId, generation: Option<VolumeGeneration>) {
    let file = generation.map(|generation| {
        let mut label = cluster.core.model().volumes[KEY].label(KEY);
        label.generation = generation;
        HeldVolume { label, state: VolumeFileState::Active, size: SIZE, usage: None, problem: None }
    });
    report_files(cluster, node, file.into_iter().collect());
}

pub fn report_files(cluster: &mut TestCluster, node: NodeId, files: Vec<HeldVolume>) {
    let report = VolumeReport { files, room: Bytes(1 << 30), ..VolumeReport::default() };
    let agent = cluster.agents.get_mut(&node).expect("it joined");
    agent.facts.volumes = report.clone();
    if let Some(session) = agent.session {
        cluster.step(Input::Volumes { node, session, report });
    }
}

/// Applies an app with the volume of [`db`], which the first node creates.
pub fn apply_with_new_volume(cluster: &mut TestCluster, spec: AppSpec) {
    for node in cluster.agents.keys().copied().collect::<Vec<_>>() {
        set_file(cluster, node, None);
    }
    let outcome = cluster.request(apply(spec));
    assert!(cluster.core.model().volumes.contains_key(KEY), "{outcome:?}");
    let recorded = cluster.core.model().volumes[KEY].generation;
    set_file(cluster, HOME, Some(recorded));
    let (creation, _) = cluster.tasks.pop_first().expect("the volume is being created");
    cluster.step(Input::TaskEnded { id: creation, result: TaskResult::Done });
}

/// Returns a cluster in which `db` has worked on `HOME`, and `AWAY` has just fallen silent.
fn cluster() -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    for (name, node, cpu) in [("n1", HOME, 4_000), ("n2", AWAY, 1)] {
        assert_eq!(cluster.join(name, resources(cpu, 8_192), BTreeMap::new()), node);
    }
    apply_with_new_volume(&mut cluster, db("one"));
    cluster.run(Millis(8_000));
    assert!(is_settled(&cluster));
    set_silent(&mut cluster, AWAY);
    cluster
}

fn set_silent(cluster: &mut TestCluster, node: NodeId) {
    cluster.agents.get_mut(&node).expect("it joined").silent = true;
}

fn is_settled(cluster: &TestCluster) -> bool {
    cluster.core.view().settled(cluster.app("db"), cluster.generation("db")) == Settled::Yes
}

fn backup(cluster: &TestCluster) -> (LogIndex, Model) {
    (cluster.core.applied(), cluster.core.model().clone())
}

fn restored() -> Config {
    Config { restored: true, ..Config::default() }
}

fn end_replica(cluster: &mut TestCluster) {
    let (now, replica) = (cluster.now, cluster.running(cluster.app("db"))[0]);
    cluster.agents.get_mut(&HOME).expect("it joined").end(now, replica, ExitStatus::Unknown, "lost", "a power failure");
}

/// Returns a restored cluster in which `db` has no replica and `AWAY` has not reported.
fn waiting_cluster() -> TestCluster {
    let mut cluster = cluster();
    let copy = backup(&cluster);
    end_replica(&mut cluster);
    restore(&mut cluster, &copy, restored());
    cluster
}

fn assert_nothing_starts(cluster: &mut TestCluster) {
    cluster.run(LONG);
    assert_eq!(cluster.running(cluster.app("db")), []);
}

#[test]
fn no_replica_starts_while_a_node_has_not_reported_since_the_restore() {
    let mut cluster = waiting_cluster();
    assert_nothing_starts(&mut cluster);
    cluster.elect_leader();
    assert_nothing_starts(&mut cluster);
    // After a move, the recorded node lacks the data.
    for generation in [Some(cluster.core.model().volumes[KEY].generation), None] {
        set_file(&mut cluster, HOME, generation);
        let problem = cluster.core.view().volumes().remove(0).problem.expect("the volume waits");
        assert!(problem.contains("bellows node rm n2"), "{problem}");
    }
}

#[test]
fn servers_that_the_backup_lacks_get_time_to_connect() {
    let mut cluster = waiting_cluster();
    cluster.wake(AWAY);
    cluster.run(Millis(3_000));
    assert_eq!(cluster.running(cluster.app("db")), []);
    cluster.run(Millis(5_000));
    assert!(is_settled(&cluster));
}

#[test]
fn the_wait_ends_when_the_node_reports_or_is_removed() {
    let remove = |cluster: &mut TestCluster| {
        let outcome = cluster.request(Request::RemoveNode { node: "n2".to_owned() });
        assert!(!matches!(outcome, None | Some(Outcome::Refused(_))), "{outcome:?}");
    };
    let ends: [fn(&mut TestCluster); 2] = [|cluster| cluster.wake(AWAY), remove];
    for end in ends {
        let mut cluster = waiting_cluster();
        let is_unconfirmed =
            |cluster: &TestCluster| cluster.agents[&HOME].published[&cluster.app("db")].volumes_unconfirmed;
        assert_nothing_starts(&mut cluster);
        assert!(is_unconfirmed(&cluster));
        end(&mut cluster);
        cluster.run(Millis(3_000));
        assert!(is_settled(&cluster) && !is_unconfirmed(&cluster));

        // Later leaders do not wait again.
        set_silent(&mut cluster, AWAY);
        end_replica(&mut cluster);
        cluster.elect_leader();
        cluster.run(Millis(3_000));
        assert!(is_settled(&cluster));
    }
}

#[test]
fn the_next_leader_waits_for_a_node_whose_newer_data_is_not_adopted() {
    for has_joined_later in [false, true] {
        let mut cluster = waiting_cluster();
        let holder = if has_joined_later { cluster.join("n3", resources(1, 1), BTreeMap::new()) } else { AWAY };
        cluster.run(Millis(100));
        let newer = VolumeGeneration(cluster.core.model().volumes[KEY].generation.0 + 1);
        set_file(&mut cluster, holder, Some(newer));
        cluster.wake(AWAY);
        assert_nothing_starts(&mut cluster);
        set_silent(&mut cluster, holder);
        cluster.elect_leader();
        assert_nothing_starts(&mut cluster);
    }
}

#[test]
fn a_release_keeps_the_old_replica_until_the_new_one_may_start() {
    let mut cluster = cluster();
    let (copy, before) = (backup(&cluster), cluster.running(cluster.app("db")));
    restore(&mut cluster, &copy, restored());
    cluster.request(apply(AppSpec { rollback_after: Some(Millis(10_000)), ..db("two") }));
    cluster.run(LONG);
    assert_eq!(cluster.running(cluster.app("db")), before);
    cluster.wake(AWAY);
    cluster.run(LONG);
    assert!(is_settled(&cluster));
    assert_eq!(cluster.core.model().apps[&cluster.app("db")].current.spec.template.main.image, "two");
}

#[test]
fn a_new_leader_needs_only_the_node_of_the_volume_for_a_release() {
    let mut cluster = cluster();
    cluster.elect_leader();
    cluster.run(Millis(1_000));
    cluster.request(apply(db("two")));
    cluster.run(Millis(3_000));
    assert!(is_settled(&cluster));
}

#[test]
fn a_release_that_has_worked_since_the_backup_is_not_rolled_back() {
    let mut cluster = cluster();
    cluster.wake(AWAY);
    cluster.request(apply(AppSpec { rollback_after: Some(Millis(10_000)), ..db("two") }));
    let copy = backup(&cluster);
    cluster.run(Millis(3_000));
    assert!(!is_settled(&cluster), "it may still be rolled back");
    cluster.run(LONG);
    let before = cluster.running(cluster.app("db"));

    set_silent(&mut cluster, HOME);
    restore(&mut cluster, &copy, restored());
    cluster.run(LONG);
    cluster.wake(HOME);
    cluster.run(LONG);
    assert_eq!(cluster.running(cluster.app("db")), before);
    assert!(is_settled(&cluster));
}

#[test]
fn a_release_that_the_backup_lacks_serves_a_shared_volume_until_its_successor_is_ready() {
    let mut cluster = cluster();
    cluster.wake(AWAY);
    cluster.request(apply(shared_db("one")));
    cluster.run(LONG);
    let copy = backup(&cluster);
    cluster.request(apply(shared_db("two")));
    cluster.run(LONG);
    let serving = cluster.running(cluster.app("db"))[0];
    let home = cluster.agents.get_mut(&HOME).expect("it joined");
    home.facts.specs = vec![(digest("two"), shared_db("two"))];
    home.start_takes = LONG;

    restore(&mut cluster, &copy, restored());
    cluster.request(apply(shared_db("three")));
    cluster.run(Millis(20_000));
    assert!(cluster.running(cluster.app("db")).contains(&serving));
}

/// An adoption would race with its deletion.
#[test]
fn the_staged_file_of_a_cancelled_move_is_no_orphan() {
    let mut cluster = cluster();
    let target = cluster.join("n3", resources(4_000, 8_192), BTreeMap::new());
    cluster.run(Millis(100));
    set_file(&mut cluster, target, None);
    let outcome = cluster.request(Request::MoveVolume { key: KEY.to_owned(), node: Some("n3".to_owned()) });
    let Some(Outcome::Operation { id }) = outcome else { panic!("the move was refused: {outcome:?}") };
    let label = cluster.core.model().operations[&id].transfer().expect("it is a move").volumes[KEY].label(KEY);
    cluster.request(Request::CancelOperation { id });
    let staged = HeldVolume { label, state: VolumeFileState::Staged, size: SIZE, usage: None, problem: None };
    report_files(&mut cluster, target, vec![staged]);
    assert!(cluster.tasks.values().any(|task| matches!(task, Task::Volume { node, .. } if *node == target)));
    assert!(cluster.core.view().cluster().expect("it leads").orphans().is_empty());
}

#[test]
fn a_replica_of_a_revision_that_is_no_longer_kept_does_not_serve_outdated_data() {
    let mut cluster = cluster();
    let app = cluster.app("db");
    let first =
        cluster.core.state().and_then(|state| state.replicas.get(cluster.running(app)[0])).expect("it runs").origin();
    cluster.wake(AWAY);
    for number in 0..15 {
        cluster.request(apply(db(&format!("next{number}"))));
        cluster.run(Millis(10_000));
    }
    assert!(cluster.core.model().apps[&app].revision(first.revision).is_none());
    let earlier = VolumeGeneration(cluster.core.model().volumes[KEY].generation.0 - 1);
    for (node, file, is_outdated) in [(AWAY, None, false), (AWAY, Some(earlier), true), (HOME, Some(earlier), false)] {
        set_file(&mut cluster, AWAY, file);
        let view = cluster.core.view().cluster().expect("it leads");
        assert_eq!(view.outdated_volume(&ReplicaOrigin { node, ..first }).is_some(), is_outdated, "{node} {file:?}");
    }
}
