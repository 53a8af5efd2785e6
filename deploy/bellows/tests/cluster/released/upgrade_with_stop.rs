//! A cluster before the previous release: today's programs refuse to work beside it, and take over after a stop.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::super::support::cli::{BELLOWS, text};
use super::super::support::cluster_processes::{ClusterProcess, ClusterProcesses};
use super::super::support::{images, machine};
use super::super::together::{set_secret, shell, until_prints};
use super::super::traffic::faults::served;
use super::super::{app, sleeper};
use super::rolling_upgrade::join_controller;
use super::{Release, utf8, words};
use crate::eventually;

const THE_WAY: &str = "stop all controllers and agents";

pub fn the_data_and_the_apps_return(release: Release) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (released, today) = (release.executable(folder.path()), Path::new(BELLOWS));
    // Released agents load their firewall rules with nft.
    machine(&["busybox", "mkfs.ext4", "nft"]);
    let mut parts = ClusterProcesses::start_with(&released, 1);
    parts.cli.json(&["image", "load", utf8(&images::busybox(folder.path())), "--name", "busybox"]);
    let web = app("web", "[httpd, -f, -p, \"8080\", -h, /www]", "replicas: 2\nports: [8080]\nroutes: [{path: /}]");
    parts.cli.apply(&web, &["--wait"]);
    let has_mounts = release != Release::FIRST;
    if has_mounts {
        set_secret(&parts.cli, "key", "secret-");
        let mounts = "secrets: [key]\nvolumes: [{name: data, path: /data, size: 16Mi}]";
        parts.cli.apply(&(sleeper("store", 1) + mounts), &["--wait"]);
        assert_eq!(shell(&parts.cli, "store", "echo -n saved >/data/row"), "");
    }

    // The command and the agent refuse the old leader.
    parts.cli = parts.cli.using(today);
    parts.cli.fails(&words("scale web 0"), THE_WAY);
    assert!(parts.agents[0].end().success());
    let refusing = parts.agents[0].spawn_as(today);
    until_logged(&parts.agents[0], THE_WAY);
    drop(refusing);

    assert!(parts.controller.end().success());
    parts.controller.start_as(today);
    parts.agents[0].start_as(today);
    parts.cli.json(&words("wait web --timeout 60s"));
    served(parts.ingresses[0]);
    if has_mounts {
        until_prints(&parts.cli, "store", "cat /run/secrets/key /data/row", "secret-saved");
        parts.cli.json(&words("rm store --wait"));
    }
    parts.cli.json(&words("scale web 3 --wait"));
    parts.cli.json(&words("rm web --wait"));
    parts.end();
}

#[test]
fn a_rolling_start_beside_old_servers_is_refused_before_anything_is_written() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let [old, previous] = [Release { commit: "4d64f23" }, Release::PREVIOUS].map(|one| one.executable(folder.path()));
    machine(&["nft"]);
    let mut parts = ClusterProcesses::start_with(&old, 1);
    let mut joined = ["m2", "m3"].map(|name| join_controller(&parts, &old, name));
    let state = parts.state().join("m3");
    check_refusal(&mut joined[1], &state, "controller m1");

    // The controllers have the previous release, but the agent has not.
    joined[1].start_as(&previous);
    joined[0].replace(&previous);
    parts.controller.replace(&previous);
    assert!(joined[1].end().success());
    parts.until_ready(1);
    check_refusal(&mut joined[1], &state, "the agent of node node-1");

    // After a stop of all controllers, the agent is refused until it is upgraded.
    assert!(parts.controller.end().success() && joined[0].end().success());
    joined.iter_mut().chain([&mut parts.controller]).for_each(|controller| controller.start_as(Path::new(BELLOWS)));
    until_logged(&parts.agents[0], THE_WAY);
    parts.agents[0].replace(Path::new(BELLOWS));
    parts.until_ready(1);
    drop(joined);
    parts.end();
}

fn check_refusal(controller: &mut ClusterProcess, state: &Path, peer: &str) {
    assert!(controller.end().success());
    let before = files(state);
    let output = Command::new("timeout").args(["40", BELLOWS]).args(&controller.launch.arguments).output();
    let message = text(&output.expect("it starts").stderr);
    assert!(message.contains(&format!("{peer} is older than")) && message.contains(THE_WAY), "{message}");
    assert!(files(state) == before, "the state folder has changed");
}

fn files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = std::fs::read_dir(folder).expect("readable").map(|entry| entry.expect("readable").path());
    let content = |path: PathBuf| match std::fs::read(&path) {
        Ok(bytes) => [(path, bytes)].into(),
        Err(_) => files(&path),
    };
    paths.flat_map(content).collect()
}

fn until_logged(process: &ClusterProcess, message: &str) {
    eventually(|| process.log_tail().contains(message).then_some(()).ok_or_else(|| process.log_tail()));
}
