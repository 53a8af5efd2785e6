//! Replicas that the previous release has started without volumes keep their files when they next stop.

use std::path::Path;

use bellows_types::feature_level::LATEST;

use super::{Release, utf8, words};
use crate::eventually;
use crate::support::cli::{BELLOWS, field};
use crate::support::cluster_processes::ClusterProcesses;
use crate::support::replica_processes::kill_process;
use crate::support::{images, machine};
use crate::together::{set_secret, shell, until_prints};

const APPS: &str = "
{name: wiki, image: wiki, command: [sh, -c, 'trap \"echo -n last >/www/z; exit\" TERM; sleep 999 & wait'], secrets: [key]}
---
{name: web, image: wiki, command: [sleep, '999'], replicas: 2, stop_grace: 0s}
";
const PROJECT: &str = "{name: shop, services: {blog: {image: busybox, init: true, command: sleep 999}}}";

/// It runs alone, because a restarted agent must be back before its node counts as lost.
#[test(alone)]
fn the_upgrade_restarts_nothing_and_the_next_stop_loses_nothing() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let released = Release::PREVIOUS.executable(folder.path());
    machine(&["busybox", "mkfs.ext4", "umoci"]);
    let mut cluster = ClusterProcesses::start_with(&released, 2);
    let old = cluster.cli.clone();
    old.json(&["image", "load", utf8(&images::busybox(folder.path())), "--name", "busybox"]);
    let wiki = images::busybox_with_volume(&folder.path().join("wiki"), "image-");
    old.json(&["image", "load", utf8(&wiki), "--name", "wiki"]);
    set_secret(&old, "key", "-a");
    old.apply(APPS, &["--wait"]);
    old.apply(PROJECT, &["--wait"]);
    assert_eq!(shell(&old, "wiki", "echo -n page- >/www/page; busybox chown 7:8 /www/page"), "");
    let change = "mkdir -p /new/sub; echo set >/new/sub/file; busybox chown 7:8 /www; busybox rm /www/index.html";
    assert_eq!(shell(&old, "shop-blog", change), "");
    let before = cluster.replica_processes().programs;

    let today = Path::new(BELLOWS);
    cluster.all().for_each(|process| process.replace(today));
    let cli = old.using(today);
    cluster.cli = cli.clone();
    eventually(|| (cli.rows(&words("volume ls")).len() == 1).then_some(()).ok_or("there is no volume".to_owned()));
    cli.json(&words("wait wiki"));
    assert_eq!(cluster.replica_processes().programs, before);

    set_secret(&cli, "key", "-b");
    let read = "cat /www/* /run/secrets/key; busybox stat -c -%u:%g /www/page";
    until_prints(&cli, "wiki", read, "image-page-last-b-7:8");
    cli.json(&words("rollback wiki --wait"));
    until_prints(&cli, "wiki", read, "image-page-last-a-7:8");
    cli.json(&words("restart shop-blog --wait"));
    assert_eq!(
        shell(&cli, "shop-blog", "cat /new/sub/file; busybox stat -c %u:%g /www; busybox ls /www"),
        "set\n7:8\n"
    );
    cli.json(&words("scale web 3 --wait"));

    for name in ["wiki", "web", "shop-blog"] {
        cli.json(&["rm", name, "--wait"]);
    }
    cluster.end();
}

#[test(alone)]
fn the_first_reboot_after_the_upgrade_loses_nothing() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let released = Release::PREVIOUS.executable(folder.path());
    machine(&["busybox", "mkfs.ext4", "umoci"]);
    let mut cluster = ClusterProcesses::start_with(&released, 1);
    let old = cluster.cli.clone();
    old.json(&["image", "load", utf8(&images::busybox(folder.path())), "--name", "busybox"]);
    let service = "image: busybox, init: true, command: sleep 999";
    let services = format!("blog: {{{service}}}, db: {{{service}, volumes: ['data:/data']}}");
    let volumes = "data: {x-bellows: {size: 16Mi}}";
    old.apply(&format!("{{name: shop, services: {{{services}}}, volumes: {{{volumes}}}}}"), &["--wait"]);
    let apps = ["shop-blog", "shop-db"];
    apps.iter().for_each(|app| assert_eq!(shell(&old, app, "echo -n mine >/own"), ""));

    let today = Path::new(BELLOWS);
    cluster.all().for_each(|process| process.replace(today));
    let cli = old.using(today);
    cluster.cli = cli.clone();
    eventually(|| {
        let members = cli.json(&words("member ls")).to_string();
        members.contains(&format!("\"feature_level\":{LATEST}")).then_some(()).ok_or(members)
    });

    let state = field(&cluster.agents[0].ready, "state");
    cli.json(&["shutdown-notice", "--state", &state, "--in", "1m"]);
    let programs = cluster.replica_processes().programs;
    cluster.agents[0].kill();
    programs.iter().for_each(|program| kill_process(program.process));
    cluster.agents[0].start_again();
    cli.json(&["shutdown-notice", "--state", &state, "--cancel"]);
    for app in apps {
        until_prints(&cli, app, "cat /own", "mine");
        cli.json(&["rm", app, "--wait"]);
    }
    cluster.end();
}
