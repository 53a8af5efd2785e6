//! A return to an earlier revision whose mounts differ.

use super::*;

#[test]
fn a_rollback_empties_a_folder_that_has_got_its_first_file_since() {
    let with_files = |entries: Vec<DeclaredEntry>| {
        with_volume(0o755, OnConflict::Stop).with_template(|template| {
            template.main.mounts.volumes[0].no_copy = true;
            template.main.mounts.files[0].entries = Some(entries);
        })
    };
    let sources = |cluster: &TestCluster| current(cluster, "web").template.main.mounts.files.clone();
    let empty = with_files(Vec::new()).template.main.mounts.files;
    let mut cluster = at_level(LATEST);
    change(&mut cluster, apply(with_files(Vec::new())));
    create_volume(&mut cluster);
    assert_eq!(sources(&cluster), []);

    change(&mut cluster, apply(with_files(vec![page()])));
    change(&mut cluster, revise(Some(0)));
    assert_eq!((sources(&cluster), may_fail(&cluster)), (empty.clone(), false));

    change(&mut cluster, apply(with_files(vec![page()])));
    change(&mut cluster, crate::support::app::remove("web"));
    change(&mut cluster, apply(with_files(Vec::new())));
    assert_eq!(sources(&cluster), empty);
}

#[test]
fn a_rollback_keeps_a_newer_folder_mounted_with_the_files_of_the_image() {
    let mut cluster = at_level(LATEST);
    change(&mut cluster, apply(with_copy(0o755).with_template(|template| template.main.mounts.files.clear())));
    change(&mut cluster, apply(with_volume(0o755, OnConflict::Stop)));
    create_volume(&mut cluster);
    let notice = crate::rollbacks::notices(&mut cluster, revise(Some(0)));
    let kept = "volume shop--dir-site stays at /site with what the app has written there since that mount was added";
    assert_eq!(notice, format!("{kept}. For what it had there before, apply the file without it"));

    change(&mut cluster, revise(Some(0)));
    let mounts = &current(&cluster, "web").template.main.mounts;
    assert_eq!(
        (mounts.files.len(), mounts.volumes[0].on_new_image, may_fail(&cluster)),
        (0, OnNewImage::Update, false)
    );
}

#[test]
fn the_sole_writer_of_a_volume_stops_before_a_known_revision_shares_it() {
    let alone = with_volumes(app("web", 1), &["/html"]);
    let shared = with_volumes(app("web", 2), &["/html"]).with_template(|one| one.main.mounts.volumes[0].shared = true);
    let mut cluster = at_level(LATEST);
    change(&mut cluster, apply(alone.clone()));
    create_volume(&mut cluster);
    change(&mut cluster, apply(shared.clone()));
    change(&mut cluster, apply(alone));
    let web = cluster.app("web");
    let [writer] = cluster.running(web)[..] else { panic!("these run: {:?}", cluster.running(web)) };

    cluster.accept(apply(shared));
    for _ in 0..1_000 {
        cluster.run(Millis(10));
        let running = cluster.running(web);
        assert!(running == [writer] || !running.contains(&writer), "{running:?}");
    }
    assert_eq!(cluster.running(web).len(), 2);
}

#[test]
fn a_reader_returns_to_the_volume_with_its_writer() {
    let service = |name: &str, spec: AppSpec| apply(AppSpec { name: name.to_owned(), ..spec });
    let shared = |read_only| {
        with_volume(0o755, OnConflict::Stop).with_template(|template| {
            template.main.mounts.volumes[0].shared = true;
            template.main.mounts.volumes[0].read_only = read_only;
        })
    };
    let mut cluster = at_level(LATEST);
    change(&mut cluster, service("web", shared(false)));
    create_volume(&mut cluster);
    for (name, spec) in [("proxy", shared(true)), ("web", with_copy(0o700)), ("proxy", with_copy(0o700))] {
        change(&mut cluster, service(name, spec));
    }
    change(&mut cluster, revise(Some(0)));
    assert_eq!(current(&cluster, "proxy").template.main.mounts, shared(true).template.main.mounts);
}

#[test]
fn a_release_of_a_shared_folder_that_is_applied_again_can_be_rolled_back_again() {
    let service = |name: &str, mode| {
        let spec = with_volume(mode, OnConflict::Stop).with_template(|one| one.main.mounts.volumes[0].shared = true);
        apply(AppSpec { name: name.to_owned(), ..spec })
    };
    let mut cluster = at_level(LATEST);
    change(&mut cluster, service("web", 0o755));
    create_volume(&mut cluster);
    change(&mut cluster, service("worker", 0o755));
    for _ in 0..2 {
        ["web", "worker"].into_iter().for_each(|name| change(&mut cluster, service(name, 0o700)));
        change(&mut cluster, revise(Some(0)));
        assert_eq!(current(&cluster, "worker").template.main.mounts.files[0].mode, 0o755);
    }
}

#[test]
fn a_service_and_its_folder_are_not_renamed_without_the_files() {
    let mut cluster = at_level(LATEST);
    change(&mut cluster, apply(with_volume(0o755, OnConflict::Stop)));
    create_volume(&mut cluster);
    let mut renamed = AppSpec { name: "cache".to_owned(), ..with_copy(0o755) };
    let (name, path) = ("shop--dir-cache".to_owned(), "/site".to_owned());
    renamed.add_volume(VolumeMount { name, path, ..VolumeMount::default() }, Bytes(1 << 30));
    let mut request = apply(renamed);
    let Request::Apply { prune_except, .. } = &mut request else { panic!("it applies a file") };
    *prune_except = Some([].into());
    let outcome = format!("{:?}", cluster.request(request));
    assert!(outcome.contains("the new volume shop--dir-cache would start without it"), "{outcome}");
}
