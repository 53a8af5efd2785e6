//! Today's executable on the state folders of a release.
//!
//! The state names the addresses of the controllers, so each test needs a network namespace of its own.

use std::ffi::OsString;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use bellows_testkit::isolation::machine_wide_number;

use super::super::support::cli::{Cli, field, text};
use super::super::support::cluster_processes::ClusterProcess;
use super::super::support::machine;
use super::super::support::machine_state::{MachineState, tag};
use super::{Release, utf8, words};
use crate::{TIMEOUT, eventually};

/// Above the user ids of the other cluster tests.
const FIRST_UID: u32 = 7 << 28;
/// Enough for the 128 addresses of the node's subnet.
const UIDS_PER_TEST: u32 = 1 << 24;

const NODE: Ipv4Addr = Ipv4Addr::new(127, 61, 0, 11);
pub const INGRESS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(NODE, 8080));
pub const AGENT_METRICS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(NODE, 7481));

pub struct ReleasedCluster {
    pub release: Release,
    pub cli: Cli,
    controllers: Vec<ClusterProcess>,
    agent: Option<ClusterProcess>,
    pub folder: tempfile::TempDir,
}

impl ReleasedCluster {
    /// Starts the three controllers, as after an upgrade of all of them.
    pub fn from_state(release: Release) -> Self {
        let mut cluster = Self::new(release);
        release.unpack("controllers", cluster.folder.path());
        (1..=3).for_each(|member| mark_as_original(&cluster.folder.path().join(format!("m{member}"))));
        cluster.start_controllers(3);
        cluster
    }

    /// Restores the backup and starts its one controller.
    pub fn from_backup(release: Release) -> Self {
        Self::restore(release, &[utf8(&release.path("data/cluster.backup"))])
    }

    /// Runs `bellows restore` with these arguments, and starts the one controller.
    pub fn restore(release: Release, arguments: &[&str]) -> Self {
        let mut cluster = Self::new(release);
        let state = cluster.folder.path().join("m1");
        let arguments = [&["restore", "--passphrase-stdin", "--state", utf8(&state)], arguments].concat();
        let output = cluster.cli.run_with_input(&arguments, "released passphrase");
        assert!(output.status.success(), "{}", text(&output.stderr));
        cluster.start_controllers(1);
        cluster
    }

    fn new(release: Release) -> Self {
        machine(&[]);
        let folder = tempfile::tempdir().expect("a temporary folder");
        let cli = Cli::new(&folder.path().join("m1/credential.json"));
        Self { release, cli, controllers: Vec::new(), agent: None, folder }
    }

    /// Returns when all of them vote and one leads.
    fn start_controllers(&mut self, count: usize) {
        for member in 1..=count {
            let command = format!("controller --listen 127.61.0.{member}:7400 --dashboard 127.61.0.{member}:7480");
            self.controllers.push(self.start(&format!("m{member}"), &command));
        }
        eventually(|| {
            let members = self.cli.rows(&["member", "list"]);
            let reachable = members.iter().filter(|member| member["reachable"] == true);
            let with_role = |role: &str| reachable.clone().filter(|member| member["role"] == role).count();
            let is_complete = with_role("leader") == 1 && with_role("follower") == count - 1;
            if is_complete { Ok(()) } else { Err(format!("{members:?}")) }
        });
    }

    /// Starts the agent without a token. Its state has another boot id, so it starts as after a reboot.
    pub fn start_agent(&mut self) {
        self.release.unpack("agent", &self.folder.path().join("east"));
        self.agent = Some(self.start("east", &self.agent_command()));
    }

    /// Starts an agent with an empty state folder, and with the name and the labels of the release's node.
    pub fn join_new_agent(&mut self) {
        let token = field(&self.cli.json(&["token"]), "token");
        self.agent = Some(self.start("east", &format!("{} --token {token}", self.agent_command())));
        eventually(|| {
            let nodes = self.cli.rows(&["nodes"]);
            if nodes.iter().any(|node| node["ready"] == true) { Ok(()) } else { Err(format!("{nodes:?}")) }
        });
    }

    fn agent_command(&self) -> String {
        format!(
            "agent --name east --controller 127.61.0.1:7400 --label zone=z1 --label disk=ssd --cpu 8 --memory 4Gi \
             --ingress {NODE} --links {NODE}:7443 --metrics {AGENT_METRICS} --subnet 10.61.16.0/25 \
             --cgroup bellows-{}-east --uid-base {}",
            tag(self.folder.path()),
            FIRST_UID + machine_wide_number() * UIDS_PER_TEST,
        )
    }

    fn start(&self, name: &str, command: &str) -> ClusterProcess {
        let state = self.folder.path().join(name);
        let arguments = words(command).into_iter().chain(["--output", "json", "--state", utf8(&state)]);
        ClusterProcess::start(name, arguments.map(OsString::from).collect(), state.with_extension("log")).0
    }

    /// Only the leader has the metrics of apps and nodes.
    pub fn dashboard_of_leader(&self) -> SocketAddr {
        let members = self.cli.rows(&["member", "list"]);
        let leader = members.iter().find(|member| member["role"] == "leader").expect("a member leads");
        field(leader, "dashboard").trim_start_matches("http://").parse().expect("it is an address")
    }

    /// Stops all processes and replicas, and checks that nothing is left on the machine.
    pub fn end(mut self) {
        for process in self.agent.iter_mut().chain(&mut self.controllers) {
            let status = process.end();
            assert!(status.success(), "{status}: {}", process.log_tail());
        }
        if let Some(agent) = self.agent.take() {
            let output = agent.clean_up();
            assert!(output.status.success(), "{output:?}");
        }
        let left = MachineState::when_empty(self.folder.path(), "10.61.0.0/16", TIMEOUT);
        assert!(left.is_empty(), "left behind: {left:#?}");
    }
}

impl Drop for ReleasedCluster {
    /// Prints the logs and ends the replicas after a failed test.
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.controllers.iter().chain(&self.agent).for_each(|process| println!("{}", process.log_tail()));
        }
        if let Some(agent) = &mut self.agent {
            agent.kill();
            println!("{:?}", agent.clean_up());
        }
    }
}

/// Writes `origin` as the release would have in this place: a controller refuses a copy of a member's folder.
fn mark_as_original(state: &Path) {
    let path = state.join("origin");
    let metadata = path.metadata().expect("the release wrote it");
    let created = metadata.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    fs::write(&path, format!("{} {}\n", metadata.ino(), created.as_nanos())).expect("writable");
}
