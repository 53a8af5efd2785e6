//! A folder's first and last file, and a rollback to a revision without its mount.

use std::fs;

use super::folder_updates::{stopped_rollout, track};
use crate::builds::BuildProject;
use crate::support::machine;
use crate::together::shell;

fn write_service(project: &BuildProject, release: u32, mount: &str) {
    let web = format!("image: busybox, init: true, command: sleep 999, environment: [V={release}], volumes: [{mount}]");
    let volumes = "dir-conf: {x-bellows: {size: 16Mi}}";
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {{{web}}}}}, volumes: {{{volumes}}}}}"));
}

#[test]
fn the_only_file_of_a_folder_goes_with_a_rollback_and_with_its_folder() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let run = |script| shell(&project.cluster.dev.cli, "shop-web", script);
    write_service(&project, 1, "./conf:/conf");
    project.must("apply -f . --wait");
    assert_eq!(run("echo >/conf/own"), "");

    project.write("conf/plugin", "faulty");
    project.must("apply -f . --wait");
    assert_eq!(run("cd /conf; echo *"), "own plugin\n");
    project.must("rollback shop-web --to 1 --wait");
    assert_eq!(run("cd /conf; echo *"), "own\n");

    track(&project, "conf");
    project.must("apply -f . --wait");
    assert_eq!(run("cd /conf; echo *"), "own plugin\n");
    fs::remove_dir_all(project.path("conf")).expect("ours");
    // The Compose file alone does not show that the folder was deleted.
    fs::rename(project.path(".git"), project.path("away")).expect("ours");
    let failure = stopped_rollout(&project, "shop-web");
    assert!(failure.contains("\"plugin\""), "{failure}");
    fs::rename(project.path("away"), project.path(".git")).expect("ours");
    project.must("apply -f . --wait");
    assert_eq!(run("cd /conf; echo *"), "own\n");
    project.cluster.end();
}

#[test]
fn a_rollback_past_the_first_mount_of_a_folder_keeps_what_the_service_writes_there() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let run = |script| shell(&project.cluster.dev.cli, "shop-web", script);
    write_service(&project, 1, "");
    project.must("apply -f . --wait");
    project.write("conf/seed", "");
    write_service(&project, 2, "./conf:/conf");
    project.must("apply -f . --wait");
    assert_eq!(run("echo >/conf/a"), "");

    project.must("rollback shop-web --to 1 --wait");
    assert_eq!(run("cd /conf; echo >b; echo $V *"), "1 a b\n");
    write_service(&project, 3, "./conf:/conf");
    project.must("apply -f . --wait");
    assert_eq!(run("cd /conf; echo $V *"), "3 a b seed\n");
    project.cluster.end();
}
