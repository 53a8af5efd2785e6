//! What a service writes outside its volumes, while the disk of its node fills up.

use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::eventually;
use crate::support::cli::{BELLOWS, Cli, field, text};
use crate::support::cluster_processes::ClusterProcesses;
use crate::support::small_disk::SmallDisk;
use crate::support::{images, machine};
use crate::together::{shell, until_prints};

const COMPOSE: &str = "{name: shop, services: {web: {image: busybox, init: true, command: sleep 999}}}";

fn until_shown(cli: &Cli, command: &[&str], expected: &str) {
    eventually(|| Some(text(&cli.run(command).stdout)).filter(|all| !all.contains(expected)).map_or(Ok(()), Err));
}

fn cluster_on_a_small_disk() -> (SmallDisk, ClusterProcesses) {
    machine(&["busybox", "mkfs.ext4"]);
    let disk = SmallDisk::mount(200);
    let cluster = ClusterProcesses::start_changed(BELLOWS.as_ref(), 1, |arguments| {
        bellows_local::loopback::set_flag(arguments, "--state", disk.path());
    });
    cluster.cli.json(&["image", "load", &images::busybox(cluster.state()).to_string_lossy(), "--name", "busybox"]);
    (disk, cluster)
}

#[test]
fn a_full_disk_refuses_writes_instead_of_losing_them_and_the_service_recovers() {
    let (disk, cluster) = cluster_on_a_small_disk();
    let cli = &cluster.cli;
    cli.apply(COMPOSE, &["--wait"]);
    let replica = || field(&cli.replicas("shop-web")[0], "id");
    let (first, run) = (replica(), |script: &str| shell(cli, "shop-web", script));
    let until_free = |comparison: &str| {
        let script = format!("busybox test $(busybox stat -f -c %a /) {comparison} && echo yes");
        until_prints(cli, "shop-web", &script, "yes");
    };

    // The service itself fills the disk.
    until_free("-lt 50000");
    assert!(run("busybox dd if=/dev/zero of=/large bs=1M count=300").contains("No space left"));
    until_shown(cli, &["apps"], "free space on its node's disk");
    assert_eq!(run("busybox sync /large && busybox rm /large && echo written"), "written\n");

    // Another program does, between two rounds of the agent and while a write is pending.
    assert_eq!(run("busybox sync -f /"), "");
    eventually(|| (disk.free_mib() > 80).then_some(()).ok_or("the deleted file still has its space".to_owned()));
    until_free("-gt 10000");
    let agent = Pid::from_raw(cluster.agents[0].pid().cast_signed());
    assert_eq!(run("busybox seq 500000 >/pending"), "");
    kill(agent, Signal::SIGSTOP).expect("it runs");
    disk.fill();
    kill(agent, Signal::SIGCONT).expect("it runs");
    until_free("-eq 0");
    assert!(run("echo late >/refused").contains("No space left"));
    assert_eq!(run("busybox sync /pending && echo written"), "written\n");
    disk.free();
    until_prints(cli, "shop-web", "echo again >/refused && echo written", "written");
    assert_eq!(replica(), first);

    // The agent does not notice it in time.
    until_free("-gt 10000");
    let program = cluster.replica_processes().programs[0].process.pid.to_string();
    kill(agent, Signal::SIGSTOP).expect("it runs");
    disk.fill();
    let script = "mkdir /new; cd /new; busybox seq 3000 | busybox xargs busybox touch; busybox sync -f .; \
        busybox touch 1 2 3; busybox sync -f .; busybox touch 1";
    let lost = Command::new("nsenter")
        .args(["--user", "--mount", "--root", "--target", &program, "/bin/sh", "-c", script])
        .output();
    disk.free();
    kill(agent, Signal::SIGCONT).expect("it runs");
    let lost = lost.expect("it runs");
    assert!(text(&lost.stderr).contains("Read-only file system"), "{lost:?}");
    until_shown(cli, &["replicas", "shop-web", "--ended"], "may be lost");
    until_prints(cli, "shop-web", "echo x >/next && busybox sync /next && busybox tail -n1 /pending", "500000");
    assert_ne!(replica(), first);
    cli.json(&["project", "rm", "shop"]);
    cluster.end();
}

#[test]
fn a_temporary_layer_takes_no_more_than_the_disk_either() {
    let (disk, cluster) = cluster_on_a_small_disk();
    let cli = &cluster.cli;
    cli.apply(
        "{name: web, image: busybox, command: [sleep, '999'], stop_grace: 0s, resources: {scratch_on: disk}}",
        &["--wait"],
    );
    until_prints(cli, "web", "busybox test $(busybox stat -f -c %a /) -lt 50000 && echo yes", "yes");
    assert!(shell(cli, "web", "busybox dd if=/dev/zero of=/large bs=1M count=300").contains("No space left"));
    until_shown(cli, &["apps"], "free space on its node's disk");
    assert_eq!(shell(cli, "web", "busybox sync /large && busybox rm /large && echo written"), "written\n");
    until_prints(cli, "web", "busybox seq 1000000 >/next && echo written", "written");
    cli.json(&["rm", "web", "--wait"]);
    cluster.end();
    drop(disk);
}
