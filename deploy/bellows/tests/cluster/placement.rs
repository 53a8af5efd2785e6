//! Places replicas on hosts of different sizes under real CPU and memory load. The test checks every decision with its
//! own calculation from the nodes' reports and earlier placements.

use std::collections::BTreeMap;
use std::time::Instant;

use super::support::host_load::{Burn, memory_bytes};
use super::support::local_cluster::Local;
use super::support::machine;
use super::*;

/// The resources of one replica.
const COPY_CPU_MILLI: u64 = 10;
const COPY_BYTES: u64 = 8 << 20;

/// Maximum load difference in permille.
const BAR_PERMILLE: u64 = 100;
/// Nodes whose load differs by less count as equal.
const STEP_PERMILLE: u64 = 50;
/// Two heartbeats. A node counts as late after two and a half.
const LATE_MS: u64 = 2_000;
/// The time during which a new replica counts with its declared resources, and one heartbeat until the leader knows
/// its age.
const WINDOW_MS: u64 = 5_000 + 2_000;

const HOSTS: [&str; 5] = [
    "big:cpu=2,memory=2GiB",
    "small:cpu=1,memory=1GiB",
    "full:cpu=2,memory=1GiB",
    "busy:cpu=1,memory=2GiB",
    "half:cpu=1,memory=1GiB",
];

#[derive(Debug, Clone, Copy)]
struct Reading {
    cpu_milli: u64,
    memory_bytes: u64,
    cpu_capacity: u64,
    memory_capacity: u64,
    cpu_declared: u64,
    memory_declared: u64,
    /// Nodes with late reports are ranked last, whatever their load.
    steady: bool,
    /// Replicas of the app that is placed.
    replicas: u64,
}

impl Reading {
    fn of(row: &Value) -> Self {
        let number = |of: &str, what: &str| row[of][what].as_u64().unwrap_or_else(|| panic!("no {of}.{what} in {row}"));
        Self {
            cpu_milli: number("used", "cpu_milli"),
            memory_bytes: number("used", "memory_bytes"),
            cpu_capacity: number("capacity", "cpu_milli"),
            memory_capacity: number("capacity", "memory_bytes"),
            cpu_declared: number("declared", "cpu_milli"),
            memory_declared: number("declared", "memory_bytes"),
            steady: row["liveness"] == "up" && row["load_age_ms"].as_u64() < Some(LATE_MS),
            replicas: 0,
        }
    }

    /// Returns use / capacity of the scarcer resource, after adding this many replicas.
    fn load(&self, running: u64) -> u64 {
        let cpu = (self.cpu_milli + running * COPY_CPU_MILLI) * 1_000 / self.cpu_capacity;
        let memory = (self.memory_bytes + running * COPY_BYTES) * 1_000 / self.memory_capacity;
        cpu.max(memory)
    }

    /// Returns whether another replica fits.
    fn takes(&self, running: u64) -> bool {
        self.steady
            && self.cpu_declared + (running + 1) * COPY_CPU_MILLI <= self.cpu_capacity
            && self.memory_declared + (running + 1) * COPY_BYTES <= self.memory_capacity
    }
}

type Readings = BTreeMap<String, Reading>;

/// A node that was lost once is ranked last for a while.
fn readings(local: &Local) -> Readings {
    let events = local.cli.json_lines(&["events"]);
    let lost = |row: &Value| events.iter().any(|event| event["kind"] == "node_lost" && event["node"] == row["node"]);
    let read = |row: &Value| {
        let reading = Reading::of(row);
        (field(row, "node"), Reading { steady: reading.steady && !lost(row), ..reading })
    };
    local.cli.rows(&["nodes"]).iter().map(read).collect()
}

/// Polls, because heartbeats cause no events.
fn until(local: &Local, what: &str, ask: impl Fn(&Readings) -> bool) {
    let end = Instant::now() + TIMEOUT;
    loop {
        let readings = readings(local);
        if ask(&readings) {
            return;
        }
        assert!(Instant::now() < end, "timed out after {TIMEOUT:?} waiting until {what}: {readings:#?}");
        std::thread::park_timeout(Duration::from_millis(100));
    }
}

/// A placement decision, read from its reason.
#[derive(Debug)]
struct Decision {
    copy: u64,
    node: String,
    load: u64,
    age: String,
}

impl Decision {
    /// Parses `...; NODE had load 1.2 % (measured 391 ms ago) ...`.
    fn of(row: &Value) -> Self {
        let text = field(&row["reason"], "text");
        let parsed = || {
            let (_, rest) = text.split_once(" had load ")?;
            let (load, rest) = rest.split_once(" % (measured ")?;
            Some(((load.parse::<f64>().ok()? * 10.0).round() as u64, rest.split_once(" ago)")?.0.to_owned()))
        };
        let (load, age) = parsed().unwrap_or_else(|| panic!("no load in the reason: {row}"));
        let copy = field(row, "id").rsplit('-').next().and_then(|counter| counter.parse().ok());
        Self { copy: copy.expect("ids end with a counter"), node: field(row, "node"), load, age }
    }
}

/// Adds this many replicas. Returns the decisions in order, with the nodes' reports before and after.
fn decisions(local: &Local, running: u32) -> (Vec<Decision>, [Readings; 2]) {
    let old = local.cli.replicas("web");
    let known: BTreeSet<String> = distinct(&old, "id");
    let mut before = readings(local);
    old.iter().for_each(|row| before.get_mut(&field(row, "node")).expect("every node reports").replicas += 1);
    local.cli.json(&["scale", "web", &running.to_string()]);
    let after = readings(local);
    local.cli.json(&["scale", "web", &running.to_string(), "--wait"]);
    let rows = local.cli.replicas("web");
    assert_eq!((rows.len(), ready(&rows)), (running as usize, running as usize));
    let fresh = rows.iter().filter(|row| !known.contains(&field(row, "id")));
    let mut decisions: Vec<Decision> = fresh.map(Decision::of).collect();
    decisions.sort_by_key(|decision| decision.copy);
    (decisions, [before, after])
}

/// Returns the load that weighs as much as this many replicas of the same app on a node.
fn sharing_permille(replicas: u64) -> u64 {
    replicas.checked_ilog2().map_or(0, |doublings| (250 + 60 * u64::from(doublings)).min(500))
}

/// Checks that no replica was placed on a node whose load exceeds that of another suitable node by more than the
/// limit. Either report may have counted. Returns the number of replicas on each node.
fn judge(decisions: &[Decision], [before, after]: &[Readings; 2]) -> BTreeMap<String, u64> {
    let mut placed: BTreeMap<String, u64> = before.keys().map(|node| (node.clone(), 0)).collect();
    for decision in decisions {
        let loads = |node: &str| [before, after].map(|readings| readings[node].load(placed[node]));
        let [one, other] = loads(&decision.node);
        let output = decision.load;
        let slack = 5; // copies started before count with what they use beyond what they declare
        assert!(output + slack >= one.min(other), "the load it saw was not so low: {one}, {other}: {decision:?}");
        for (node, reading) in before.iter().filter(|(node, _)| **node != decision.node) {
            let [one, other] = loads(node);
            let could = reading.takes(placed[node]) && after[node].takes(placed[node]);
            let sharing = |node: &str| sharing_permille(before[node].replicas + placed[node]);
            let lighter = one.max(other) + sharing(node) + BAR_PERMILLE < output + sharing(&decision.node);
            assert!(!(could && lighter), "{node} had {one} or {other} and {placed:?}, but: {decision:?}");
        }
        *placed.get_mut(&decision.node).expect("every node reports") += 1;
    }
    placed
}

/// Returns whether all decisions about a node used the same report, because they fell within one heartbeat.
fn one_heartbeat(decisions: &[Decision]) {
    let mut ages: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for decision in decisions {
        ages.entry(&decision.node).or_default().insert(&decision.age);
    }
    assert!(ages.values().all(|ages| ages.len() == 1), "{ages:?}");
}

#[test(alone)]
fn replicas_are_placed_on_lightly_loaded_nodes() {
    machine(&["busybox", "nft"]);
    let local = steady_cluster();
    equal_nodes_share(&local);
    let burns = [Burn::memory(&local, "full", 600), Burn::memory(&local, "half", 200), Burn::cpu(&local, "busy", 400)];
    a_burst_fills_the_valleys(&local);
    drop(burns);
    load_that_moves_is_followed(&local);
    local.down();
}

/// Restarts the cluster when nodes were lost during a slow start: they would be ranked last for longer than the test.
fn steady_cluster() -> Local {
    let hosts: Vec<&str> = HOSTS.iter().flat_map(|host| ["--host", host]).collect();
    for _try in 0..3 {
        let local = Local::up(&hosts);
        let work = tempfile::tempdir().expect("a temporary folder");
        let layout = images::busybox(work.path());
        local.cli.json(&["image", "load", layout.to_str().expect("temporary paths are text"), "--name", "busybox"]);
        let yaml = "name: web\nimage: busybox\ncommand: [sleep, \"100000\"]\nreplicas: 0\n\
            resources: {cpu: 10m, memory: 8Mi, processes: 16, scratch: 1Mi, log: 64Ki}\n";
        local.cli.apply(yaml, &["--wait"]);
        let was_lost = || local.cli.json_lines(&["events"]).iter().any(|event| event["kind"] == "node_lost");
        until(&local, "no node has any load, or one was lost", |readings| calm(readings) || was_lost());
        if !was_lost() {
            return local;
        }
        local.down();
    }
    panic!("nodes are lost again and again");
}

fn calm(readings: &Readings) -> bool {
    readings.values().all(|reading| reading.steady && reading.load(0) < STEP_PERMILLE - 20)
}

/// Replicas are shared equally between nodes of similar load. Retries when the start of the cluster has caused a
/// difference.
fn equal_nodes_share(local: &Local) {
    for _try in 0..5 {
        until(local, "no node has any load", calm);
        let (decisions, readings) = decisions(local, 10);
        let placed = judge(&decisions, &readings);
        local.cli.json(&["scale", "web", "0", "--wait"]);
        if readings.iter().all(calm) {
            assert_eq!(placed.values().copied().collect::<Vec<_>>(), [2; 5], "{placed:?}: {decisions:#?}");
            return;
        }
    }
    panic!("the nodes are never without load");
}

/// Places 200 replicas at once. Loaded nodes get few until the others are as loaded. The reported load matches the
/// kernel's counters.
fn a_burst_fills_the_valleys(local: &Local) {
    until(local, "what is burnt shows in the loads", |readings| {
        let load = |node: &str| readings[node].load(0);
        let burnt = load("full") > 580 && load("half") > 180 && load("busy") > 250;
        let counted = |host: &str| memory_bytes(local, host).abs_diff(readings[host].memory_bytes) < 8 << 20;
        burnt && load("big") < STEP_PERMILLE && load("small") < STEP_PERMILLE && counted("full") && counted("half")
    });
    let (decisions, readings) = decisions(local, 200);
    assert_eq!(decisions.len(), 200);
    one_heartbeat(&decisions);
    let placed = judge(&decisions, &readings);
    assert!(placed["big"] > placed["busy"] && placed["small"] > placed["half"], "{placed:?}");
    // With 15 replicas, load and sharing on "full" weigh more than on the others with all the rest. The exact count
    // depends on the measured loads, and `judge` has checked it.
    assert!(placed["full"] < placed["half"].min(16), "{placed:?}");
}

/// The light node is loaded now, so single replicas and small bursts go elsewhere.
fn load_that_moves_is_followed(local: &Local) {
    local.cli.json(&["scale", "web", "20", "--wait"]);
    let _burn = Burn::cpu(local, "small", 400);
    until(local, "the load has moved", |readings| {
        let load = |node: &str| readings[node].load(0);
        let old = |row: &Value| row["running_ms"].as_u64() > Some(WINDOW_MS);
        load("small") > 250
            && ["big", "full", "busy", "half"].iter().all(|node| load(node) < 2 * STEP_PERMILLE)
            && local.cli.replicas("web").iter().all(old)
    });
    for running in [21, 22, 23, 40] {
        let (decisions, readings) = decisions(local, running);
        let placed = judge(&decisions, &readings);
        assert_eq!(placed["small"], 0, "{placed:?}");
    }
}

/// The tests below prove that `judge` detects wrong decisions.
mod judged {
    use super::*;

    fn reading(cpu_milli: u64) -> Reading {
        let (cpu_capacity, memory_capacity) = (1_000, 1 << 30);
        Reading {
            cpu_milli,
            memory_bytes: 0,
            cpu_capacity,
            memory_capacity,
            cpu_declared: 0,
            memory_declared: 0,
            steady: true,
            replicas: 0,
        }
    }

    fn judge_one(node: &str, load: u64, light: Reading) -> u64 {
        let readings = Readings::from([("heavy".to_owned(), reading(400)), ("light".to_owned(), light)]);
        let decision = Decision { copy: 1, node: node.to_owned(), load, age: "1 ms".to_owned() };
        judge(&[decision], &[readings.clone(), readings])[node]
    }

    fn complaint(judge: fn() -> u64) -> String {
        *std::panic::catch_unwind(judge).expect_err("the placement is wrong").downcast().expect("a message")
    }

    #[test]
    fn the_lighter_node_is_right_and_the_heavier_when_the_lighter_is_full() {
        assert_eq!(judge_one("light", 100, reading(100)), 1);
        assert_eq!(judge_one("heavy", 400, Reading { cpu_declared: 1_000, ..reading(100) }), 1);
        assert_eq!(judge_one("heavy", 400, reading(300)), 1, "ten points are allowed");
    }

    #[test]
    fn a_replica_on_the_heavier_node_is_detected() {
        assert!(complaint(|| judge_one("heavy", 400, reading(299))).contains("light had 299"));
    }

    #[test]
    fn a_wrong_load_in_the_reason_is_detected() {
        assert!(complaint(|| judge_one("heavy", 150, reading(100))).contains("the load it saw was not so low"));
    }
}
