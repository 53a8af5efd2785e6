//! Reasons survive a restart of the controller, and a node is distinguished from its clone, its earlier boot and its
//! successor.

use std::path::Path;

use super::support::cli::{Cli, text};
use super::support::cluster_processes::{ClusterProcess, ClusterProcesses};
use super::support::events::Events;
use super::support::machine;
use super::support::machine_state::tag;
use super::support::replica_processes::{Program, kill_process};
use super::*;

fn with_busybox_on(agents: u8) -> ClusterProcesses {
    let parts = ClusterProcesses::start(agents);
    let layout = images::busybox(parts.state());
    parts.cli.json(&["image", "load", layout.to_str().expect("temporary paths are text"), "--name", "busybox"]);
    parts
}

/// Waits until all replicas are ready and all nodes are up.
fn settled(cli: &Cli, app: &str, running: usize) -> Vec<Value> {
    Events::follow(cli).until(&format!("{running} ready replicas of {app}"), TIMEOUT, |_| {
        let rows = cli.replicas(app);
        let up = cli.rows(&["nodes"]).iter().all(|node| node["ready"] == true);
        (up && rows.len() == running && ready(&rows) == running).then_some(rows)
    })
}

/// Returns the answers of `bellows explain` by question.
fn explained(cli: &Cli, subject: &str) -> std::collections::BTreeMap<String, Value> {
    let document = cli.json(&["explain", subject]);
    let answers = document["explanations"].as_array().expect("a list").clone();
    answers.into_iter().map(|answer| (field(&answer, "question"), answer)).collect()
}

/// Returns the only answer about a replica.
fn one(cli: &Cli, id: &str) -> (String, String, Vec<Value>) {
    let answers = explained(cli, id);
    let (question, answer) = answers.into_iter().next().expect("an answer");
    (question, field(&answer, "answer"), answer["facts"].as_array().expect("a list").clone())
}

/// Returns the id of an ended replica of this app.
fn ended(cli: &Cli, app: &str) -> String {
    Events::follow(cli).until(&format!("an ended copy of {app}"), TIMEOUT, |_| {
        let rows = cli.rows(&["replicas", app, "--ended"]);
        rows.iter().find(|row| row["state"] == "ended").map(|row| field(row, "id"))
    })
}

/// Returns the parts of the answers that must not change: the answer for counts, everything for replicas, the facts
/// for unplaced ones.
fn remembered(cli: &Cli, ids: &[String]) -> Vec<String> {
    let mut received: Vec<String> = ids.iter().map(|id| format!("{:?}", one(cli, id))).collect();
    for app in ["web", "picky", "eater", "crasher"] {
        for (question, answer) in explained(cli, app) {
            match question.split(' ').next() {
                Some("Why") if question.contains("no node") => received.push(format!("{question} {}", answer["facts"])),
                Some("Why") => received.push(format!("{question} {}", answer["answer"])),
                Some("Which") => received.push(format!("{question} {}", answer["facts"])),
                _ => {}
            }
        }
    }
    received
}

#[test]
fn explanations_outlive_a_killed_controller() {
    machine(&["busybox"]);
    let mut parts = with_busybox_on(2);
    let cli = parts.cli.clone();
    cli.apply(&sleeper("web", 2), &["--wait"]);
    cli.json(&["scale", "web", "4", "--wait"]);
    cli.json(&["scale", "web", "3", "--wait"]);
    cli.apply(&app("picky", "[sleep, \"100000\"]", "replicas: 1\nconstraints: [{label: zone, in: [nowhere]}]"), &[]);
    cli.apply(&app("crasher", "[sh, -c, \"exit 7\"]", "replicas: 1"), &[]);
    let eater = "[sh, -c, \"x=$(dd if=/dev/zero bs=1M count=64 | tr '\\\\0' x); sleep 1000\"]";
    cli.apply(&app("eater", eater, "replicas: 1").replace("cpu: 20m", "cpu: 300m"), &[]);
    let living = field(&settled(&cli, "web", 3)[0], "id");
    let ids = [living.clone(), ended(&cli, "web"), ended(&cli, "crasher"), ended(&cli, "eater")];
    // Prevents further attempts, which would change the answers.
    cli.json(&["scale", "crasher", "0", "--wait"]);
    cli.json(&["scale", "eater", "0", "--wait"]);
    let before = remembered(&cli, &ids);
    let all = before.join("\n");
    for output in
        ["scaled from 4 to 3", "it was never ready|it has been idle", "exit code 7", "memory", "--label zone=nowhere"]
    {
        assert!(output.split('|').any(|output| all.contains(output)), "{output}: {all}");
    }
    let (_, placed, _) = one(&cli, &living);
    assert!(placed.contains("had load") && placed.contains("ago"), "the load seen and its age: {placed}");
    assert!(placed.contains("next best"), "the runner-up: {placed}");

    parts.controller.kill();
    parts.controller.restart();
    parts.controller.wait_until_ready();
    settled(&cli, "web", 3);
    let mut events = Events::follow(&cli);
    let after = events.until("the same answers", TIMEOUT, |_| {
        let after = remembered(&cli, &ids);
        (after == before).then_some(after)
    });
    drop(events);
    assert_eq!(after, before);
    for app in ["web", "picky", "crasher", "eater"] {
        cli.json(&["rm", app, "--wait"]);
    }
    parts.end();
}

/// Checks that the process exits with code 1 and names the problem and its solution.
fn refused(part: &mut ClusterProcess, words: &[&str]) {
    assert_eq!(part.code(), Some(1), "{}", part.log_tail());
    let output = part.log_tail();
    for word in words {
        assert!(output.contains(word), "{word}: {output}");
    }
}

#[test]
fn a_drain_waits_for_busy_copies_until_its_deadline() {
    machine(&["busybox"]);
    let parts = with_busybox_on(2);
    let cli = parts.cli.clone();
    // The CPU limit is far above the idle threshold. Without a port it would be a worker, and get its stop signal at once.
    let command = "[sh, -c, \"busybox httpd -p 8000; while :; do :; done\"]";
    let burner = app("burner", command, "replicas: 2\ndrain_deadline: 15s\nports: [8000]");
    cli.apply(&burner.replace("cpu: 20m", "cpu: 100m"), &["--wait"]);
    cli.apply(&sleeper("web", 4), &["--wait"]);
    let mut events = Events::follow(&cli);
    events.until("busy copies on both nodes", TIMEOUT, |_| {
        let rows = cli.replicas("burner");
        let busy = rows.iter().all(|row| row["activity"].to_string().contains("busy"));
        (busy && distinct(&rows, "node").len() == 2).then_some(())
    });
    cli.json(&["drain", "node-1", "--deadline", "4s", "--wait"]);
    let received = events.until("the end at the deadline", TIMEOUT, |received| {
        let late = |event: &&Value| event["reason"]["code"] == "drain_deadline" && event["app"] == "burner";
        received.iter().any(|event| late(&event)).then(|| received.to_vec())
    });
    let of = |app: &str, kind: &str| {
        let of_app = |event: &&Value| event["app"] == app && event["kind"] == kind && event["node"] == "node-1";
        received.iter().filter(of_app).filter_map(|event| event["at_unix_ms"].as_u64()).collect::<Vec<_>>()
    };
    let (idle, busy) = (of("web", "ended"), of("burner", "stopping"));
    assert!(idle.iter().max() < busy.iter().min(), "idle copies go first: {idle:?} {busy:?}");
    assert!(cli.replicas("burner").iter().chain(&cli.replicas("web")).all(|row| row["node"] == "node-2"));
    let (_, stands, facts) = one(&cli, "node-1");
    assert!(stands.contains("draining") && format!("{facts:?}").contains("no replicas are left"), "{stands} {facts:?}");
    drop(events);
    for app in ["web", "burner"] {
        cli.json(&["rm", app, "--wait"]);
    }
    parts.end();
}

#[test]
fn a_removed_node_can_join_again_as_a_new_one() {
    machine(&["busybox"]);
    let mut parts = with_busybox_on(2);
    let cli = parts.cli.clone();
    cli.apply(&sleeper("web", 4), &["--wait"]);
    let on_first =
        field(cli.replicas("web").iter().find(|row| row["node"] == "node-1").expect("spread over both"), "id");
    assert_eq!(cli.json(&["node", "rm", "node-1"])["id"], "n1");
    // Its replicas are replaced. Its agent exits and explains why.
    refused(&mut parts.agents[0], &["was removed from this cluster", "`identity`", "--token"]);
    let rows = settled(&cli, "web", 4);
    assert_eq!(distinct(&rows, "node"), ["node-2".to_owned()].into());
    Events::follow(&cli)
        .until("4 processes", TIMEOUT, |_| (parts.replica_processes().programs.len() == 4).then_some(()));
    let (question, why, _) = one(&cli, &on_first);
    assert!(question.contains("stop?") && why.contains("node-1 was removed"), "{question} {why}");
    // Its old certificate is rejected.
    let log = parts.state().join("log-again");
    let mut again = parts.agents[0].like("node-1 again", &log, &[]);
    refused(&mut again, &["was removed from this cluster"]);
    // With a new identity it joins as a new node.
    std::fs::remove_dir_all(parts.state().join("node-1/identity")).expect("it had one");
    let token = field(&cli.json(&["token"]), "token");
    parts.agents[0] = parts.agents[0].like("node-1", &log, &[("--token", &token)]);
    assert_eq!(parts.agents[0].wait_until_ready()["id"], "n3");
    parts.until_ready(2);
    cli.json(&["scale", "web", "8", "--wait"]);
    assert_eq!(distinct(&cli.replicas("web"), "node").len(), 2);
    cli.json(&["rm", "web", "--wait"]);
    parts.end();
}

fn copy_folder(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("writable");
    for entry in std::fs::read_dir(from).expect("it is there").flatten() {
        std::fs::copy(entry.path(), to.join(entry.file_name())).expect("a file");
    }
}

#[test]
fn a_cloned_node_is_rejected_but_a_restarted_one_is_not() {
    machine(&["busybox"]);
    let mut parts = with_busybox_on(1);
    let cli = parts.cli.clone();
    cli.apply(&sleeper("web", 3), &["--wait"]);
    let before = distinct(&cli.replicas("web"), "id");
    let folder = parts.state().join("clone");
    copy_folder(&parts.state().join("node-1/identity"), &folder.join("identity"));
    let state = folder.to_str().expect("temporary paths are text").to_owned();
    let cgroup = format!("bellows-{}-clone", tag(parts.state()));
    // Everything that exists once on a machine.
    let changed = [
        ("--state", state.as_str()),
        ("--subnet", "10.254.240.0/20"),
        ("--cgroup", cgroup.as_str()),
        ("--ingress", "127.0.0.99"),
        ("--links", "127.0.0.99:7499"),
    ];
    let mut clone = parts.agents[0].like("clone", &parts.state().join("log-clone"), &changed);
    refused(&mut clone, &["cloned disk", "`identity`", "--token"]);
    drop(clone);
    settled(&cli, "web", 3);
    // The original agent may be restarted any number of times.
    for _ in 0..3 {
        parts.agents[0].kill();
        parts.agents[0].restart();
        parts.agents[0].wait_until_ready();
        settled(&cli, "web", 3);
    }
    assert_eq!(distinct(&cli.replicas("web"), "id"), before);
    cli.json(&["rm", "web", "--wait"]);
    parts.end();
}

#[test]
fn after_a_reboot_lost_replicas_are_replaced() {
    machine(&["busybox", "unshare"]);
    let mut parts = with_busybox_on(2);
    let cli = parts.cli.clone();
    cli.apply(&sleeper("web", 4), &["--wait"]);
    let lost = cli.replicas("web").into_iter().filter(|row| row["node"] == "node-1").map(|row| field(&row, "id"));
    let lost: Vec<String> = lost.collect();
    assert!(!lost.is_empty(), "copies are spread over both nodes");
    // Kills all its processes, as a power failure does ...
    parts.agents[0].kill();
    let (running, of_node) = (parts.replica_processes(), |program: &&Program| lost.contains(&program.replica));
    let inits: Vec<u32> = running.programs.iter().filter(of_node).map(|program| program.init).collect();
    running.inits.iter().filter(|init| inits.contains(&init.pid)).copied().for_each(kill_process);
    // ... and starts its agent with another boot id.
    let boot = parts.state().join("boot_id");
    std::fs::write(&boot, "6b8e0cb9-5c3f-4f0c-9f5e-0123456789ab\n").expect("writable");
    let script = format!("mount --bind {} /proc/sys/kernel/random/boot_id && exec \"$0\" \"$@\"", boot.display());
    parts.agents[0].restart_through(&["unshare", "--mount", "sh", "-c", &script]);
    parts.agents[0].wait_until_ready();
    Events::follow(&cli).until("other replicas have replaced the lost ones", TIMEOUT, |_| {
        let rows = cli.replicas("web");
        (ready(&rows) == 4 && rows.iter().all(|row| !lost.contains(&field(row, "id")))).then_some(())
    });
    for id in &lost {
        let (question, why, _) = one(&cli, id);
        assert!(question.contains("stop?") && why.contains("restarted"), "{question} {why}");
    }
    let log = text(&cli.run(&["events"]).stdout);
    assert!(log.contains("host_rebooted"), "{log}");
    cli.json(&["rm", "web", "--wait"]);
    parts.end();
}
