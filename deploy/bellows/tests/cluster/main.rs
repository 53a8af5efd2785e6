//! Tests of whole clusters: the real executable with real containers, and requests from this machine. They need root.
//! Each has a network namespace of its own, and several run at once, because they mostly wait for timers.

#[macro_use]
extern crate bellows_testkit;

mod support;

mod alerts;
mod api;
mod app_logs;
mod bench;
mod builds;
mod client;
mod cloud;
mod compose;
mod cp;
mod dashboard;
mod data;
mod debian;
mod demo;
mod dev;
mod docker;
mod example_stack;
mod exec;
mod explain;
mod failed_parts;
mod failures;
mod fallbacks;
mod guides;
mod health;
mod ingress;
mod jobs;
mod kill;
mod links;
mod local;
mod logs;
mod manual_examples;
mod measured_memory;
mod members;
mod memory_limits;
mod names;
mod not_ready;
mod operators;
mod ordinary;
mod own_changes;
mod packaging;
mod parked;
mod placement;
mod pools;
mod projects;
mod registries;
mod released;
mod releases;
mod replica_ports;
mod scaling;
mod shutdown_notice;
mod signals;
mod slow_lookups;
mod standby;
mod tenant_lists;
mod tls;
mod together;
mod traffic;

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde_json::Value;

use support::cli::field;
use support::dev_cluster::DevCluster;
use support::images;
use support::machine_state::MachineState;

bellows_testkit::main!(tests_per_cpu = 2);

const TIMEOUT: Duration = Duration::from_secs(60);

/// A running cluster with the image busybox, and a temporary folder.
struct BusyboxCluster {
    dev: DevCluster,
    state: tempfile::TempDir,
}

fn with_busybox(more: &[&str]) -> BusyboxCluster {
    let state = tempfile::tempdir().expect("a temporary folder");
    let dev = DevCluster::start(state.path(), more);
    load_busybox(&dev.cli);
    BusyboxCluster { dev, state }
}

fn load_busybox(cli: &support::cli::Cli) {
    let work = tempfile::tempdir().expect("a temporary folder");
    let layout = images::busybox(work.path());
    cli.json(&["image", "load", layout.to_str().expect("temporary paths are text"), "--name", "busybox"]);
}

impl BusyboxCluster {
    fn machine_state(&self) -> MachineState {
        MachineState::of(self.state.path(), &self.dev.range)
    }

    /// Stops the cluster with SIGINT and checks that nothing is left on the machine.
    fn end(mut self) {
        let before = self.machine_state();
        let seen = [before.processes.is_empty(), before.cgroups.is_empty(), before.links.is_empty()];
        assert_eq!(seen, [false; 3], "the running cluster is visible: {before:#?}");
        let status = self.dev.interrupt();
        assert!(status.success(), "`bellows dev` ended with {status}");
        let left = MachineState::when_empty(self.state.path(), &self.dev.range, Duration::from_secs(30));
        assert!(left.is_empty(), "left behind after 30 s: {left:#?}");
    }
}

/// Returns an app file whose replicas only sleep.
fn sleeper(name: &str, replicas: u32) -> String {
    app(name, "[sleep, \"100000\"]", &format!("replicas: {replicas}"))
}

fn app(name: &str, command: &str, more: &str) -> String {
    format!(
        "name: {name}\nimage: busybox\ncommand: {command}\nresources: {{cpu: 20m, memory: 16Mi, processes: 16, scratch: 1Mi, log: 64Ki}}\n{more}\n"
    )
}

/// Polls state that causes no event, until `check` succeeds. Its last error describes a timeout.
fn eventually<T>(mut check: impl FnMut() -> Result<T, String>) -> T {
    let end = std::time::Instant::now() + TIMEOUT;
    loop {
        match check() {
            Ok(value) => return value,
            Err(state) => assert!(std::time::Instant::now() < end, "after {TIMEOUT:?}: {state}"),
        }
        std::thread::park_timeout(Duration::from_millis(100));
    }
}

fn ready(rows: &[Value]) -> usize {
    rows.iter().filter(|row| row["ready"] == Value::Bool(true)).count()
}

fn distinct(rows: &[Value], name: &str) -> BTreeSet<String> {
    rows.iter().map(|row| field(row, name)).collect()
}

fn address(row: &Value, port: u16) -> SocketAddr {
    let text = field(row, "address");
    let ip: IpAddr = text.parse().unwrap_or_else(|e| panic!("{text}: {e}"));
    SocketAddr::new(ip, port)
}

/// Returns the reason codes of these events.
fn codes(events: &[Value]) -> BTreeSet<String> {
    events.iter().filter_map(|event| Some(event["reason"]["code"].as_str()?.to_owned())).collect()
}
