//! Runs a `bellows local` cluster.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};

use serde_json::Value;

use super::cli::{BELLOWS, Cli, text};
use super::machine_state::MachineState;

static NEXT: AtomicU8 = AtomicU8::new(10);

/// A name that no other cluster on this machine has or starts with. The cluster is deleted when dropped.
#[derive(Debug)]
pub struct Name(String);

impl Name {
    pub fn fresh() -> Self {
        Self(format!("t{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed)))
    }
}

impl std::ops::Deref for Name {
    type Target = str;
    fn deref(&self) -> &str {
        &self.0
    }
}

impl Drop for Name {
    fn drop(&mut self) {
        // Fails when the test has deleted the cluster already.
        let _ = run(self, "down", &[]);
    }
}

/// Returns the command `bellows local VERB --name NAME ...`.
pub fn command(name: &str, verb: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(BELLOWS);
    command.args(["local", "--name", name, "--output", "json", verb]).args(arguments);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

pub fn run(name: &str, verb: &str, arguments: &[&str]) -> Output {
    command(name, verb, arguments).output().expect("the executable was built")
}

#[derive(Debug)]
pub struct Local {
    pub name: Name,
    /// The output of `up`.
    pub up: Value,
    pub cli: Cli,
}

impl Local {
    /// Starts a cluster and waits until all nodes are up.
    pub fn up(arguments: &[&str]) -> Self {
        let name = Name::fresh();
        let output = run(&name, "up", arguments);
        let message = text(&output.stdout);
        assert!(output.status.success(), "`bellows local up`: {}\n{message}{}", output.status, text(&output.stderr));
        super::host_load::favour_cluster(&name);
        let up: Value = serde_json::from_str(&message).unwrap_or_else(|e| panic!("{e}: {message}"));
        let cli = Cli::new(Path::new(up["credential"].as_str().expect("`up` names the credential")));
        Self { name, up, cli }
    }

    /// Runs a command that must succeed.
    pub fn json(&self, verb: &str, arguments: &[&str]) -> Value {
        let output = run(&self.name, verb, arguments);
        let (message, stderr) = (text(&output.stdout), text(&output.stderr));
        assert!(output.status.success(), "bellows local {verb} {arguments:?}: {}\n{message}{stderr}", output.status);
        serde_json::from_str(&message).unwrap_or_else(|e| panic!("bellows local {verb} {arguments:?}: {e}\n{message}"))
    }

    /// Runs a program on a host.
    pub fn exec(&self, host: &str, program: &[&str]) -> Output {
        run(&self.name, "exec", &[&[host, "--"], program].concat())
    }

    /// Returns one row of `status`.
    pub fn host(&self, host: &str) -> Value {
        let rows = self.json("status", &[]);
        let row = rows.as_array().and_then(|rows| rows.iter().find(|row| row["host"] == host));
        row.unwrap_or_else(|| panic!("no host {host}: {rows}")).clone()
    }

    /// Returns `pid command` of the processes of a host's replicas.
    pub fn replica_processes(&self, host: &str) -> BTreeSet<String> {
        let slots = format!("bellows-local-{}/{host}/s", &*self.name);
        let in_slot =
            |pid: &str| fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|text| slot(&text, &slots));
        self.machine_state().processes.into_iter().filter(|line| line.split(' ').next().is_some_and(in_slot)).collect()
    }

    pub fn machine_state(&self) -> MachineState {
        MachineState::of_local(&self.name)
    }

    /// Deletes the cluster and checks that nothing is left on the machine.
    pub fn down(self) {
        let before = self.machine_state();
        let seen = [before.processes.is_empty(), before.cgroups.is_empty(), before.links.is_empty()];
        assert_eq!(seen, [false; 3], "the running cluster is visible: {before:#?}");
        self.json("down", &[]);
        let left = self.machine_state();
        assert!(left.is_empty(), "left behind: {left:#?}");
    }
}

/// Matches `12:pids:/bellows-local-NAME/n1/s3`, but not `/bellows-local-NAME/n1/system`.
fn slot(cgroups: &str, slots: &str) -> bool {
    let numbered =
        |path: &str| path.split_once(slots).is_some_and(|(_, rest)| rest.starts_with(|c: char| c.is_ascii_digit()));
    cgroups.lines().any(numbered)
}
