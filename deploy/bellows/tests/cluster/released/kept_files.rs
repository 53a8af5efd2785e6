//! Replicas that the previous release has started without volumes keep their files when they next stop.

use std::fs;
use std::path::Path;

use bellows_types::feature_level::LATEST;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Release, utf8, words};
use crate::eventually;
use crate::support::cli::{BELLOWS, Cli, field};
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
    cluster.end_with_held_files();
}

/// Returns a cluster of one node, on which the previous release has deployed these files before an upgrade.
fn upgraded(folder: &Path, files: &[&str], prepare: impl FnOnce(&Cli)) -> ClusterProcesses {
    let released = Release::PREVIOUS.executable(folder);
    machine(&["busybox", "mkfs.ext4", "umoci"]);
    let mut cluster = ClusterProcesses::start_with(&released, 1);
    let old = cluster.cli.clone();
    old.json(&["image", "load", utf8(&images::busybox(folder)), "--name", "busybox"]);
    for name in ["one", "two"] {
        old.json(&["image", "load", utf8(&images::busybox_with_volume(&folder.join(name), name)), "--name", name]);
    }
    files.iter().for_each(|file| drop(old.apply(file, &["--wait"])));
    prepare(&old);

    let today = Path::new(BELLOWS);
    cluster.all().for_each(|process| process.replace(today));
    cluster.cli = old.using(today);
    eventually(|| {
        // Each member also lists the level that it offers.
        let members = cluster.cli.json(&words("member ls"));
        (members["feature_level"] == LATEST).then_some(()).ok_or(members.to_string())
    });
    cluster
}

fn write_own_file(cli: &Cli, app: &str) {
    assert_eq!(shell(cli, app, "echo -n mine >/own"), "");
}

#[test(alone)]
fn the_first_reboot_after_the_upgrade_loses_nothing() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let service = "image: busybox, init: true, command: sleep 999";
    let services = format!("blog: {{{service}}}, db: {{{service}, volumes: ['data:/data']}}");
    let volumes = "data: {x-bellows: {size: 16Mi}}";
    let project = format!("{{name: shop, services: {{{services}}}, volumes: {{{volumes}}}}}");
    let apps = ["shop-blog", "shop-db"];
    let mut cluster = upgraded(folder.path(), &[&project], |old| apps.iter().for_each(|app| write_own_file(old, app)));
    let cli = cluster.cli.clone();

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
    cluster.end_with_held_files();
}

#[test(alone)]
fn a_reboot_without_a_controller_after_the_upgrade_loses_nothing() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let wiki = "{name: wiki, image: one, command: [sleep, '999'], stop_grace: 0s}";
    let mut cluster = upgraded(folder.path(), &[wiki, PROJECT], |old| {
        write_own_file(old, "shop-blog");
        assert_eq!(shell(old, "wiki", "echo -n mine >/www/own"), "");
    });
    let (cli, state) = (cluster.cli.clone(), field(&cluster.agents[0].ready, "state"));
    let agent = cluster.agents[0].ready["pid"].to_string();
    let holders = eventually(|| Some(holders_of(&agent)).filter(|all| all.len() == 2).ok_or("not held".to_owned()));

    cluster.controller.kill();
    let output = cli.run(&["shutdown-notice", "--state", &state, "--in", "15s"]);
    assert!(!output.status.success() && cluster.replica_processes().programs.is_empty(), "{output:?}");
    let boot = cluster.state().join("boot_id");
    fs::write(&boot, "00000000-0000-4000-8000-000000000002\n").expect("writable");
    let script = format!("mount --bind {} /proc/sys/kernel/random/boot_id && exec \"$0\" \"$@\"", boot.display());
    cluster.agents[0].kill();
    holders.into_iter().for_each(|holder| kill(holder, Signal::SIGKILL).expect("it runs"));
    cluster.controller.start_again();
    cluster.agents[0].restart_through(&["unshare", "--mount", "sh", "-c", &script]);
    for (app, file) in [("wiki", "/www/own"), ("shop-blog", "/own")] {
        until_prints(&cli, app, &format!("cat {file}"), "mine");
        cli.json(&["rm", app, "--wait"]);
    }
    cluster.end_with_held_files();
}

#[test(alone)]
fn files_whose_copy_has_failed_outlast_the_agent() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut cluster = upgraded(folder.path(), &[PROJECT], |old| write_own_file(old, "shop-blog"));
    let cli = cluster.cli.clone();
    let layers = Path::new(&field(&cluster.agents[0].ready, "state")).join("layers");
    let layer = fs::read_dir(&layers).expect("it exists").next().expect("a layer").expect("readable").path();
    let aside = layers.with_file_name("aside");
    fs::rename(&layer, &aside).and_then(|()| fs::create_dir(&layer)).expect("writable");

    cli.json(&words("restart shop-blog"));
    eventually(|| {
        let replicas = cli.json(&words("replicas shop-blog --ended")).to_string();
        replicas.contains("its files").then_some(()).ok_or(replicas)
    });
    cluster.agents[0].kill();
    fs::remove_dir(&layer).and_then(|()| fs::rename(&aside, &layer)).expect("writable");
    cluster.agents[0].start_again();
    until_prints(&cli, "shop-blog", "cat /own", "mine");
    cli.json(&words("rm shop-blog --wait"));
    cluster.end_with_held_files();
}

#[test(alone)]
fn a_rollback_to_an_image_with_other_files_leaves_the_app_running_with_its_data() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let files =
        ["one", "two"].map(|image| format!("{{name: wiki, image: {image}, command: [sleep, '999'], stop_grace: 0s}}"));
    let write = |old: &Cli| assert_eq!(shell(old, "wiki", "echo -n -mine >/www/page"), "");
    let cluster = upgraded(folder.path(), &files.each_ref().map(String::as_str), write);
    let cli = cluster.cli.clone();
    eventually(|| (cli.rows(&words("volume ls")).len() == 1).then_some(()).ok_or("there is no volume".to_owned()));

    cli.fails(&words("rollback wiki --wait --timeout 1m"), "would hide the image's new files");
    until_prints(&cli, "wiki", "cat /www/*", "two-mine");
    cli.json(&words("rm wiki --wait"));
    cluster.end_with_held_files();
}

#[test(alone)]
fn a_service_with_a_large_mount_in_its_image_keeps_its_files_at_the_next_apply() {
    machine(&["buildah"]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let [file, storage, base] = ["compose.yaml", "storage.conf", "base"].map(|name| folder.path().join(name));
    let root = folder.path().display();
    fs::write(&storage, format!("[storage]\ndriver = 'vfs'\ngraphroot = '{root}/storage'\nrunroot = '{root}/run'\n"))
        .and_then(|()| fs::write(folder.path().join("large"), "-".repeat(300_000)))
        .and_then(|()| fs::create_dir(&base).and_then(|()| fs::copy("/bin/busybox", base.join("busybox"))))
        .and_then(|_| fs::write(base.join("Dockerfile"), "FROM scratch\nCOPY busybox /bin/sh\nCOPY busybox /bin/"))
        .expect("writable");
    let service = "{image: localhost/base, init: true, command: busybox sleep 999, volumes: ['./large:/large:ro']}";
    fs::write(&file, format!("{{name: shop, services: {{blog: {service}}}}}")).expect("writable");
    let cluster = upgraded(folder.path(), &[], |old| {
        for line in ["image build -t localhost/base base", "apply -f compose.yaml --wait"] {
            let mut command = old.command(&words(line));
            let output = command.current_dir(&folder).env("CONTAINERS_STORAGE_CONF", &storage).output();
            assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
        }
        write_own_file(old, "shop-blog");
    });
    let cli = cluster.cli.clone();
    cli.json(&["apply", "-f", utf8(&file), "--wait"]);
    assert_eq!(shell(&cli, "shop-blog", "busybox cat /own; busybox wc -c </large"), "mine300000\n");
    cli.json(&words("rm shop-blog --wait"));
    cluster.end_with_held_files();
}

#[test(alone)]
fn a_replica_that_ends_while_its_agent_is_down_loses_nothing() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    // Only the first replica ignores its stop signal.
    let script = "trap \"test -e /www/stopping && exit; : >/www/stopping\" TERM; while :; do sleep 999 & wait; done";
    let file = format!("{{name: wiki, image: one, command: [sh, -c, '{script}'], stop_grace: 5m}}");
    let service = format!("{{image: busybox, command: [sh, -c, '{script}'], stop_grace_period: 5m}}");
    let project = format!("{{name: shop, services: {{blog: {service}}}}}");
    let apps = ["wiki", "shop-blog"];
    let write = |old: &Cli| apps.iter().for_each(|app| assert_eq!(shell(old, app, "echo -n mine >/www/own"), ""));
    let cluster = upgraded(folder.path(), &[&file, &project], write);
    let cli = cluster.cli.clone();
    eventually(|| (cli.rows(&words("volume ls")).len() == 1).then_some(()).ok_or("there is no volume".to_owned()));
    let programs = cluster.replica_processes().programs;

    apps.iter().for_each(|app| drop(cli.json(&["restart", app])));
    for program in &programs {
        let mark = format!("/proc/{}/root/www/stopping", program.process.pid);
        eventually(|| fs::metadata(&mark).map(drop).map_err(|error| error.to_string()));
    }
    check_that_files_outlast_agent_and_processes(cluster, &apps);
}

#[test(alone)]
fn a_process_that_ends_unasked_while_its_agent_is_down_loses_nothing() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = "{name: wiki, image: one, command: [sleep, '999'], stop_grace: 0s}";
    let apps = ["wiki", "shop-blog"];
    let write = |old: &Cli| apps.iter().for_each(|app| assert_eq!(shell(old, app, "echo -n mine >/www/own"), ""));
    let cluster = upgraded(folder.path(), &[file, PROJECT], write);
    let agent = cluster.agents[0].ready["pid"].to_string();
    eventually(|| {
        let holders = holders_of(&agent).len();
        (holders == apps.len()).then_some(()).ok_or(format!("{holders} replicas are held"))
    });

    check_that_files_outlast_agent_and_processes(cluster, &apps);
}

fn check_that_files_outlast_agent_and_processes(mut cluster: ClusterProcesses, apps: &[&str]) {
    let cli = cluster.cli.clone();
    let programs = cluster.replica_processes().programs;
    cluster.agents[0].kill();
    programs.iter().for_each(|program| kill_process(program.process));
    cluster.agents[0].start_again();
    for app in apps {
        until_prints(&cli, app, "cat /www/own", "mine");
        cli.json(&["rm", app, "--wait"]);
    }
    cluster.end_with_held_files();
}

/// Returns the children of the agent with this process id that hold the files of a replica.
fn holders_of(agent: &str) -> Vec<Pid> {
    let read =
        |process: &Path, file| String::from_utf8_lossy(&fs::read(process.join(file)).unwrap_or_default()).into_owned();
    let processes = fs::read_dir("/proc").expect("it is mounted").flatten().map(|entry| entry.path());
    let children = processes.filter(|process| read(process, "status").contains(&format!("PPid:\t{agent}\n")));
    let holders = children.filter(|process| read(process, "environ").contains("BELLOWS_HOLDS_FILES_OF="));
    holders.filter_map(|process| process.file_name()?.to_str()?.parse().ok().map(Pid::from_raw)).collect()
}
