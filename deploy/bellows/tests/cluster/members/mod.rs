//! Several controllers, as processes with their own loopback addresses.

mod accounts;
mod changes;
mod faults;
mod history;
mod logs;
mod recovery;
mod renewal;
mod serving;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::support::cli::{Cli, field, text};
use crate::support::cluster_processes::{ClusterProcess, free_port};
use crate::support::images;
use crate::{eventually, sleeper};

/// Server N has the address 127.0.1.N and the state folder `N`.
struct Controllers {
    running: BTreeMap<u8, ClusterProcess>,
    cli: Cli,
    port: u16,
    folder: tempfile::TempDir,
}

impl Controllers {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        Self {
            running: BTreeMap::new(),
            cli: Cli::new(&folder.path().join("credential.json")),
            port: free_port(),
            folder,
        }
    }

    fn three() -> Self {
        Self::new().with_three(&[])
    }

    /// The commands use a copy of the credential from before the joins, as on an operator's laptop.
    fn with_three(mut self, flags: &[&str]) -> Self {
        self.start(1, flags);
        std::fs::copy(self.state(1).join("credential.json"), self.folder.path().join("credential.json"))
            .expect("written");
        self.cli.json(&["image", "load", &images::busybox(self.folder.path()).to_string_lossy(), "--name", "busybox"]);
        self.cli.apply(&sleeper("app", 1), &[]);
        for server in [2, 3] {
            self.join(server, &self.token());
        }
        self.leader(&[1, 2, 3]);
        self
    }

    fn state(&self, server: u8) -> PathBuf {
        self.folder.path().join(server.to_string())
    }

    fn address(&self, server: u8) -> String {
        format!("127.0.1.{server}:{}", self.port)
    }

    fn arguments(&self, server: u8, flags: &[&str]) -> Vec<String> {
        let (state, address) = (self.state(server), self.address(server));
        let own = ["controller", "--dashboard=127.0.0.1:0", "--listen", &address, "--state", path(&state)];
        own.iter().chain(flags).map(ToString::to_string).collect()
    }

    fn start(&mut self, server: u8, flags: &[&str]) {
        let arguments = self.arguments(server, &[flags, &["-ojson"]].concat()).into_iter().map(Into::into).collect();
        let log = self.folder.path().join(format!("{server}.log"));
        self.running.insert(server, ClusterProcess::start(&format!("server {server}"), arguments, log).0);
    }

    /// Starts a controller that must end by itself with this message.
    fn refuses(&self, server: u8, flags: &[&str], message: &str) {
        let mut command = std::process::Command::new("timeout");
        let output = command
            .args(["40", crate::support::cli::BELLOWS])
            .args(self.arguments(server, flags))
            .output()
            .expect("it starts");
        assert!(
            output.status.code() == Some(1) && text(&output.stderr).contains(message),
            "{}: {}",
            output.status,
            text(&output.stderr)
        );
    }

    fn token(&self) -> String {
        field(&self.cli.json(&["token", "--controller"]), "token")
    }

    /// Joins through the newest member, which is usually a follower.
    fn join(&mut self, server: u8, token: &str) {
        let through = self.address(*self.running.keys().last().expect("a controller runs"));
        self.start(server, &["--join", &through, "--token", token]);
    }

    fn kill(&mut self, server: u8) {
        self.running.remove(&server).expect("it runs").kill();
    }

    /// Waits until exactly these servers answer and vote, and returns the leader.
    fn leader(&self, servers: &[u8]) -> u8 {
        eventually(|| {
            let members = self.cli.rows(&["member", "list"]);
            let voting = members.iter().filter(|member| member["reachable"] == true && member["role"] != "learner");
            let complete =
                voting.map(|member| field(member, "address")).eq(servers.iter().map(|server| self.address(*server)));
            let leads = |server: &u8| {
                members.iter().any(|member| member["role"] == "leader" && member["address"] == self.address(*server))
            };
            servers.iter().copied().find(leads).filter(|_| complete).ok_or(format!("{members:?}"))
        })
    }

    fn wanted(&self) -> u64 {
        self.cli.rows(&["apps"])[0]["wanted"].as_u64().expect("a number")
    }
}

impl Drop for Controllers {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.running.values().for_each(|process| println!("{}", process.log_tail()));
        }
    }
}

fn path(path: &Path) -> &str {
    path.to_str().expect("temporary paths are text")
}

fn run(program: &str, arguments: &[&str]) {
    let output = std::process::Command::new(program).args(arguments).output().expect("it is installed");
    assert!(output.status.success(), "{program} {arguments:?}: {}", text(&output.stderr));
}
