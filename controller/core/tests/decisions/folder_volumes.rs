//! Changes of a Compose service that could cost what it has written: into a mounted folder, or outside its volumes.

mod returns;

use bellows_core::input::{AppRequest, Request};
use bellows_core::model::command::Outcome;
use bellows_types::app::files::{DeclaredContent, DeclaredEntry};
use bellows_types::app::mounts::{FileMount, OnConflict, OnNewImage, VolumeMount};
use bellows_types::app::{Port, Protocol, Scale, ScalingPolicy};
use bellows_types::feature_level::LATEST;
use bellows_types::{AppSpec, Bytes, Millis};

use crate::image_volumes::create_volume;
use crate::rollbacks::{at_level, change, current, revise};
use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, resources};

/// The mode of the folder stands for its files.
fn with_copy(mode: u32) -> AppSpec {
    app("web", 1).with_template(|template| {
        template.project = Some("shop".to_owned());
        template.like_docker = Some(Box::default());
        template.main.limits.scratch_on_disk = true;
        let folder = FileMount { path: "/site".to_owned(), entries: Some(vec![page()]), mode, ..FileMount::default() };
        template.main.mounts.files.push(folder);
    })
}

fn page() -> DeclaredEntry {
    DeclaredEntry { path: "page".to_owned(), mode: 0o644, content: DeclaredContent::File(Vec::new()) }
}

fn with_volume(mode: u32, on_conflict: OnConflict) -> AppSpec {
    let mut spec = with_copy(mode);
    let (name, path) = ("shop--dir-site".to_owned(), "/site".to_owned());
    spec.add_volume(VolumeMount { name, path, on_conflict, ..VolumeMount::default() }, Bytes(1 << 30));
    spec
}

fn may_fail(cluster: &TestCluster) -> bool {
    cluster.agents.values().any(|agent| agent.was_untried)
}

#[test]
fn a_conflict_may_stop_each_apply_but_no_restart_or_rollback() {
    let mut cluster = at_level(LATEST);
    change(&mut cluster, apply(with_volume(0o755, OnConflict::Stop)));
    create_volume(&mut cluster);
    assert!(may_fail(&cluster));
    // Two of them return to an earlier source.
    for mode in [0o750, 0o700, 0o750, 0o755, 0o711] {
        change(&mut cluster, apply(with_volume(mode, OnConflict::Stop)));
        assert!(may_fail(&cluster), "{mode:o}");
    }
    for request in [revise(None), revise(Some(1))] {
        change(&mut cluster, request);
        assert!(!may_fail(&cluster));
    }
}

#[test]
fn a_choice_alone_changes_only_a_revision_that_has_never_worked() {
    let mut cluster = at_level(LATEST);
    let choice = |cluster: &TestCluster| current(cluster, "web").volumes()[0].on_conflict;
    cluster.accept(apply(with_volume(0o755, OnConflict::Stop)));
    change(&mut cluster, apply(with_volume(0o755, OnConflict::Keep)));
    create_volume(&mut cluster);
    assert_eq!(choice(&cluster), OnConflict::Keep);

    let generation = cluster.generation("web");
    for other in [OnConflict::Stop, OnConflict::Replace] {
        change(&mut cluster, apply(with_volume(0o755, other)));
        assert_eq!(cluster.generation("web"), generation);
    }
    cluster.accept(apply(with_volume(0o700, OnConflict::Stop)));
    let web = cluster.app("web");
    let old = cluster.running(web);
    while cluster.running(web) == old || cluster.core.view().app(web).is_none_or(|row| row.ready == 0) {
        cluster.run(Millis(100));
    }
    cluster.accept(apply(with_volume(0o700, OnConflict::Keep)));
    assert_eq!(choice(&cluster), OnConflict::Stop);
}

#[test]
fn a_rollback_to_a_copy_of_the_folder_keeps_its_volume() {
    let mut cluster = at_level(LATEST);
    change(&mut cluster, apply(with_copy(0o755)));
    change(&mut cluster, apply(with_volume(0o700, OnConflict::Stop)));
    change(&mut cluster, revise(Some(1)));
    assert_eq!(
        current(&cluster, "web").template.main.mounts,
        with_volume(0o755, OnConflict::Stop).template.main.mounts
    );
}

#[test]
fn a_rollback_keeps_the_volume_that_has_the_data_of_a_renamed_folder() {
    let mut cluster = at_level(LATEST);
    let renamed = |mode| {
        let mut spec = with_copy(mode);
        let mount = VolumeMount { name: "shop--dir-www".to_owned(), path: "/site".to_owned(), ..Default::default() };
        spec.add_volume(mount, Bytes(1 << 30));
        spec
    };
    // Another app stands for the `volume restore` that creates the new volume.
    change(&mut cluster, apply(AppSpec { name: "filler".to_owned(), ..renamed(0o755) }));
    create_volume(&mut cluster);
    change(&mut cluster, Request::Remove { tenant: "default".to_owned(), name: "filler".to_owned(), expected: None });
    change(&mut cluster, apply(with_volume(0o755, OnConflict::Stop)));
    create_volume(&mut cluster);

    change(&mut cluster, apply(renamed(0o700)));
    change(&mut cluster, revise(Some(1)));
    assert_eq!(current(&cluster, "web").template.main.mounts, renamed(0o755).template.main.mounts);
}

#[test]
fn a_change_that_docker_does_not_see_drops_no_files_outside_volumes() {
    let mut cluster = at_level(LATEST);
    change(&mut cluster, apply(with_copy(0o755)));
    let before = current(&cluster, "web").clone();
    let routed = with_copy(0o755).with_template(|template| {
        template.network.ports =
            vec![Port { port: 81, protocol: Protocol::Http, name: String::new(), proxy_protocol: false }];
        template.main.options.extra_hosts.insert("alias".to_owned(), "self".to_owned());
    });
    change(&mut cluster, apply(routed.clone()));
    assert!(current(&cluster, "web").has_layer_of(&before));

    let migrating = routed.clone().with_template(|template| template.before_release = Some(Default::default()));
    let outcome = cluster.request(apply(migrating));
    assert!(matches!(&outcome, Some(Outcome::Refused(why)) if why.to_string().contains("of its own")), "{outcome:?}");
    let outcome = cluster.request(apply(routed.with_template(|template| template.like_docker = None)));
    assert!(
        matches!(&outcome, Some(Outcome::Refused(why)) if why.to_string().contains("like_docker: {}")),
        "{outcome:?}"
    );
}

#[test]
fn a_field_of_x_bellows_drops_no_files_outside_volumes() {
    let mut cluster = at_level(LATEST);
    change(&mut cluster, apply(with_copy(0o755)));
    let before = current(&cluster, "web").clone();
    let tuned = with_copy(0o755).with_resources(resources(200, 512)).with_template(|template| {
        template.network.egress = true;
        template.main.limits.scratch = Bytes(512 << 10);
    });
    change(&mut cluster, apply(tuned));
    assert!(current(&cluster, "web").has_layer_of(&before));
    assert_eq!(current(&cluster, "web").template.main.limits.scratch, before.template.main.limits.scratch);
}

#[test]
fn a_rollback_changes_only_the_folder_of_an_app_that_shares_it() {
    let service = |name: &str, mode, argument: &str| {
        let spec = with_volume(mode, OnConflict::Stop).with_template(|template| {
            template.main.mounts.volumes[0].shared = true;
            template.main.args = vec![argument.to_owned()];
        });
        apply(AppSpec { name: name.to_owned(), ..spec })
    };
    let mut cluster = at_level(LATEST);
    change(&mut cluster, service("worker", 0o755, "old"));
    create_volume(&mut cluster);
    for request in [service("web", 0o755, "old"), service("web", 0o700, "old"), service("worker", 0o700, "new")] {
        change(&mut cluster, request);
    }
    change(&mut cluster, revise(Some(0)));
    let worker = &current(&cluster, "worker").template.main;
    assert_eq!((worker.mounts.files[0].mode, &*worker.args[0]), (0o755, "new"));
}

#[test]
fn a_rollback_keeps_the_volumes_that_were_added_since() {
    let mut cluster = at_level(LATEST);
    change(&mut cluster, apply(AppSpec { disposable: vec!["/html".to_owned()], ..app("web", 1) }));
    for paths in [&["/html"][..], &["/html", "/uploads"]] {
        change(&mut cluster, apply(with_volumes(app("web", 1), paths)));
        create_volume(&mut cluster);
    }
    change(&mut cluster, revise(Some(1)));
    assert_eq!((current(&cluster, "web").volumes().len(), current(&cluster, "web").disposable.len()), (2, 0));
}

#[test]
fn a_rollback_keeps_the_prepared_volume_of_a_build_context_or_of_a_volume_of_the_image() {
    for (earlier, on_new_image) in [(None, OnNewImage::Update), (Some("web--app"), OnNewImage::Keep)] {
        let mounting = |app_name: &str, volume: Option<&str>, on_new_image| {
            let mut spec = app(app_name, 1).with_template(|template| template.project = Some("shop".to_owned()));
            let mount = |name: &str| VolumeMount {
                name: name.to_owned(),
                path: "/app".to_owned(),
                on_new_image,
                ..Default::default()
            };
            volume.into_iter().for_each(|name| spec.add_volume(mount(name), Bytes(1 << 30)));
            apply(spec)
        };
        let mut cluster = at_level(LATEST);
        // Another app stands for the `volume fill` that creates the new volume.
        change(&mut cluster, mounting("filler", Some("shop-dir"), OnNewImage::Keep));
        create_volume(&mut cluster);
        change(
            &mut cluster,
            Request::Remove { tenant: "default".to_owned(), name: "filler".to_owned(), expected: None },
        );
        change(&mut cluster, mounting("web", earlier, OnNewImage::Keep));
        if earlier.is_some() {
            create_volume(&mut cluster);
        }

        change(&mut cluster, mounting("web", Some("shop-dir"), on_new_image));
        change(&mut cluster, revise(Some(1)));
        let names: Vec<_> = current(&cluster, "web").volumes().iter().map(|mount| &*mount.name).collect();
        assert_eq!(names, ["shop-dir"], "{earlier:?}");
    }
}

fn with_volumes(mut spec: AppSpec, paths: &[&str]) -> AppSpec {
    for path in paths {
        let mount = VolumeMount { name: path[1..].replace('/', "-"), path: (*path).to_owned(), ..Default::default() };
        spec.add_volume(mount, Bytes(1 << 30));
    }
    spec
}

#[test]
fn one_of_two_volumes_is_not_restored_while_their_app_can_wake() {
    let mut cluster = at_level(LATEST);
    let policy = Scale::Auto(elastic(0, 1, Millis(1_000), vec![ScalingPolicy::Concurrency { target: 1 }]));
    let mut spec = app("web", 1);
    for paths in [&["/rows"][..], &["/rows", "/journal"]] {
        spec = with_volumes(AppSpec { scale: policy.clone(), ..app("web", 1) }, paths);
        change(&mut cluster, apply(spec.clone()));
        create_volume(&mut cluster);
    }
    let restore = || Request::RestoreVolume {
        key: "default/rows".to_owned(),
        node: None,
        size: Bytes(1 << 30),
        upload: 1,
        is_backup: true,
    };
    let outcome = cluster.request(restore());
    assert!(matches!(&outcome, Some(Outcome::Refused(why)) if why.to_string().contains("0 --for 1h")), "{outcome:?}");
    change(&mut cluster, apply(AppSpec { scale: Scale::Fixed { replicas: 0 }, ..spec }));
    cluster.accept(restore());
}

#[test]
fn the_replicas_of_a_scale_command_get_no_new_volume_unless_the_file_counts_them() {
    let mut cluster = at_level(LATEST);
    change(&mut cluster, apply(app("web", 1)));
    change(&mut cluster, crate::support::app::scale("web", 3));
    let mut request = apply(with_volumes(app("web", 1), &["/rows"]));
    if let Request::Apply { apps, .. } = &mut request {
        apps[0].default_replicas = true;
        apps[0].spec.template.main.mounts.volumes[0].shared = true;
    }
    let outcome = cluster.request(request);
    assert!(
        matches!(&outcome, Some(Outcome::Refused(why)) if why.to_string().contains("new volume rows")),
        "{outcome:?}"
    );
}

#[test]
fn a_run_writes_to_a_declared_volume_or_fails_to_write() {
    for project in [Some("shop".to_owned()), None] {
        let mut cluster = at_level(LATEST);
        let mut spec = app("web", 1).with_template(|template| template.project.clone_from(&project));
        let mount = VolumeMount { name: "db".to_owned(), path: "/db".to_owned(), ..VolumeMount::default() };
        spec.add_volume(mount, Bytes(1 << 30));
        change(&mut cluster, apply(spec));
        cluster.accept(crate::jobs::run_request("web", &["sh"]));

        let run = cluster.core.model().apps.values().find(|app| app.run.is_some()).expect("it was started");
        let paths = run.current.spec.template.main.mounts.paths();
        let field = if project.is_some() { "volumes[0].path" } else { "files[0].path" };
        assert_eq!(paths, [(field.to_owned(), "/db")]);
    }
}

#[test]
fn a_service_can_stop_sharing_a_volume_in_one_step() {
    let service = |name: &str, shared: Option<bool>| {
        let mut spec = app(name, 1).with_template(|template| template.project = Some("shop".to_owned()));
        let mount =
            |shared| VolumeMount { name: "db".to_owned(), path: "/db".to_owned(), shared, ..Default::default() };
        shared.into_iter().for_each(|shared| spec.add_volume(mount(shared), Bytes(1 << 30)));
        spec.release.recreates = shared == Some(true);
        AppRequest { image_volumes: Some(Default::default()), ..spec.into() }
    };
    let project = |services: [AppRequest; 2]| {
        let mut request = apply(app("web", 1));
        if let Request::Apply { apps, .. } = &mut request {
            *apps = services.into();
        }
        request
    };
    let mut cluster = at_level(LATEST);
    change(&mut cluster, project([service("web", Some(true)), service("worker", Some(true))]));
    create_volume(&mut cluster);

    let generation = cluster.generation("web");
    for _ in 0..2 {
        change(&mut cluster, project([service("web", Some(false)), service("worker", None)]));
        assert_eq!((cluster.generation("web"), current(&cluster, "worker").volumes()), (generation, &[][..]));
    }
}

#[test]
fn a_rollback_after_a_restart_returns_to_the_previous_release() {
    let mut cluster = at_level(LATEST);
    for request in [apply(with_copy(0o755)), apply(with_copy(0o700)), revise(None), revise(Some(0))] {
        change(&mut cluster, request);
    }
    assert_eq!(current(&cluster, "web").template.main.mounts, with_copy(0o755).template.main.mounts);
}

#[test]
fn the_single_writer_of_a_shared_volume_is_not_scaled_up() {
    let mut cluster = at_level(LATEST);
    let mut spec = app("web", 1);
    spec.release.recreates = true;
    let mount = VolumeMount { name: "db".to_owned(), path: "/db".to_owned(), shared: true, ..VolumeMount::default() };
    spec.add_volume(mount, Bytes(1 << 30));
    change(&mut cluster, apply(spec));
    let outcome = cluster.request(crate::support::app::scale("web", 2));
    assert!(
        matches!(&outcome, Some(Outcome::Refused(why)) if why.to_string().contains("single writer")),
        "{outcome:?}"
    );
}

#[test]
fn a_run_mounts_a_declared_volume_that_has_the_name_of_an_added_one() {
    let mut cluster = at_level(LATEST);
    let mut spec = app("web", 1).with_template(|template| template.project = Some("shop".to_owned()));
    let mount = VolumeMount { name: "web--db".to_owned(), path: "/db".to_owned(), ..VolumeMount::default() };
    spec.add_volume(mount, Bytes(1 << 30));
    let mut request = apply(spec);
    if let Request::Apply { apps, .. } = &mut request {
        apps[0].image_volumes = Some(Default::default());
    }
    change(&mut cluster, request);
    cluster.accept(crate::jobs::run_request("web", &["sh"]));
    let run = cluster.core.model().apps.values().find(|app| app.run.is_some()).expect("it was started");
    assert_eq!(run.current.spec.volumes().len(), 1);
}

#[test]
fn a_new_service_writes_no_other_build_into_the_folder_of_a_rolled_back_one() {
    let built = |name: &str, build: &str| {
        let mut spec = app(name, 1).with_template(|template| {
            template.project = Some("shop".to_owned());
            template.main.image_digest = format!("sha256:{build}");
        });
        let (name, path, on_new_image) = ("shop-dir".to_owned(), "/app".to_owned(), OnNewImage::Update);
        spec.add_volume(VolumeMount { name, path, on_new_image, shared: true, ..Default::default() }, Bytes(1 << 30));
        spec
    };
    let mut cluster = at_level(LATEST);
    change(&mut cluster, apply(built("web", "aa")));
    create_volume(&mut cluster);
    change(&mut cluster, apply(built("web", "bb")));
    change(&mut cluster, revise(Some(0)));
    let outcome = cluster.request(Request::apply([built("web", "aa"), built("worker", "bb")]));
    assert!(matches!(&outcome, Some(Outcome::Refused(why)) if why.to_string().contains("--build")), "{outcome:?}");
    cluster.accept(Request::apply([built("web", "cc"), built("worker", "cc")]));
}

#[test]
fn a_removed_service_is_checked_as_if_it_still_ran() {
    let mut cluster = at_level(LATEST);
    change(&mut cluster, apply(with_volume(0o755, OnConflict::Stop)));
    create_volume(&mut cluster);
    change(&mut cluster, crate::support::app::remove("web"));

    let mut renamed = with_copy(0o755);
    let mount = VolumeMount { name: "shop--dir-www".to_owned(), path: "/site".to_owned(), ..Default::default() };
    renamed.add_volume(mount, Bytes(1 << 30));
    let moved = renamed.clone().with_template(|template| {
        template.main.mounts.volumes[0].path = "/www".to_owned();
        template.main.mounts.files[0].path = "/www".to_owned();
    });
    let scaled = with_copy(0o755).with_template(|template| template.like_docker = None);
    for spec in [renamed, moved, scaled.clone()] {
        let outcome = format!("{:?}", cluster.request(apply(spec)));
        assert!(outcome.contains("shop--dir-site") && outcome.contains("was removed"), "{outcome}");
    }
    change(&mut cluster, Request::RemoveVolume { key: "default/shop--dir-site".to_owned() });
    assert_eq!(cluster.core.model().removed_services, []);
    cluster.accept(apply(scaled));
}

#[test]
fn a_folder_that_is_mounted_into_a_volume_names_what_it_hides() {
    let mut cluster = at_level(LATEST);
    let mut inner = with_volumes(with_copy(0o755), &["/html", "/html/themes"]);
    inner.template.main.mounts.files[0].path = "/html/themes".to_owned();
    change(&mut cluster, apply(with_volumes(with_copy(0o755), &["/html"])));
    create_volume(&mut cluster);
    let notice = crate::rollbacks::notices(&mut cluster, apply(inner));
    assert!(notice.contains("hides what volume html has at /html/themes"), "{notice}");
}

#[test]
fn a_build_context_takes_over_the_files_of_a_service_that_begins_to_follow_docker() {
    let mut cluster = at_level(LATEST);
    let plain = app("web", 1).with_template(|template| template.project = Some("shop".to_owned()));
    change(&mut cluster, apply(plain.clone()));
    let mut spec = plain.with_template(|template| template.like_docker = Some(Box::default()));
    let (name, path) = ("shop-dir".to_owned(), "/app".to_owned());
    spec.add_volume(VolumeMount { name, path, on_new_image: OnNewImage::Update, ..Default::default() }, Bytes(1 << 30));
    change(&mut cluster, apply(spec));
    assert!(create_volume(&mut cluster).1.is_some());
}
