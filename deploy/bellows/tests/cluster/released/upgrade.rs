//! A running cluster of the released executable is upgraded to today's: every replica keeps its process.
//!
//! The executables are too large for the repository. `tests/released/README.md` says where the test looks for them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellows_testkit::needs;
use serde_json::Value;

use super::super::support::cli::BELLOWS;
use super::super::support::cluster_processes::ClusterProcesses;
use super::super::support::events::Events;
use super::super::support::images;
use super::super::support::machine;
use super::super::support::replica_processes::{Process, lives};
use super::super::together::{set_secret, shell};
use super::super::traffic::faults::served;
use super::super::{app, ready, sleeper};
use super::json::changed_fields;
use super::{Release, utf8};

const TIMEOUT: Duration = Duration::from_secs(60);
const TODAY: &str = env!("CARGO_PKG_VERSION");

/// Unpacks the executable of a release into `folder`. Without it, the test ends as ignored.
pub fn released_executable(release: Release, folder: &Path) -> PathBuf {
    let beside_repository = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../shared/released");
    let releases = std::env::var_os("BELLOWS_RELEASED").map_or_else(beside_repository, PathBuf::from);
    let packed = releases.join(release.commit).join("bellows.zst");
    if !packed.exists() {
        needs::ignore(format!("no {}/bellows.zst in ../shared/released or in $BELLOWS_RELEASED", release.commit));
    }
    let packed = std::fs::read(packed).expect("readable");
    let path = folder.join("bellows-released");
    std::fs::write(&path, zstd::decode_all(&*packed).expect("it is compressed with zstd")).expect("writable");
    std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("our own file");
    path
}

fn processes(parts: &ClusterProcesses) -> BTreeSet<Process> {
    parts.replica_processes().programs.iter().map(|program| program.process).collect()
}

fn until_ready(parts: &ClusterProcesses, count: usize) -> Vec<Value> {
    Events::follow(&parts.cli).until(&format!("{count} replicas are ready"), TIMEOUT, |_| {
        let rows = parts.cli.rows(&["replicas"]);
        (rows.len() == count && ready(&rows) == count).then_some(rows)
    })
}

pub fn an_upgrade_keeps_every_process(release: Release) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let released = released_executable(release, folder.path());
    // Released agents load their firewall rules with nft.
    machine(&["busybox", "mkfs.ext4", "nft"]);
    let mut parts = ClusterProcesses::start_with(&released, 2);
    let layout = images::busybox(folder.path());
    parts.cli.json(&["image", "load", utf8(&layout), "--name", "busybox"]);
    parts.cli.apply(
        &app("web", "[httpd, -f, -p, \"8080\", -h, /www]", "replicas: 5\nports: [8080]\nroutes: [{path: /}]"),
        &["--wait"],
    );
    parts.cli.apply(&sleeper("sleeper", 2), &["--wait"]);
    let has_mounts = release != Release::FIRST;
    if has_mounts {
        start_store(&parts);
    } else {
        parts.cli.apply(&sleeper("store", 1), &["--wait"]);
    }
    let before = processes(&parts);
    assert_eq!(before.len(), 8);

    assert_eq!(parts.cli.json(&["status"])["version"], release.version);
    if release != Release::FIRST {
        assert_eq!(parts.cli.rows(&["member", "ls"])[0]["version"], release.version);
    }

    let old = release.version;
    for (part, versions) in [("controller", [old, old]), ("node-1", [TODAY, old]), ("node-2", [TODAY, TODAY])] {
        parts.replace(part, Path::new(BELLOWS));
        parts.until_ready(2);
        until_ready(&parts, 8);
        assert!(before.iter().all(|process| lives(*process)), "upgrading {part} ended a replica");
        check_versions(&parts, versions);
    }
    assert_eq!(processes(&parts), before);
    check_rows(release, &parts);
    // The networks of the adopted replicas have got the address of the ingress.
    served(parts.ingresses[0]);
    if has_mounts {
        assert_eq!(shell(&parts.cli, "store", "cat /run/secrets/key /data/row"), "secret-saved");
    }

    // The adopted replicas obey today's controller.
    parts.cli.json(&["scale", "web", "1", "--wait"]);
    parts.cli.json(&["scale", "sleeper", "5", "--wait"]);
    until_ready(&parts, 7);
    for name in ["web", "sleeper", "store"] {
        parts.cli.json(&["rm", name, "--wait"]);
    }
    parts.end();
}

fn check_versions(parts: &ClusterProcesses, of_nodes: [&str; 2]) {
    let nodes = parts.cli.rows(&["nodes"]);
    assert_eq!(Vec::from_iter(nodes.iter().map(|node| node["version"].clone())), of_nodes);

    // The exit code also depends on the checks of this machine.
    let checks: Vec<Value> = serde_json::from_slice(&parts.cli.run(&["doctor"]).stdout).expect("a list");
    let check = checks.iter().find(|check| check["check"] == "versions").expect("it is checked");
    assert_eq!(check["result"] == "ok", of_nodes == [TODAY; 2], "{check}");
    assert!(of_nodes.iter().all(|version| check["found"].to_string().contains(version)), "{check}");
}

/// Starts a replica with a secret and a volume.
fn start_store(parts: &ClusterProcesses) {
    set_secret(&parts.cli, "key", "secret-");
    let mounts = "secrets: [key]\nvolumes: [{name: data, path: /data, size: 16Mi}]";
    parts.cli.apply(&(sleeper("store", 1) + mounts), &["--wait"]);
    assert_eq!(shell(&parts.cli, "store", "echo -n saved >/data/row"), "");
}

fn check_rows(release: Release, parts: &ClusterProcesses) {
    for listing in ["apps", "nodes", "replicas"] {
        let released = release.json(&format!("offered/json/{listing}.json"));
        assert_eq!(changed_fields(listing, &released, &parts.cli.json(&[listing])), BTreeSet::new());
    }
}
