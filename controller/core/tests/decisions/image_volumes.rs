//! What the `VOLUME`s of an image become.

mod added_volumes;
mod nested_volumes;
mod stored_apps;

use bellows_core::Config;
use bellows_core::input::{ImageVolumeNames, Input, Request};
use bellows_core::model::command::{NodeState, Outcome};
use bellows_core::rules::Rules;
use bellows_core::task::{Task, TaskResult};
use bellows_core::view::settled::Settled;
use bellows_types::app::mounts::{OnNewImage, TmpfsMount, VolumeMount};
use bellows_types::app::{AppKind, AppSpec, Constraint, ConstraintOperator, Scale, ScalingPolicy};
use bellows_types::feature_level::LATEST;
use bellows_types::volume::{HeldVolume, StoppedFolder, VolumeFileState};
use bellows_types::{Bytes, Millis, NodeId};

use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, resources, scale};

const A_WHILE: Millis = Millis(20_000);

fn before_the_upgrade() -> TestCluster {
    let mut cluster = TestCluster::with_rules(Config::default(), Rules::default());
    for name in ["n1", "n2"] {
        cluster.join(name, resources(4_000, 4_096), [("name".to_owned(), name.to_owned())].into());
    }
    cluster.run(A_WHILE);
    cluster
}

fn cluster() -> TestCluster {
    let mut cluster = before_the_upgrade();
    cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
    cluster
}

fn with_folders(spec: AppSpec, folders: &[&str]) -> Request {
    let mut request = apply(spec);
    if let Request::Apply { apps, .. } = &mut request {
        apps[0].image.folders = folders.iter().map(|folder| (*folder).to_owned()).collect();
    }
    request
}

fn stored(cluster: &TestCluster, name: &str) -> AppSpec {
    *cluster.core.model().apps[&cluster.app(name)].current.spec.clone()
}

fn volumes(cluster: &TestCluster, name: &str) -> Vec<String> {
    stored(cluster, name).volumes().iter().map(|mount| format!("{}:{}", mount.name, mount.path)).collect()
}

#[track_caller]
fn refuse(cluster: &mut TestCluster, request: Request, words: &str) {
    let outcome = cluster.request(request);
    assert!(matches!(&outcome, Some(Outcome::Refused(why)) if why.to_string().contains(words)), "{outcome:?}");
}

fn revise(name: &str, roll_back_to: Option<u32>) -> Request {
    Request::Revise { tenant: "default".to_owned(), name: name.to_owned(), roll_back_to, folders: Default::default() }
}

fn complete(cluster: &mut TestCluster, name: &str) {
    let (app, generation) = (cluster.app(name), cluster.generation(name));
    cluster.accept(Request::CompleteStoredApp { app, generation, folders: vec!["/data".to_owned()] });
    cluster.run(A_WHILE);
}

fn deploy(cluster: &mut TestCluster, request: Request) {
    cluster.accept(request);
    cluster.run(A_WHILE);
}

/// Answers the only call as an agent would. Returns its node and the folder that it names.
pub fn create_volume(cluster: &mut TestCluster) -> (NodeId, Option<StoppedFolder>) {
    assert_eq!(cluster.tasks.len(), 1, "{:?}", cluster.tasks);
    let Some((id, Task::Volume { node, label, files_of, .. })) = cluster.tasks.pop_first() else { panic!("no call") };
    let agent = cluster.agents.get_mut(&node).expect("it joined");
    let (state, size) = (VolumeFileState::Active, Bytes(4 << 30));
    agent.facts.volumes.files.push(HeldVolume { label, state, size, usage: None, problem: None });
    let (session, report) = (agent.session.expect("it is connected"), agent.facts.volumes.clone());
    cluster.step(Input::Volumes { node, session, report });
    cluster.step(Input::TaskEnded { id, result: TaskResult::Done });
    cluster.run(A_WHILE);
    (node, files_of)
}

#[test]
fn a_service_with_at_most_one_replica_gets_a_volume_for_each_folder_that_it_does_not_declare() {
    let mut cluster = cluster();
    let folders = ["/cache", "/data", "/data/inner", "/fast", "/tmp", "/var/lib/My_DB"];
    let mut db = app("db", 1);
    db.disposable = vec!["/cache".to_owned()];
    db.template.main.mounts.tmpfs.push(TmpfsMount { path: "/fast".to_owned(), size_bytes: 1 << 20 });
    cluster.accept(with_folders(db.clone(), &folders));
    assert_eq!(volumes(&cluster, "db"), ["db--data:/data", "db--var-lib-my-db:/var/lib/My_DB"]);
    assert_eq!(stored(&cluster, "db").volumes()[0].on_new_image, OnNewImage::Stop);
    for folders in [&folders[..], &[]] {
        let again = cluster.request(with_folders(db.clone(), folders));
        assert!(matches!(again, Some(Outcome::App { changed: false, .. })), "{again:?}");
    }

    let policy = Scale::Auto(elastic(0, 1, A_WHILE, vec![ScalingPolicy::Concurrency { target: 1 }]));
    let mut request = with_folders(AppSpec { scale: policy, ..app("wiki", 1) }, &["/data"]);
    if let Request::Apply { apps, .. } = &mut request {
        let sizes = [("shop--wiki--data".to_owned(), Bytes(1 << 30))].into();
        apps[0].image_volumes = Some(ImageVolumeNames { prefix: "shop--wiki".to_owned(), sizes });
    }
    cluster.accept(request);
    let wiki = stored(&cluster, "wiki");
    assert_eq!(
        (wiki.volume_size("shop--wiki--data"), wiki.volumes()[0].on_new_image),
        (Bytes(1 << 30), OnNewImage::Keep)
    );

    let job = app("job", 0).with_ports(Vec::new()).with_template(|template| template.kind = AppKind::Job);
    cluster.accept(with_folders(job, &["/data"]));
    assert_eq!(volumes(&cluster, "job"), [""; 0]);
}

#[test]
fn several_replicas_need_a_choice() {
    let mut cluster = cluster();
    refuse(&mut cluster, with_folders(app("web", 2), &["/data"]), "`disposable: [/data]`");
    cluster.accept(with_folders(app("web", 1), &["/data"]));
    refuse(&mut cluster, scale("web", 2), "`disposable: [/data]`");
    refuse(&mut cluster, with_folders(app("web", 2), &[]), "`disposable: [/data]`");

    cluster.accept(with_folders(AppSpec { disposable: vec!["/data".to_owned()], ..app("web", 2) }, &["/data"]));
    cluster.accept(scale("web", 3));
    assert!(cluster.core.model().volumes.contains_key("default/web--data"), "only a removal deletes it");
}

#[test]
fn a_new_volume_does_not_hide_one_that_was_added_for_the_image() {
    let mut cluster = cluster();
    deploy(&mut cluster, with_folders(app("db", 1), &["/data"]));
    create_volume(&mut cluster);
    let named = |name: &str, path: &str| {
        let mut spec = app("db", 1);
        spec.add_volume(
            VolumeMount { name: name.to_owned(), path: path.to_owned(), ..Default::default() },
            Bytes(8 << 30),
        );
        with_folders(spec, &["/data"])
    };
    refuse(&mut cluster, named("own", "/data"), "`name: db--data`");
    refuse(&mut cluster, named("own", "/data/uploads"), "fill own db:/data/uploads --node n");
    let mut scaled = named("own", "/data/uploads");
    if let Request::Apply { apps, .. } = &mut scaled {
        apps[0].spec.disposable.push("/data".to_owned());
    }
    refuse(&mut cluster, scaled, "fill own db:/data/uploads --node n");
    let mut with_source = named("theme", "/data/theme");
    if let Request::Apply { apps, .. } = &mut with_source {
        apps[0].spec.template.main.mounts.volumes[0].on_new_image = OnNewImage::Update;
    }
    cluster.accept(with_source);
    cluster.accept(named("db--data", "/data"));
}

#[test]
fn replicas_share_a_folder_of_the_image_only_if_their_author_says_so() {
    let mut cluster = cluster();
    let shared = |folder: &str, assumed: &[&str]| {
        let mut spec = app("db", 2);
        let mount = VolumeMount { name: "d".to_owned(), path: "/data".to_owned(), shared: true, ..Default::default() };
        spec.add_volume(mount, Bytes(1 << 30));
        let mut request = with_folders(spec, &[folder]);
        if let Request::Apply { apps, .. } = &mut request {
            apps[0].assumed_shared = assumed.iter().map(|path| (*path).to_owned()).collect();
        }
        request
    };
    refuse(&mut cluster, shared("/data/base", &["/data"]), "would write to volume d at once");
    cluster.accept(shared("/data", &[]));
    cluster.accept(shared("/data", &["/data"]));

    let mut moved = shared("/rows", &["/rows"]);
    if let Request::Apply { apps, .. } = &mut moved {
        apps[0].spec.template.main.mounts.volumes[0].path = "/rows".to_owned();
    }
    refuse(&mut cluster, moved, "would write to volume d at once");
}

#[test]
fn a_volume_that_moves_to_another_path_gets_the_files_of_the_earlier_one() {
    let mut cluster = cluster();
    deploy(&mut cluster, apply(app("wiki", 1)));
    complete(&mut cluster, "wiki");
    let mut moved = app("wiki", 1);
    let mount = VolumeMount { name: "wiki--data".to_owned(), path: "/srv".to_owned(), ..VolumeMount::default() };
    moved.add_volume(mount, Bytes(4 << 30));
    moved.disposable.push("/data".to_owned());
    deploy(&mut cluster, apply(moved));
    assert_eq!(create_volume(&mut cluster).1.expect("it gets files").path, "/data");
}

#[test]
fn a_volume_stops_rollouts_again_when_the_file_no_longer_declares_it() {
    let mut cluster = cluster();
    let mut declared = app("wiki", 1);
    let mount = VolumeMount { name: "wiki--data".to_owned(), path: "/data".to_owned(), ..VolumeMount::default() };
    declared.add_volume(mount, Bytes(1 << 30));
    cluster.accept(with_folders(declared, &["/data"]));
    cluster.accept(with_folders(app("wiki", 1), &["/data"]));
    assert_eq!(stored(&cluster, "wiki").volumes()[0].on_new_image, OnNewImage::Stop);
}

#[test]
fn a_rollback_keeps_a_volume_that_a_later_image_has_brought() {
    let mut cluster = cluster();
    deploy(&mut cluster, with_folders(app("wiki", 1), &[]));
    let next = app("wiki", 1).with_template(|template| template.main.args = vec!["2".to_owned()]);
    deploy(&mut cluster, with_folders(next, &["/data"]));
    // The leader returns to that revision by itself if the new one cannot start.
    let fallback = cluster.core.model().apps[&cluster.app("wiki")].fallback().expect("the rollout waits");
    assert_eq!(fallback.spec.volumes().len(), 1);
    create_volume(&mut cluster);

    deploy(&mut cluster, revise("wiki", Some(1)));
    assert!(stored(&cluster, "wiki").template.main.args.is_empty());
    assert_eq!(volumes(&cluster, "wiki"), ["wiki--data:/data"]);
}

#[test]
fn a_folder_that_was_disposable_becomes_a_volume_only_after_its_replica_has_stopped() {
    for replicas in [1, 2] {
        let mut cluster = cluster();
        let disposable = AppSpec { disposable: vec!["/data".to_owned()], ..app("db", replicas) };
        deploy(&mut cluster, with_folders(disposable, &["/data"]));
        deploy(&mut cluster, scale("db", 1));

        cluster.accept(with_folders(app("db", 1), &["/data"]));
        assert!(cluster.tasks.is_empty(), "{:?}", cluster.tasks);
        cluster.run(A_WHILE);
        assert_eq!(create_volume(&mut cluster).1.map(|folder| folder.path).as_deref(), Some("/data"));
    }
}

#[test]
fn a_renamed_service_is_told_which_volume_has_its_data() {
    let mut cluster = cluster();
    let service = |name| {
        with_folders(app(name, 1).with_template(|template| template.project = Some("shop".to_owned())), &["/data"])
    };
    deploy(&mut cluster, service("shop-db"));
    create_volume(&mut cluster);
    let mut renamed = service("shop-sql");
    if let Request::Apply { prune_except, .. } = &mut renamed {
        *prune_except = Some(Default::default());
    }
    let notice = crate::rollbacks::notices(&mut cluster, renamed);
    assert!(notice.contains("mount a volume with `name: shop-db--data` at /data"), "{notice}");
}

#[test]
fn no_empty_volume_takes_the_place_of_one_that_has_left_the_file() {
    let mut cluster = cluster();
    let mut declared = app("db", 1);
    let mount = VolumeMount { name: "rows".to_owned(), path: "/data".to_owned(), ..VolumeMount::default() };
    declared.add_volume(mount, Bytes(4 << 30));
    deploy(&mut cluster, with_folders(declared, &["/data"]));
    create_volume(&mut cluster);
    refuse(&mut cluster, with_folders(app("db", 1), &["/data"]), "mount a volume with `name: rows` at /data");
    cluster.accept(with_folders(AppSpec { disposable: vec!["/data".to_owned()], ..app("db", 1) }, &["/data"]));
}

#[test]
fn memory_around_a_folder_does_not_make_it_temporary() {
    let mut cluster = cluster();
    let tmpfs = ["/cache", "/run"].map(|path| TmpfsMount { path: path.to_owned(), size_bytes: 1 << 20 });
    let spec = app("db", 1).with_template(|template| template.main.mounts.tmpfs = tmpfs.into());
    for _ in 0..2 {
        cluster.accept(with_folders(spec.clone(), &["/cache/rows", "/run/lock"]));
        assert_eq!(volumes(&cluster, "db"), ["db--cache-rows:/cache/rows"]);
    }
}
