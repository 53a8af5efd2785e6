//! Apps keep serving while controllers are added, cut off and killed.

use super::*;
use crate::bench::rows;
use crate::support::cli::BELLOWS;
use crate::support::cluster_processes::ClusterProcesses;
use crate::support::dev_cluster::DevCluster;
use crate::support::local_cluster::Local;
use crate::support::machine;
use crate::traffic::faults::{APP, Load, served};

/// It runs alone, because a restarted agent must be back before its node counts as lost.
#[test(alone)]
fn a_cluster_grows_to_three_and_loses_its_founder_under_load() {
    machine(&["busybox"]);
    let mut group = Controllers::new();
    let mut cluster = ClusterProcesses::start(2);
    group.cli = cluster.cli.clone();
    group.cli.json(&["image", "load", path(&images::busybox(group.folder.path())), "--name", "busybox"]);
    group.cli.apply(APP, &["--wait"]);
    served(cluster.ingresses[0]);
    let (load, before) = (Load::begin(cluster.ingresses[0]), cluster.replica_processes().programs);
    let founder = field(&group.cli.json(&["status"]), "leader");
    for server in [2, 3] {
        group.start(server, &["--join", &founder, "--token", &group.token()]);
    }
    // The agents were started with the founder's address alone.
    cluster.replace("controller", Path::new(BELLOWS));
    cluster.until_ready(2);
    cluster.controller.kill();
    eventually(|| {
        (group.cli.rows(&["nodes"])[0]["ready"] == true).then_some(()).ok_or("node-1 is not ready".to_owned())
    });
    assert_eq!(load.end().1, Vec::<String>::new());
    cluster.replace("node-1", Path::new(BELLOWS));
    group.cli.json(&["scale", "web", "4", "--wait"]);
    assert_eq!(cluster.replica_processes().programs, before);
    group.cli.json(&["rm", "web", "--wait"]);
    assert!(cluster.controller.restart());
    cluster.controller.wait_until_ready();
    cluster.end();
}

#[test]
fn leaders_are_cut_off_completely_and_one_way() {
    machine(&["busybox", "nft"]);
    let (local, work) =
        (Local::up(&["--controllers", "3", "--agents", "1"]), tempfile::tempdir().expect("a temporary folder"));
    let leader = || {
        eventually(|| {
            let members = local.cli.rows(&["member", "list"]);
            let leader = members
                .iter()
                .find(|member| member["role"] == "leader" && members.iter().all(|all| all["reachable"] == true));
            leader.map(|leader| field(leader, "id")).ok_or(format!("{members:?}"))
        })
    };
    local.cli.json(&["image", "load", path(&images::busybox(work.path())), "--name", "busybox"]);
    local.json("cut", &[&leader()]);
    local.cli.apply(&sleeper("app", 1), &["--wait"]);
    local.json("heal", &[]);
    leader();
    let replica = field(&local.cli.replicas("app")[0], "id");
    assert_eq!(
        text(&local.cli.run_with_input(&["exec", "-i", &replica, "--", "sh", "-c", "cat"], "forwarded").stdout),
        "forwarded"
    );
    // Its own connections work, so its heartbeats arrive, but no answers to them.
    let inbound = "add table inet t; add chain inet t i { type filter hook input priority 0; }; add rule inet t i tcp dport 7400 drop";
    assert!(local.exec(&leader(), &["nft", inbound]).status.success());
    eventually(|| {
        local.cli.run(&["scale", "app", "2", "--wait"]).status.success().then_some(()).ok_or("no leader".to_owned())
    });
    assert_eq!(local.cli.json_lines(&["events", "--kind", "node_lost"]).len(), 0);
    local.down();
}

#[test]
fn dev_keeps_its_three_controllers() {
    machine(&[]);
    let state = tempfile::tempdir().expect("a temporary folder");
    for flags in [&["--nodes", "1", "--controllers", "3"][..], &["--nodes", "1"]] {
        let mut dev = DevCluster::start(state.path(), flags);
        eventually(|| {
            (dev.cli.json(&["status"])["members_up"] == 3).then_some(()).ok_or("a member is missing".to_owned())
        });
        assert!(dev.interrupt().success());
    }
}

#[test]
fn nothing_is_lost_and_a_minute_of_faults_is_linearizable() {
    machine(&["nft"]);
    let rows = rows(&["failover", "--only", "kills,histories", "--rounds", "4", "--duration", "1m"]);
    let counted: Vec<_> = rows.iter().filter(|row| row["unit"] != "s").collect();
    assert!(
        counted.len() == 7
            && counted.iter().all(|row| row["met"].as_bool().unwrap_or(row["value"].as_f64() > Some(4.0))),
        "{rows:?}"
    );
}

#[test(slow)]
fn simulated_agents_get_replicas_and_a_lost_one_is_replaced() {
    machine(&[]);
    let size = ["--agents=10", "--replicas=100", "--resting-agents=20", "--apps=2", "--wakes=3", "--rest=100ms"];
    let rows = rows(&[&["control"], &size[..]].concat());
    assert!(rows.iter().any(|row| row["name"] == "nodes up at the end" && row["value"] == 19.0), "{rows:?}");
}
