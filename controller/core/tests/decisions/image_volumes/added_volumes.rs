//! A volume that is added to a running app gets its files, and hides none.

use super::*;

pub fn with_own_volume(path: &str) -> AppSpec {
    let mut spec = app("db", 1);
    spec.add_volume(
        VolumeMount { name: "own".to_owned(), path: path.to_owned(), ..Default::default() },
        Bytes(4 << 30),
    );
    spec
}

#[test]
fn a_volume_that_is_added_to_a_running_app_gets_its_files() {
    let mut cluster = cluster();
    let on = |node: &str, spec| {
        let (label, values) = ("name".to_owned(), vec![node.to_owned()]);
        AppSpec { constraints: vec![Constraint { label, operator: ConstraintOperator::In, values }], ..spec }
    };
    deploy(&mut cluster, apply(on("n1", app("db", 1))));
    refuse(&mut cluster, apply(on("n2", with_own_volume("/rows"))), "replica on n1, but that node does not meet");

    let notice = crate::rollbacks::notices(&mut cluster, apply(with_own_volume("/rows")));
    assert_eq!(notice, "the new volume own gets the files that the running replica has in /rows");
    deploy(&mut cluster, apply(with_own_volume("/rows")));
    assert_eq!(create_volume(&mut cluster).1.map(|folder| folder.path).as_deref(), Some("/rows"));
}

#[test]
fn a_corrected_mount_path_does_not_hide_the_volume_for_the_image() {
    let mut cluster = cluster();
    let notice = crate::rollbacks::notices(&mut cluster, with_folders(with_own_volume("/dtaa"), &["/data"]));
    assert!(notice.contains("1 new volume for 4 GiB of disk space: db--data (4 GiB at /data on n"), "{notice}");
    cluster.accept(with_folders(with_own_volume("/dtaa"), &["/data"]));

    let corrected = || with_folders(with_own_volume("/data"), &["/data"]);
    refuse(&mut cluster, corrected(), "is in volume db--data, and volume own has the files of /dtaa instead");
    cluster.accept(with_folders(app("db", 1), &["/data"]));
    cluster.accept(corrected());
}

#[test]
fn a_new_volume_does_not_hide_the_one_that_a_removed_app_has_had_for_its_image() {
    let mut cluster = cluster();
    deploy(&mut cluster, with_folders(app("db", 1), &["/data"]));
    create_volume(&mut cluster);
    deploy(&mut cluster, crate::support::app::remove("db"));
    refuse(&mut cluster, with_folders(with_own_volume("/data"), &["/data"]), "`name: db--data`");

    cluster.accept(Request::RemoveVolume { key: "default/db--data".to_owned() });
    cluster.accept(with_folders(with_own_volume("/data"), &["/data"]));
}

#[test]
fn a_corrected_mount_path_is_also_checked_after_a_removal() {
    let mut cluster = cluster();
    deploy(&mut cluster, with_folders(with_own_volume("/dtaa"), &["/data"]));
    deploy(&mut cluster, crate::support::app::remove("db"));
    refuse(&mut cluster, with_folders(with_own_volume("/data"), &["/data"]), "has the files of /dtaa instead");
}

#[test]
fn a_corrected_mount_path_does_not_hide_the_files_of_the_replica() {
    let mut cluster = cluster();
    deploy(&mut cluster, apply(with_own_volume("/rwos")));
    create_volume(&mut cluster);
    refuse(&mut cluster, apply(with_own_volume("/rows")), "give the volume another name");

    // Another program may expect the data at another path.
    let next = with_own_volume("/rows").with_template(|template| template.main.args = vec!["2".to_owned()]);
    deploy(&mut cluster, apply(next.clone()));
    cluster.accept(apply(next.with_mounts_of(&with_own_volume("/rwos"))));
}

#[test]
fn a_shared_volume_gets_the_files_of_its_only_writer() {
    let sharing = |name: &str, replicas, read_only| {
        let mut spec = app(name, replicas);
        let (name, path) = ("media".to_owned(), "/media".to_owned());
        spec.add_volume(VolumeMount { name, path, shared: true, read_only, ..Default::default() }, Bytes(4 << 30));
        spec
    };
    for replicas in [1, 3] {
        let mut cluster = cluster();
        deploy(&mut cluster, Request::apply([app("web", 1), app("proxy", 1)]));
        let both = |read_only| Request::apply([sharing("web", replicas, false), sharing("proxy", 1, read_only)]);
        refuse(&mut cluster, both(false), "bellows volume fill media web:/media proxy:/media");

        deploy(&mut cluster, both(true));
        assert_eq!(cluster.running(cluster.app("web")), []);
        assert_eq!(create_volume(&mut cluster).1.map(|folder| folder.app), Some(cluster.app("web")));
        cluster.run(A_WHILE);
        assert_eq!(cluster.running(cluster.app("web")).len(), replicas as usize);
    }
}

#[test]
fn an_app_that_was_removed_gets_its_volume_again_whatever_its_image_declares() {
    for (folders, expected) in
        [(&[][..], &["db--pg-data:/pg/data"][..]), (&["/pg"], &["db--pg:/pg", "db--pg-data:/pg/data"])]
    {
        let mut cluster = cluster();
        deploy(&mut cluster, with_folders(app("db", 1), &["/pg/data"]));
        create_volume(&mut cluster);
        deploy(&mut cluster, crate::support::app::remove("db"));
        cluster.accept(with_folders(app("db", 1), folders));
        assert_eq!(volumes(&cluster, "db"), expected);
    }
}

#[test]
fn the_volume_of_an_empty_folder_gets_the_files_of_the_replica() {
    let mut cluster = cluster();
    let plain = app("shop-db", 1).with_template(|template| template.project = Some("shop".to_owned()));
    deploy(&mut cluster, apply(plain.clone()));
    let mut spec = plain.with_template(|template| template.main.args = vec!["2".to_owned()]);
    let (name, path) = ("shop--dir-data".to_owned(), "/rows".to_owned());
    spec.add_volume(VolumeMount { name, path, no_copy: true, ..Default::default() }, Bytes(4 << 30));
    deploy(&mut cluster, apply(spec));
    assert!(create_volume(&mut cluster).1.is_some_and(|folder| folder.only_if_changed));
}

#[test]
fn a_volume_that_exists_is_said_to_get_no_files() {
    let mut cluster = cluster();
    deploy(&mut cluster, apply(with_own_volume("/rows")));
    create_volume(&mut cluster);
    deploy(&mut cluster, apply(app("db", 1)));
    let notice = crate::rollbacks::notices(&mut cluster, apply(with_own_volume("/rows")));
    assert!(notice.starts_with("volume own does not get what the replica may have written to /rows"), "{notice}");
}

#[test]
fn no_earlier_revision_starts_while_a_shared_volume_waits_for_the_files() {
    let mut cluster = cluster();
    deploy(&mut cluster, apply(AppSpec { disposable: vec!["/rows".to_owned()], ..app("db", 1) }));
    deploy(&mut cluster, apply(with_own_volume("/rows").with_template(|one| one.main.mounts.volumes[0].shared = true)));
    assert_eq!(cluster.running(cluster.app("db")), []);
    assert!(create_volume(&mut cluster).1.is_some());
    assert_eq!(cluster.running(cluster.app("db")).len(), 1);
}

#[test]
fn no_volume_takes_over_the_files_of_one_of_several_replicas() {
    let mut cluster = cluster();
    deploy(&mut cluster, apply(app("db", 1)));
    deploy(&mut cluster, scale("db", 2));
    refuse(&mut cluster, apply(with_own_volume("/rows")), "scale it to one");
    deploy(&mut cluster, scale("db", 1));
    cluster.accept(apply(with_own_volume("/rows")));
}

#[test]
fn an_app_without_a_replica_starts_no_revision_without_its_new_shared_volume() {
    let mut cluster = cluster();
    deploy(&mut cluster, apply(app("db", 1)));
    deploy(&mut cluster, scale("db", 0));
    deploy(&mut cluster, apply(with_own_volume("/rows").with_template(|one| one.main.mounts.volumes[0].shared = true)));
    assert_eq!(cluster.running(cluster.app("db")), []);
    assert_eq!(create_volume(&mut cluster).1, None);
    assert_eq!(cluster.running(cluster.app("db")).len(), 1);
}

#[test]
fn a_service_that_is_renamed_after_its_removal_is_told_of_its_earlier_volume() {
    let service = |name| {
        with_folders(app(name, 1).with_template(|template| template.project = Some("shop".to_owned())), &["/data"])
    };
    let mut cluster = cluster();
    deploy(&mut cluster, service("shop-db"));
    create_volume(&mut cluster);
    deploy(&mut cluster, crate::support::app::remove("shop-db"));
    assert!(!crate::rollbacks::notices(&mut cluster, service("shop-db")).contains("removed app"));
    let notice = crate::rollbacks::notices(&mut cluster, service("shop-pg"));
    assert!(notice.contains("if that app was renamed, mount a volume with `name: shop-db--data`"), "{notice}");
}

#[test]
fn a_rollback_does_not_go_past_an_added_volume_to_an_earlier_release() {
    let mut cluster = cluster();
    deploy(&mut cluster, apply(app("db", 1).with_image("earlier")));
    deploy(&mut cluster, apply(app("db", 1)));
    deploy(&mut cluster, apply(with_own_volume("/rows")));
    create_volume(&mut cluster);
    refuse(&mut cluster, revise("db", Some(0)), "has only got volume own since revision 2");

    cluster.accept(revise("db", Some(1)));
    assert_eq!(volumes(&cluster, "db"), ["own:/rows"]);
}
