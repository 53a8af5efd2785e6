//! A full cluster of the previous release is upgraded under requests.

use std::path::Path;
use std::time::Duration;

use super::super::ready;
use super::super::support::cli::BELLOWS;
use super::super::support::cluster_processes::ClusterProcesses;
use super::super::support::events::Events;
use super::super::support::{images, machine};
use super::super::traffic::faults::{APP, Load, served};
use super::{Release, utf8};

/// Each of the two nodes has memory for four replicas.
const PLACES: usize = 8;

fn sleeper(name: &str, fields: &str) -> String {
    format!(
        "name: {name}\nimage: busybox\ncommand: [sleep, \"9999\"]\nresources: {{memory: 32MiB}}\nstop_grace: 0s\n{fields}\n"
    )
}

fn until_full(parts: &ClusterProcesses, app: &str, replicas: usize) {
    Events::follow(&parts.cli).until("the cluster is full", Duration::from_secs(60), |_| {
        let running = parts.replica_processes().programs.len();
        assert!(running <= PLACES, "{running} replicas run");
        (ready(&parts.cli.rows(&["replicas"])) == PLACES && ready(&parts.cli.replicas(app)) == replicas).then_some(())
    });
}

#[test]
fn no_replica_is_restarted_and_no_node_is_overfilled() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let released = Release::PREVIOUS.executable(folder.path());
    machine(&["busybox", "nft"]);
    let mut parts = ClusterProcesses::start_changed(&released, 2, |arguments| {
        let at = arguments.iter().position(|argument| argument == "--memory").expect("it was given");
        arguments[at + 1] = "128Mi".into();
    });
    parts.cli.json(&["image", "load", utf8(&images::busybox(folder.path())), "--name", "busybox"]);
    parts.cli.apply(APP, &["--wait"]);
    parts.cli.apply(&sleeper("batch", "replicas: 8\npriority: -1"), &[]);
    until_full(&parts, "batch", 4);
    parts.ingresses.iter().copied().for_each(served);

    let before = parts.replica_processes().programs;
    for (part, ingress) in [("controller", 0), ("node-1", 1), ("node-2", 0)] {
        let load = Load::begin(parts.ingresses[ingress]);
        parts.replace(part, Path::new(BELLOWS));
        parts.until_ready(2);
        until_full(&parts, "batch", 4);
        let (answered, failed) = load.end();
        assert!(answered > 0 && failed.is_empty(), "upgrading {part}: {answered} answered, {failed:?}");
        assert_eq!(parts.replica_processes().programs, before, "after upgrading {part}");
    }

    // The adopted replicas have ranks.
    parts.cli = parts.cli.using(Path::new(BELLOWS));
    parts.cli.apply(&sleeper("urgent", "replicas: 2"), &["--wait"]);
    until_full(&parts, "batch", 2);
    for name in ["batch", "urgent", "web"] {
        parts.cli.json(&["rm", name, "--wait"]);
    }
    parts.end();
}
