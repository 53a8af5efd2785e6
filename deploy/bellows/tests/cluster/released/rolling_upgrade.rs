//! Three controllers and three nodes of the previous release are upgraded under requests, go back, and are upgraded again.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use bellows_types::feature_level::{LATEST, PREVIOUS};
use serde_json::Value;

use super::super::support::cli::{BELLOWS, Cli, field, text};
use super::super::support::cluster_processes::{ClusterProcess, ClusterProcesses, free_port};
use super::super::support::{images, machine};
use super::super::together::{set_secret, shell, until_prints};
use super::super::traffic::faults::{APP, Load, served};
use super::super::{ready, sleeper};
use super::{Release, utf8, words};
use crate::eventually;

const PROJECT: &str = r#"
name: shop
services:
  api: {image: busybox, command: [httpd, -f, -p, "8080", -h, /www], expose: [8080], stop_grace_period: 0s}
  worker: {image: busybox, command: [sleep, "9999"], depends_on: [api], stop_grace_period: 0s, x-bellows: {priority: 3}}
"#;

/// Those of `web`, `store` and the project.
const REPLICAS: usize = 7;

/// The first controller and the first node count as one server. The third node has no replicas.
struct UpgradedCluster {
    parts: ClusterProcesses,
    joined: Vec<ClusterProcess>,
    released: PathBuf,
    folder: tempfile::TempDir,
}

/// It runs alone, because a restarted agent must be back before its node counts as lost.
#[test(alone)]
fn no_replica_is_restarted_and_no_request_fails() {
    upgrade_go_back_and_upgrade_again();
}

pub fn upgrade_go_back_and_upgrade_again() {
    let mut cluster = UpgradedCluster::start();
    let (today, released) = (Path::new(BELLOWS), cluster.released.clone());
    let pipeline = cluster.deploy();
    let before = cluster.parts.replica_processes().programs;
    let load = Load::begin(cluster.parts.ingresses[0]);

    // With a way back. The previous release must read what this version has written meanwhile.
    cluster.install_everywhere(today, Some(PREVIOUS));
    cluster.parts.cli.apply(&sleeper("late", 0), &[]);
    assert_eq!(cluster.level(), PREVIOUS);
    cluster.parts.cli.json(&["volume", "backup", "data", &cluster.backup()]);
    cluster.go_back();
    assert_eq!(cluster.parts.cli.json(&words("get late"))["generation"], 1);

    // For good. The third node is down while the level rises.
    assert!(cluster.parts.agents[2].end().success());
    cluster.install_everywhere(today, None);
    eventually(|| (cluster.level() == LATEST).then_some(()).ok_or("the level has not risen".to_owned()));
    for client in [pipeline.clone(), pipeline.using(today)] {
        cluster.check_that_applying_changes_nothing(&client);
    }

    let (answered, failed) = load.end();
    assert!(answered > 0 && failed.is_empty(), "{answered} answered, {failed:?}");
    assert_eq!(cluster.parts.replica_processes().programs, before);
    assert_eq!(shell(&cluster.parts.cli, "store", "cat /run/secrets/key /data/row"), "secret-saved");
    cluster.check_the_outdated_node();
    cluster.check_backups_with_the_previous_command();

    // There is no way back now.
    let last = cluster.joined.last_mut().expect("two have joined");
    assert!(last.end().success());
    let refused = Command::new("timeout").arg("40").arg(&released).args(&last.launch.arguments).output();
    let refused = refused.expect("it starts");
    assert!(text(&refused.stderr).contains("newer version"), "{refused:?}");
    last.start_again();
    cluster.end();
}

impl UpgradedCluster {
    fn start() -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let released = Release::PREVIOUS.executable(folder.path());
        machine(&["busybox", "mkfs.ext4"]);
        let parts = ClusterProcesses::start_with(&released, 3);
        let joined = ["m2", "m3"].map(|name| join_controller(&parts, &released, name)).into();
        Self { parts, joined, released, folder }
    }

    /// Returns the client of an API token that has applied the files.
    fn deploy(&self) -> Cli {
        let (admin, folder) = (&self.parts.cli, self.folder.path());
        admin.json(&["image", "load", utf8(&images::busybox(folder)), "--name", "busybox"]);
        set_secret(admin, "key", "secret-");
        let store = sleeper("store", 1) + "secrets: [key]\nvolumes: [{name: data, path: /data, size: 16Mi}]\n";
        std::fs::write(folder.join("apps.yaml"), format!("{APP}---\n{store}")).expect("writable");
        std::fs::write(folder.join("compose.yaml"), PROJECT).expect("writable");

        let create = words("api-token create ci --role deployer --tenant default --as-credential");
        let pipeline = admin.new_account(&create, &folder.join("ci.json"));
        admin.json(&words("cordon node-3"));
        // Only an admin can add a route without a host.
        admin.apply(APP, &[]);
        self.apply_files(&pipeline);
        assert_eq!(shell(admin, "store", "echo -n saved >/data/row"), "");
        served(self.parts.ingresses[0]);
        pipeline
    }

    fn apply_files(&self, client: &Cli) -> Vec<Value> {
        let apply = |name| client.rows(&["apply", "-f", utf8(&self.folder.path().join(name)), "--wait"]);
        ["apps.yaml", "compose.yaml"].map(apply).concat()
    }

    /// The first server has one executable for both roles and the commands, so its agent meets an older leader.
    fn install_everywhere(&mut self, executable: &Path, level: Option<u32>) {
        self.parts.controller.restart_at_level(executable, level);
        self.parts.cli = self.parts.cli.using(executable);
        self.replace_agent(0, executable);
        for index in 0..self.joined.len() {
            self.joined[index].restart_at_level(executable, level);
            self.until_settled();
        }
        assert_eq!(self.level(), PREVIOUS, "a connected agent offers no more");
        self.replace_agent(1, executable);
    }

    fn go_back(&mut self) {
        let released = self.released.clone();
        (0..2).for_each(|index| self.replace_agent(index, &released));
        self.parts.controller.replace(&released);
        self.parts.cli = self.parts.cli.using(&released);
        for index in 0..self.joined.len() {
            self.until_settled();
            self.joined[index].replace(&released);
        }
        self.until_settled();
    }

    fn replace_agent(&mut self, index: usize, executable: &Path) {
        self.parts.agents[index].replace(executable);
        self.until_settled();
    }

    fn until_settled(&self) {
        let cli = &self.parts.cli;
        eventually(|| {
            let (members, replicas) = (cli.rows(&words("member ls")), cli.rows(&["replicas"]));
            let nodes = cli.rows(&["nodes"]);
            let is_settled = members.iter().all(|member| member["reachable"] == true)
                && nodes[..2].iter().all(|node| node["ready"] == true)
                && ready(&replicas) == REPLICAS;
            is_settled.then_some(()).ok_or(format!("{members:?}\n{nodes:?}\n{replicas:?}"))
        });
    }

    fn level(&self) -> u32 {
        field(&self.parts.cli.json(&words("member ls")), "feature_level").parse().expect("a number")
    }

    fn check_that_applying_changes_nothing(&self, client: &Cli) {
        let applied = self.apply_files(client);
        assert!(applied.len() == 4 && applied.iter().all(|row| row["changed"] == false), "{applied:?}");
        assert!(field(&client.json(&words("get shop-worker")), "file").contains("priority: 3"));
        until_prints(&self.parts.cli, "shop-worker", "wget -qO- http://api:8080/", "busybox serves");
    }

    fn check_the_outdated_node(&mut self) {
        let cli = self.parts.cli.clone();
        let table = || text(&cli.command_for_tables(&["nodes"]).output().expect("it runs").stdout);
        self.parts.agents[2].start_again();
        cli.json(&words("uncordon node-3"));
        self.parts.until_ready(3);
        assert_eq!(table().matches("upgrade this node").count(), 1, "{}", table());
        cli.apply(&(sleeper("late", 3) + "max_per_node: 1\n"), &[]);
        eventually(|| (ready(&cli.replicas("late")) == 2).then_some(()).ok_or("two do not run".to_owned()));
        assert!(cli.replicas("late").iter().all(|replica| replica["node"] != "node-3"));

        self.parts.agents[2].replace(Path::new(BELLOWS));
        cli.json(&words("wait late --timeout 60s"));
        assert!(!table().contains("upgrade this node"), "{}", table());
    }

    fn backup(&self) -> String {
        utf8(&self.folder.path().join("data.ext4.zst")).to_owned()
    }

    /// That command sends a file as it is, so the controller has to check its label.
    fn check_backups_with_the_previous_command(&self) {
        let (previous, backup) = (self.parts.cli.using(&self.released), self.backup());
        previous.fails(&["volume", "restore", "copy", &backup], "is of volume default/data");
        previous.json(&["volume", "restore", "data", &backup]);
        previous.json(&["volume", "backup", "data", &backup]);
        previous.json(&["volume", "restore", "data", &backup]);
        until_prints(&self.parts.cli, "store", "cat /data/row", "saved");
    }

    fn end(self) {
        for name in ["web", "store", "late", "shop-worker", "shop-api"] {
            self.parts.cli.json(&["rm", name, "--wait"]);
        }
        drop(self.joined);
        self.parts.end_with_held_files();
    }
}

/// Returns when the new controller votes.
pub fn join_controller(parts: &ClusterProcesses, executable: &Path, name: &str) -> ClusterProcess {
    let founder = field(&parts.cli.json(&["status"]), "leader");
    let token = field(&parts.cli.json(&words("token --controller")), "token");
    let state = parts.state().join(name);
    let command = format!(
        "controller --output json --listen 127.0.0.1:{} --dashboard 127.0.0.1:0 --join {founder} --token {token} --state {}",
        free_port(),
        utf8(&state)
    );
    let arguments = words(&command).into_iter().map(OsString::from).collect();
    ClusterProcess::start_with(executable, name, arguments, state.with_extension("log")).0
}
