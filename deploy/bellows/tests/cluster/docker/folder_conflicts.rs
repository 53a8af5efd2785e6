//! Changes of a folder that only its author can decide, and how far such a choice reaches.

use std::fs;

use super::folder_updates::{stopped_rollout, track};
use crate::builds::BuildProject;
use crate::support::machine;
use crate::together::shell;

/// Returns a project outside a repository whose service follows `site` with these files.
fn applied(files: &[&str]) -> BuildProject {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let service = "{image: busybox, init: true, command: sleep 999, volumes: [./site:/site]}";
    let volumes = "{dir-site: {x-bellows: {size: 16Mi}}}";
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {volumes}}}"));
    files.iter().for_each(|name| project.write(&format!("site/{name}"), "first-"));
    project.must("apply -f . --wait");
    project
}

fn in_site(project: &BuildProject, script: &str) -> String {
    shell(&project.cluster.dev.cli, "shop-web", &format!("cd /site; {script}"))
}

#[test]
fn outside_a_repository_a_file_is_deleted_only_by_choice() {
    let project = applied(&["page", "photo"]);
    fs::remove_file(project.path("site/photo")).expect("ours");
    assert!(stopped_rollout(&project, "shop-web").contains(r#"The files: "photo""#));
    project.must("apply -f . --wait --on-conflict keep");
    assert_eq!(in_site(&project, "echo *"), "page photo\n");
    project.cluster.end();
}

#[test]
fn a_database_with_a_journal_counts_as_changed_and_is_set_aside_whole() {
    let project = applied(&["state"]);
    assert_eq!(in_site(&project, "echo -n rows >state-wal"), "");
    project.write("site/state", "local-");
    assert!(stopped_rollout(&project, "shop-web").contains(r#"The files: "state""#));
    project.must("apply -f . --wait --on-conflict replace");
    let script = "echo *; journal=$(echo .state.replaced-*-wal); busybox cat state ${journal%-wal} $journal";
    assert_eq!(in_site(&project, script), "state\nlocal-first-rows");
    project.cluster.end();
}

#[test]
fn a_choice_decides_no_conflict_of_a_restore_or_a_rollback() {
    let project = applied(&["one", "two"]);
    assert_eq!(in_site(&project, "echo -n own- >one"), "");
    project.must("volume backup shop--dir-site site.zst");
    project.write("site/one", "second-");
    project.must("apply -f . --wait --on-conflict replace");
    project.must("volume restore shop--dir-site site.zst");
    project.must("wait shop-web");
    assert_eq!(in_site(&project, "busybox cat one"), "own-");

    project.write("site/two", "second-");
    project.must("apply -f . --wait");
    assert_eq!(in_site(&project, "echo -n own >two"), "");
    project.must("rollback shop-web --to 2 --wait");
    assert_eq!(in_site(&project, "busybox cat two"), "own");
    project.cluster.end();
}

#[test]
fn an_earlier_source_deletes_no_upload_and_a_rollback_keeps_it_for_good() {
    let project = applied(&["page"]);
    project.write("site/photo", "only");
    project.must("apply -f . --wait");
    project.must("rollback shop-web --wait");
    assert_eq!(in_site(&project, "echo *; busybox cat .bellows-kept-*/photo.deleted"), "page\nonly");

    project.must("apply -f . --wait");
    fs::remove_file(project.path("site/photo")).expect("ours");
    assert!(stopped_rollout(&project, "shop-web").contains(r#"The files: "photo""#));
    project.cluster.end();
}

#[test]
fn the_edit_of_an_ignored_file_that_the_service_has_created_needs_one_choice() {
    let project = applied(&["page"]);
    project.write(".gitignore", "settings\n");
    track(&project, "site");
    assert_eq!(in_site(&project, "echo -n own >settings"), "");
    project.write("site/settings", "first");
    assert!(stopped_rollout(&project, "shop-web").contains(r#"The files: "settings""#));
    for (content, option, expected) in
        [("first", " --on-conflict keep", "own"), ("second", "", "own"), ("third", " --on-conflict replace", "third")]
    {
        project.write("site/settings", content);
        project.must(&format!("apply -f . --wait{option}"));
        assert_eq!(in_site(&project, "busybox cat settings"), expected);
    }
    project.cluster.end();
}

#[test]
fn an_ignored_file_that_its_author_deletes_does_not_stay_unnoticed() {
    let project = applied(&["page"]);
    project.write(".gitignore", "*.sql\n");
    track(&project, "site");
    project.write("site/dump.sql", "rows");
    project.must("apply -f . --wait");

    fs::remove_file(project.path("site/dump.sql")).expect("ours");
    assert!(stopped_rollout(&project, "shop-web").contains(r#"The files: "dump.sql""#));
    project.must("apply -f . --wait --on-conflict replace");
    assert_eq!(in_site(&project, "echo *"), "page\n");
    project.cluster.end();
}

#[test]
fn a_rollback_brings_back_a_folder_that_an_untracked_file_has_replaced() {
    let project = applied(&["page"]);
    project.write("site/theme/style", "first");
    track(&project, "site");
    project.must("apply -f . --wait");
    assert_eq!(in_site(&project, "echo own >theme/cache"), "");

    fs::remove_dir_all(project.path("site/theme")).expect("ours");
    project.write("site/theme", "file");
    project.must("apply -f . --wait --on-conflict replace");
    project.must("rollback shop-web --wait");
    assert_eq!(in_site(&project, "busybox cat theme/style"), "first");
    project.cluster.end();
}

#[test]
fn the_previous_revision_returns_if_the_volume_is_full() {
    let project = applied(&["page"]);
    assert_eq!(in_site(&project, "busybox cat /dev/zero >uploads 2>&-; busybox sync"), "");
    project.write("site/page", &"-".repeat(100_000));
    assert!(stopped_rollout(&project, "shop-web").contains("no space"));
    assert_eq!(in_site(&project, "busybox cat page; busybox rm uploads"), "first-");
    project.must("restart shop-web --wait");
    assert_eq!(in_site(&project, "busybox wc -c <page"), "100000\n");
    project.cluster.end();
}
