//! `bellows local` simulates several hosts on this machine: starting, disturbing, repairing and deleting them.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::support::cli::text;
use super::support::events::Events;
use super::support::local_cluster::{self, Local};
use super::support::machine;
use super::*;

const HTTPD: &str = "[httpd, -f, -p, \"8080\", -h, /www]";

fn load_busybox(cli: &support::cli::Cli) {
    let work = tempfile::tempdir().expect("a temporary folder");
    let layout = images::busybox(work.path());
    cli.json(&["image", "load", layout.to_str().expect("temporary paths are text"), "--name", "busybox"]);
}

/// Starts three hosts with the same number of replicas on each, independent of the load during the start.
fn with_copies(running: u32) -> Local {
    let local = Local::up(&["--agents", "3"]);
    load_busybox(&local.cli);
    let more = format!("replicas: {running}\nports: [8080]\nspread: {{by: node, max_skew: 1, when_full: relax}}");
    local.cli.apply(&app("web", HTTPD, &more), &["--wait"]);
    local
}

fn on<'r>(replicas: &'r [Value], node: &'r str) -> impl Iterator<Item = &'r Value> {
    replicas.iter().filter(move |row| row["node"] == node)
}

/// Waits until the controller reports exactly this many replicas, all ready.
fn until_settled(local: &Local, what: &str, running: usize) -> Vec<Value> {
    let mut events = Events::follow(&local.cli);
    events.until(what, TIMEOUT, |_| {
        let replicas = local.cli.replicas("web");
        (replicas.len() == running && ready(&replicas) == running).then_some(replicas)
    })
}

#[test]
fn hosts_have_addresses_programs_and_replicas_of_their_own() {
    machine(&["busybox", "nft"]);
    let local = with_copies(6);
    let replicas = local.cli.replicas("web");
    assert_eq!(distinct(&replicas, "node").len(), 3, "{replicas:#?}");
    for host in ["n1", "n2", "n3"] {
        let replica = on(&replicas, host).next().expect("each node has copies");
        let page = format!("http://{}/", address(replica, 8080));
        let answer = local.exec(host, &["busybox", "wget", "-q", "-O", "-", &page]);
        assert_eq!(text(&answer.stdout), "busybox serves\n", "{}", text(&answer.stderr));
    }
    assert_eq!(local.exec("n2", &["sh", "-c", "exit 7"]).status.code(), Some(7), "exit codes are the program's own");
    invalid_commands_are_rejected(&local);
    local.down();
}

/// Error messages name the problem and a solution.
fn invalid_commands_are_rejected(local: &Local) {
    let name: &str = &local.name;
    let cases: [(&str, &[&str], i32, &str); 5] = [
        ("up", &[], 1, "bellows local down"),
        ("exec", &["n4", "--", "true"], 5, "did you mean n"),
        ("exec", &["n1", "--", "no-such-program"], 5, "no-such-program"),
        ("cut", &["n1", "n1"], 2, "itself"),
        ("slow", &["n1", "--rate", "fast"], 2, "1mbit"),
    ];
    for (verb, arguments, code, hint) in cases {
        let output = local_cluster::run(name, verb, arguments);
        let message = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{verb} {arguments:?}: {message}");
        assert!(message.contains(hint), "{verb} {arguments:?}: {message}");
    }
    let unknown = local_cluster::run("no-such", "status", &[]);
    assert_eq!(unknown.status.code(), Some(5), "{}", text(&unknown.stderr));
    let nobody = local_cluster::command(name, "status", &[]).uid(65534).gid(65534).output();
    // The user nobody may not be able to execute files of the build folder.
    if let Ok(nobody) = nobody {
        assert!(text(&nobody.stderr).contains("root"), "{}", text(&nobody.stderr));
    }
}

/// With cgroup v1, a frozen process ignores SIGKILL until it is thawed.
#[test]
fn killing_a_host_ends_its_frozen_replicas() {
    machine(&["busybox", "nft"]);
    let local = Local::up(&["--agents", "1"]);
    load_busybox(&local.cli);
    let policy = "policy: {min: 0, max: 1, standby: 1, standby_mode: frozen, concurrency: {target: 4}}";
    local.cli.apply(&app("web", HTTPD, &format!("ports: [8080]\nmin_ready: 100ms\n{policy}")), &["--wait"]);
    assert_eq!(local.replica_processes("n1").len(), 2, "a program and its init");
    local.json("kill", &["n1", "-9"]);
    assert_eq!(local.replica_processes("n1").len(), 0);
    local.down();
}

#[test]
fn a_disconnected_node_is_replaced_and_its_surplus_ends_on_return() {
    machine(&["busybox", "nft"]);
    let local = with_copies(6);
    assert_eq!(local.replica_processes("n2").len(), 4, "two copies, each a program and its init");
    local.json("cut", &["n2", "m1"]);
    let mut events = Events::follow(&local.cli);
    events.until("six ready replicas on the other nodes", TIMEOUT, |_| {
        let replicas = local.cli.replicas("web");
        (replicas.iter().filter(|row| row["node"] != "n2" && row["ready"] == true).count() == 6).then_some(())
    });
    drop(events);
    let seen = local.host("n2");
    assert_eq!(
        (&seen["node"]["liveness"], &seen["cut"][0], &seen["alive"]),
        (&"down".into(), &"m1".into(), &true.into())
    );
    assert_eq!(local.replica_processes("n2").len(), 4, "who cannot be seen is not stopped");
    local.json("heal", &[]);
    let replicas = until_settled(&local, "the surplus has ended", 6);
    let elsewhere = on(&replicas, "n2").count();
    let processes: usize = ["n1", "n2", "n3"].iter().map(|host| local.replica_processes(host).len()).sum();
    assert_eq!(processes, 12, "no process is left of a copy that is none: {elsewhere} of {replicas:#?}");
    local.down();
}

#[test]
fn a_slow_lossy_link_only_delays() {
    machine(&["busybox", "nft"]);
    let local = Local::up(&["--agents", "2"]);
    load_busybox(&local.cli);
    local.json("slow", &["n1", "--rate", "2mbit", "--loss", "5%"]);
    let seen = local.host("n1");
    assert_eq!((&seen["rate_bits"], &seen["loss_permille"]), (&2_000_000.into(), &50.into()));
    // The node also has to receive the image of 2 MB, which takes seconds at 2 Mbit/s.
    let began = Instant::now();
    local.cli.apply(&app("web", HTTPD, "replicas: 6\nports: [8080]\nmax_per_node: 3"), &["--wait"]);
    let took = began.elapsed();
    assert!(took > Duration::from_secs(1), "the link was not slow: {took:?}");
    let replicas = local.cli.replicas("web");
    assert_eq!((on(&replicas, "n1").count(), ready(&replicas)), (3, 6), "{replicas:#?}");
    local.json("heal", &["n1"]);
    assert_eq!(local.host("n1")["rate_bits"], Value::Null);
    let queue =
        local_cluster::command(&local.name, "exec", &["n1", "--", "tc", "qdisc", "show"]).output().expect("it runs");
    assert!(queue.status.success() && !text(&queue.stdout).contains("tbf"), "{queue:?}");
    local.down();
}

#[test]
fn a_killed_agent_adopts_and_a_killed_host_starts_again() {
    machine(&["busybox", "nft"]);
    let local = with_copies(6);
    let before = local.replica_processes("n1");
    assert_eq!(before.len(), 4, "{before:?}");
    let agent = local.host("n1")["pid"].clone();
    assert_eq!(local.json("kill", &["n1", "-9", "--what", "agent"])["killed"], 1);
    assert_eq!((&local.host("n1")["alive"], local.replica_processes("n1")), (&false.into(), before.clone()));
    assert_ne!(local.json("restart", &["n1"])["pid"], agent);
    until_settled(&local, "six replicas as before", 6);
    assert_eq!(local.replica_processes("n1"), before, "the same processes");
    // Kills all processes of a host, as a power failure does.
    assert!(local.json("kill", &["n3", "-9"])["killed"].as_u64() > Some(4));
    assert_eq!(local.host("n3")["processes"], 0);
    local.json("kill", &["m1", "-9"]);
    local.json("restart", &["m1"]);
    local.json("restart", &["n3"]);
    let replicas = until_settled(&local, "six replicas again", 6);
    assert_eq!(distinct(&replicas, "id").len(), 6);
    let after = local.replica_processes("n1");
    // It may have received replicas from n3.
    assert!(before.is_subset(&after), "they have outlived the controller, too: {before:?}, {after:?}");
    local.down();
}

/// A state during `up`, recognized by what exists of the cluster.
type Moment = (&'static str, fn(&MachineState) -> bool);

const MOMENTS: [Moment; 4] = [
    ("a cgroup", |machine_state| !machine_state.cgroups.is_empty()),
    ("the link to this machine", |machine_state| !machine_state.links.is_empty()),
    ("a controller", |machine_state| machine_state.processes.iter().any(|process| process.contains(" controller "))),
    ("an agent", |machine_state| machine_state.processes.iter().any(|process| process.contains(" agent "))),
];

/// Starts `up` and returns when this state is reached.
fn up_until(name: &str, (what, has_come): Moment) -> Child {
    let child = local_cluster::command(name, "up", &["--agents", "2"]).spawn().expect("the executable was built");
    let end = Instant::now() + TIMEOUT;
    while !has_come(&MachineState::of_local(name)) {
        assert!(Instant::now() < end, "`up` never had {what}");
    }
    child
}

fn signal(child: &Child, signal: Signal) {
    kill(Pid::from_raw(child.id().try_into().expect("process ids are small")), signal).expect("it is our child");
}

/// Removes the cluster's folder while processes may still write to it.
fn lose_folder(name: &str) -> PathBuf {
    let lost = Path::new("/var/lib/bellows").join(format!("lost-{name}"));
    std::fs::rename(Path::new("/var/lib/bellows/local").join(name), &lost).expect("it was made");
    lost
}

#[test]
fn down_cleans_up_after_a_kill_at_any_moment() {
    machine(&["nft"]);
    for moment in MOMENTS {
        let name = local_cluster::Name::fresh();
        let mut up = up_until(&name, moment);
        signal(&up, Signal::SIGKILL);
        up.wait().expect("it is our child");
        let lost = (moment.0 == "an agent").then(|| lose_folder(&name));
        let down = local_cluster::run(&name, "down", &[]);
        assert!(down.status.success(), "killed at {}: {}", moment.0, text(&down.stderr));
        lost.map(std::fs::remove_dir_all).transpose().expect("nobody writes to it any more");
        let left = MachineState::of_local(&name);
        assert!(left.is_empty(), "killed at {}, left behind: {left:#?}", moment.0);
        assert_eq!(local_cluster::run(&name, "down", &[]).status.code(), Some(5), "there is nothing more to end");
    }
}

#[test]
fn an_interrupted_up_cleans_up() {
    machine(&["nft"]);
    let mut interrupted = 0;
    // `up` takes a few hundred milliseconds. Some of these signals arrive before it handles them, some after its end.
    for moment_ms in (10..400).step_by(10) {
        let name = local_cluster::Name::fresh();
        let up = local_cluster::command(&name, "up", &["--agents", "2"]).stderr(std::process::Stdio::piped()).spawn();
        let up = up.expect("the executable was built");
        std::thread::park_timeout(Duration::from_millis(moment_ms));
        signal(&up, Signal::SIGINT);
        let output = up.wait_with_output().expect("it is our child");
        if output.status.code() == Some(1) {
            let left = MachineState::of_local(&name);
            assert!(left.is_empty(), "left behind after {moment_ms} ms: {left:#?}");
            interrupted += 1;
            if interrupted == 5 {
                return;
            }
        } else if output.status.success() {
            assert!(local_cluster::run(&name, "down", &[]).status.success(), "it was up");
        }
    }
    assert!(interrupted > 0, "`up` was always done before it was interrupted, or had not begun");
}

#[test]
fn two_clusters_side_by_side_share_nothing() {
    machine(&["nft"]);
    let starts: Vec<_> = (0..2).map(|_| std::thread::spawn(|| Local::up(&["--agents", "1"]))).collect();
    let clusters: Vec<Local> = starts.into_iter().map(|start| start.join().expect("both come up")).collect();
    let ranges: BTreeSet<String> = clusters.iter().map(|local| local.up["range"].to_string()).collect();
    assert_eq!(ranges.len(), 2, "{ranges:?}");
    let [first, second]: [Local; 2] = clusters.try_into().expect("two were started");
    first.json("cut", &["n1"]);
    assert_eq!(second.cli.rows(&["nodes"]).len(), 1);
    first.down();
    assert_eq!(second.host("n1")["alive"], true);
    second.down();
}

#[test]
fn only_one_of_two_clusters_with_the_same_name_starts() {
    machine(&["nft"]);
    let name = local_cluster::Name::fresh();
    let start = || local_cluster::command(&name, "up", &["--agents", "1"]).spawn().expect("the executable was built");
    let ups = [start(), start()].map(|up| up.wait_with_output().expect("it is our child"));
    let mut codes = ups.each_ref().map(|up| up.status.code());
    codes.sort_unstable();
    assert_eq!(codes, [Some(0), Some(1)]);
    let refused = ups.iter().find(|up| !up.status.success()).expect("one is refused");
    assert!(text(&refused.stderr).contains("already"), "{}", text(&refused.stderr));
    let status: Value =
        serde_json::from_slice(&local_cluster::run(&name, "status", &[]).stdout).expect("a list of hosts");
    assert_eq!((&status[0]["alive"], &status[1]["alive"]), (&true.into(), &true.into()), "{status}");
    assert!(local_cluster::run(&name, "down", &[]).status.success());
    assert!(MachineState::of_local(&name).is_empty());
}
