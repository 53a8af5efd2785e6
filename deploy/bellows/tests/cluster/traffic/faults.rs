//! Under load an agent is killed, the controller is killed, and a node is cut off. No request may fail.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

use super::super::support::cluster_processes::{ClusterProcess, ClusterProcesses};
use super::super::support::local_cluster::Local;
use super::super::support::{http, machine};
use super::super::{TIMEOUT, images, ready};
use super::*;

/// Number of concurrent clients.
const ASKERS: usize = 8;

/// Duration of a request, so that some are always in progress.
pub const APP: &str = "name: web\nimage: busybox\ncommand: [/bin/httpd, -f, -p, \"8080\", -h, /www]\nreplicas: 4\n\
    resources: {cpu: 100m, memory: 32MiB}\nspread: {by: node, max_skew: 1, when_full: refuse}\n\
    ports: [{name: web, port: 8080, protocol: http}]\nroutes: [{to: web}]\n";

/// Sends requests to one ingress until it is stopped.
pub struct Load {
    stop: std::sync::Arc<AtomicBool>,
    askers: Vec<JoinHandle<(u64, Vec<String>)>>,
}

impl Load {
    pub fn begin(ingress: SocketAddr) -> Self {
        let stop = std::sync::Arc::new(AtomicBool::new(false));
        let ask = |_| {
            let stop = stop.clone();
            std::thread::spawn(move || ask_on(ingress, &stop))
        };
        Self { askers: (0..ASKERS).map(ask).collect(), stop }
    }

    /// Returns the number of successes and the errors.
    pub fn end(self) -> (u64, Vec<String>) {
        self.stop.store(true, Ordering::Release);
        let sent = self.askers.into_iter().map(|asker| asker.join().expect("it only counts"));
        sent.fold((0, Vec::new()), |(served, mut failed), (more, wrong)| {
            failed.extend(wrong);
            (served + more, failed)
        })
    }
}

fn ask_on(ingress: SocketAddr, stop: &AtomicBool) -> (u64, Vec<String>) {
    let (mut served, mut failed) = (0, Vec::new());
    while !stop.load(Ordering::Acquire) {
        match http::get(ingress, "/") {
            Ok(answer) if answer.contains(" 200 ") && answer.ends_with("busybox serves\n") => served += 1,
            other => failed.push(format!("{other:?}")),
        }
    }
    (served, failed)
}

fn with_web() -> ClusterProcesses {
    let parts = ClusterProcesses::start(2);
    let work = tempfile::tempdir().expect("a temporary folder");
    let layout = images::busybox(work.path());
    parts.cli.json(&["image", "load", layout.to_str().expect("temporary paths are text"), "--name", "busybox"]);
    parts.cli.apply(APP, &["--wait"]);
    served(parts.ingresses[0]);
    served(parts.ingresses[1]);
    parts
}

/// Waits until the ingress serves. Its port opens shortly after the app was applied or the agent has joined.
pub fn served(ingress: SocketAddr) {
    let until = Instant::now() + TIMEOUT;
    while !http::get(ingress, "/").is_ok_and(|answer| answer.ends_with("busybox serves\n")) {
        assert!(Instant::now() < until, "{ingress} serves nobody");
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

/// The duration of the load.
pub fn go_on(length: Duration) {
    let until = Instant::now() + length;
    while let Some(left) = until.checked_duration_since(Instant::now()) {
        std::thread::park_timeout(left);
    }
}

fn end(parts: ClusterProcesses) {
    parts.cli.json(&["rm", "web", "--wait"]);
    parts.end();
}

/// The next agent adopts its replicas and its ingress. It runs alone, because the agent must be back before its node counts as lost.
#[test(alone)]
fn a_killed_agent_fails_no_request() {
    machine(&["busybox"]);
    let mut parts = with_web();
    let running = parts.replica_processes();
    let load = Load::begin(parts.ingresses[0]);
    go_on(Duration::from_secs(1));
    parts.agents[1].kill();
    go_on(Duration::from_secs(1));
    assert!(parts.agents[1].restart());
    parts.agents[1].wait_until_ready();
    served(parts.ingresses[1]);
    go_on(Duration::from_secs(1));
    let (served, failed) = load.end();
    println!("agent killed: {served} served, {} failed", failed.len());
    assert!(served > 100 && failed.is_empty(), "{served} served, {} failed: {failed:#?}", failed.len());
    assert_eq!(parts.replica_processes().programs, running.programs, "the same processes as before");
    assert_eq!(ready(&parts.cli.replicas("web")), 4);
    end(parts);
}

/// The agents know the routes, so no request fails.
#[test]
fn a_killed_controller_fails_no_request() {
    machine(&["busybox"]);
    let mut parts = with_web();
    let loads = [0, 1].map(|node| Load::begin(parts.ingresses[node]));
    go_on(Duration::from_secs(1));
    parts.controller.kill();
    go_on(Duration::from_secs(2));
    assert!(parts.controller.restart());
    ClusterProcess::wait_until_ready(&mut parts.controller);
    go_on(Duration::from_secs(2));
    for load in loads {
        let (served, failed) = load.end();
        println!("controller killed: {served} served, {} failed", failed.len());
        assert!(served > 100 && failed.is_empty(), "{served} served: {failed:#?}");
    }
    end(parts);
}

/// An ingress without a leader keeps serving with the last routes, from replicas of its own and of other nodes.
#[test]
fn a_disconnected_node_keeps_serving() {
    machine(&["busybox", "nft"]);
    let local = Local::up(&["--agents", "2"]);
    let work = tempfile::tempdir().expect("a temporary folder");
    let layout = images::busybox(work.path());
    local.cli.json(&["image", "load", layout.to_str().expect("temporary paths are text"), "--name", "busybox"]);
    local.cli.apply(APP, &["--wait"]);
    let script = "n=0; until busybox wget -q -O - http://127.0.0.1:8080/; do n=$((n+1)); [ $n -lt 200 ] || exit 1; busybox sleep 0.05; done";
    let first = local.exec("n1", &["busybox", "sh", "-c", script]);
    assert!(first.status.success(), "{first:?}");
    local.json("cut", &["n1", "m1"]);
    let script = "for n in $(busybox seq 100); do busybox wget -q -O - http://127.0.0.1:8080/ || exit 1; busybox sleep 0.07; done";
    let during = local.exec("n1", &["busybox", "sh", "-c", script]);
    assert!(during.status.success(), "{during:?}");
    assert_eq!(during.stdout, b"busybox serves\n".repeat(100), "seven seconds, in which the leader takes it for lost");
    local.json("heal", &[]);
    local.cli.json(&["rm", "web", "--wait"]);
    local.down();
}
