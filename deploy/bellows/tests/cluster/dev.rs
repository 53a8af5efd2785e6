//! Start and end of `bellows dev`.

use std::process::{Command, Stdio};

use super::support::cli::{BELLOWS, text};
use super::support::events::Events;
use super::support::machine;
use super::*;

#[test]
fn declared_apps_return_after_a_kill() {
    machine(&["busybox"]);
    let mut bench = with_busybox(&["--nodes", "2"]);
    bench.dev.cli.apply(&sleeper("web", 6), &["--wait"]);
    bench.dev.cli.json(&["scale", "web", "8", "--wait"]);
    let before = sleepers(&bench);
    bench.dev.kill();
    let dev = DevCluster::start_again(&bench.dev, bench.state.path(), &["--nodes", "2"]);
    let again = BusyboxCluster { dev, state: bench.state };
    let mut events = Events::follow(&again.dev.cli);
    let replicas = events.until("8 ready replicas after the restart", TIMEOUT, |_| {
        let replicas = again.dev.cli.replicas("web");
        (ready(&replicas) == 8 && replicas.len() == 8).then_some(replicas)
    });
    assert_eq!(distinct(&replicas, "id").len(), 8);
    drop(events);
    assert_eq!(before.len(), 8, "{before:?}");
    assert_eq!(sleepers(&again), before, "the same processes: neither lost nor doubled nor started anew");
    again.end();
}

/// Returns the replica ids of all processes that execute `sleep`.
fn sleepers(bench: &BusyboxCluster) -> std::collections::BTreeSet<String> {
    bench.machine_state().processes.into_iter().filter(|process| process.contains(" sleep 100000")).collect()
}

#[test]
fn a_start_with_fewer_nodes_cleans_up_the_others() {
    machine(&["busybox"]);
    let mut bench = with_busybox(&["--nodes", "3"]);
    bench.dev.cli.apply(&sleeper("web", 6), &["--wait"]);
    bench.dev.kill();
    let dev = DevCluster::start_again(&bench.dev, bench.state.path(), &["--nodes", "1"]);
    let again = BusyboxCluster { dev, state: bench.state };
    let machine_state = again.machine_state();
    let of_others = machine_state.cgroups.iter().filter(|cgroup| !cgroup.to_string_lossy().contains("node-1"));
    assert_eq!(of_others.collect::<Vec<_>>(), Vec::<&std::path::PathBuf>::new());
    again.end();
}

#[test]
fn replicas_end_even_after_a_failed_shutdown() {
    machine(&["busybox"]);
    let mut bench = with_busybox(&["--nodes", "1"]);
    bench.dev.cli.apply(&sleeper("web", 3), &["--wait"]);
    let cgroups = bench.machine_state().cgroups;
    let node = cgroups.iter().find(|cgroup| is_node(cgroup)).expect("the node has a cgroup");
    let foreign = node.join("foreign");
    std::fs::create_dir(&foreign).expect("cgroups can be made");
    let status = bench.dev.interrupt();
    let left = bench.machine_state();
    let removed = std::fs::remove_dir(&foreign);
    assert_eq!((status.code(), left.processes.len()), (Some(1), 0), "it says that a cgroup is left: {left:#?}");
    removed.expect("nothing was in it");
    // The next start cleans it up.
    let dev = DevCluster::start_again(&bench.dev, bench.state.path(), &["--nodes", "1"]);
    BusyboxCluster { dev, state: bench.state }.end();
}

/// Returns whether it is a node's cgroup and not a replica's.
fn is_node(cgroup: &std::path::Path) -> bool {
    cgroup.file_name().is_some_and(|name| name.to_string_lossy().starts_with("bellows-"))
}

#[test]
fn a_second_dev_in_the_same_folder_is_rejected() {
    machine(&[]);
    let state = tempfile::tempdir().expect("a temporary folder");
    let dev = DevCluster::start(state.path(), &["--nodes", "1"]);
    let second = Command::new(BELLOWS).args(["dev", "--state"]).arg(state.path()).stdin(Stdio::null()).output();
    let second = second.expect("the executable was built");
    let message = text(&second.stderr);
    assert_eq!(second.status.code(), Some(1), "{message}");
    assert!(message.contains(&format!("process {}", dev.pid())), "{message}");
    BusyboxCluster { dev, state }.end();
}

#[test]
fn without_root_the_error_names_the_solution() {
    use std::os::fd::AsRawFd;
    use std::os::unix::process::CommandExt;
    machine(&[]);
    let state = tempfile::tempdir().expect("a temporary folder");
    // The user may be unable to read the folder of the executable, but can run an inherited descriptor of it.
    let executable = nix::unistd::dup(std::fs::File::open(BELLOWS).expect("it was built")).expect("a descriptor");
    let mut command = Command::new(format!("/proc/self/fd/{}", executable.as_raw_fd()));
    command.args(["dev", "--state"]).arg(state.path()).current_dir("/").uid(65534).gid(65534);
    let output = command.output().expect("the executable was built");
    let message = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(message.contains("root") && message.contains("sudo"), "{message}");
}
