//! Installs and upgrades a cluster as the guides say. The test takes the part of systemd; `deploy/debian/test` uses the real one.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::Command;

use super::page::{ShellCommand, Step, steps};
use super::terminal::Terminal;
use super::{guide, succeed};
use crate::support::cli::{BELLOWS, field};
use crate::support::cluster_processes::{self, ClusterProcess};
use crate::support::dev_cluster::next_range;
use crate::support::machine;

/// The addresses of the guide's servers. Commands that name neither run on the first.
const SERVERS: [&str; 2] = ["10.0.0.1", "10.0.0.2"];

struct Services {
    /// By role and server.
    running: BTreeMap<(&'static str, &'static str), ClusterProcess>,
    /// Has a folder for each server's files.
    disks: tempfile::TempDir,
}

impl Services {
    /// Runs `bellows install` with the server's folder as its root, and then starts or restarts the service.
    fn install(&mut self, terminal: &Terminal, role: &'static str, line: &str) {
        let server = SERVERS.into_iter().rfind(|address| line.contains(address)).unwrap_or(SERVERS[0]);
        let root = self.disks.path().join(server);
        let line = line.replacen(role, &format!("{role} --root {}", root.display()), 1);
        terminal.perform(&Step::Run(ShellCommand { line, expected: vec![format!("bellows-{role} is installed")] }));

        if let Some(mut previous) = self.running.remove(&(role, server)) {
            assert!(previous.end().success(), "{}", previous.log_tail());
        }
        let executable = root.join("usr/local/bin/bellows");
        let log = root.join(format!("{role}.log"));
        let (process, ready) = ClusterProcess::start_with(&executable, role, arguments(role, server, &root), log);
        if self.running.is_empty() {
            terminal.use_credential(Path::new(&field(&ready, "credential")));
        }
        self.running.insert((role, server), process);
    }
}

impl Drop for Services {
    fn drop(&mut self) {
        if let Some(agent) = self.running.get_mut(&("agent", SERVERS[0])) {
            agent.kill();
            let output = agent.clean_up();
            assert!(output.status.success() || std::thread::panicking(), "{output:?}");
        }
    }
}

/// Returns the stored flags of a service, and those that let several services share this machine.
fn arguments(role: &str, server: &str, root: &Path) -> Vec<OsString> {
    let settings = fs::read_to_string(root.join(format!("etc/bellows-{role}.env"))).expect("it was installed");
    let setting = |name| settings.lines().find_map(|line| line.strip_prefix(&format!("BELLOWS_{name}=")));
    let mut arguments = if role == "agent" {
        let [controller, token] = ["CONTROLLER", "TOKEN"].map(|name| setting(name).expect("an agent has it"));
        static RANGE: std::sync::LazyLock<String> = std::sync::LazyLock::new(next_range);
        cluster_processes::plan(Path::new(BELLOWS), root, &RANGE).agent_arguments(1, controller, token)
    } else {
        let mut own = format!("controller --output json --listen {server}:7400 --dashboard {server}:7480");
        own.extend(setting("TOKEN").map(|token| format!(" --token {token}")));
        own.split(' ').map(OsString::from).chain(["--state".into(), root.join("controller").into()]).collect()
    };
    arguments.extend(setting("FLAGS").expect("the guide gives flags").split(' ').map(OsString::from));
    arguments
}

#[test]
fn a_cluster_is_installed_and_upgraded() {
    machine(&["ip"]);
    for address in SERVERS {
        succeed(Command::new("ip").args(["address", "add", address, "dev", "lo"]));
    }
    let terminal = Terminal::with_bellows();
    terminal.link("work/bellows", Path::new(BELLOWS));
    let mut services = Services { running: BTreeMap::new(), disks: tempfile::tempdir().expect("a temporary folder") };

    for step in steps(&(guide("installation") + &guide("upgrade"))) {
        let line = if let Step::Run(command) = &step { command.line.as_str() } else { "" };
        match ["controller", "agent"].into_iter().find(|role| line.contains(&format!("bellows install {role}"))) {
            Some(role) => services.install(&terminal, role, line),
            None => terminal.perform(&step),
        }
    }
    assert_eq!(services.running.len(), 3);
}
