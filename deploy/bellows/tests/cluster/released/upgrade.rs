//! A running cluster of the released executable is upgraded to today's: every replica keeps its process.
//!
//! The released executable is named by `BELLOWS_RELEASED`, or found in `../shared/released` beside the repository; without it the test skips.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use super::super::support::cli::BELLOWS;
use super::super::support::cluster_processes::ClusterProcesses;
use super::super::support::events::Events;
use super::super::support::images;
use super::super::support::machine;
use super::super::support::replica_processes::{Process, lives};
use super::super::{app, ready};
use super::read_json;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The released executable; the folder holds it when it had to be unpacked.
pub fn released_executable(folder: &Path) -> Option<PathBuf> {
    if let Some(path) = std::env::var_os("BELLOWS_RELEASED") {
        return Some(path.into());
    }
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../shared/released");
    let mut packed = std::fs::read_dir(&releases).ok()?.flatten().map(|release| release.path().join("bellows.zst"));
    let packed = std::fs::read(packed.find(|path| path.exists())?).expect("readable");
    let path = folder.join("bellows-released");
    std::fs::write(&path, zstd::decode_all(&*packed).expect("it is compressed with zstd")).expect("writable");
    std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("our own file");
    Some(path)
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

/// Names of fields with the type of their values; null may stand for any type.
fn assert_same_fields(released: &Value, today: &Value) {
    for (name, value) in released.as_object().expect("a row has fields") {
        let found = today.get(name).unwrap_or_else(|| panic!("no field {name} in {today}"));
        let same = std::mem::discriminant(value) == std::mem::discriminant(found);
        assert!(same || value.is_null() || found.is_null(), "{name} was {value} and is {found}");
    }
}

#[test]
fn an_upgrade_from_a_release_keeps_every_process() {
    machine(&["busybox"]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let Some(released) = released_executable(folder.path()) else {
        bellows_testkit::needs::ignore("no released executable; name one with BELLOWS_RELEASED");
    };
    let mut parts = ClusterProcesses::start_with(&released, 2);
    let layout = images::busybox(folder.path());
    parts.cli.json(&["image", "load", layout.to_str().expect("temporary paths are text"), "--name", "busybox"]);
    parts.cli.apply(&app("web", "[httpd, -f, -p, \"8080\", -h, /www]", "replicas: 5\nports: [8080]"), &["--wait"]);
    parts.cli.apply(&super::super::sleeper("sleeper", 3), &["--wait"]);
    let before = processes(&parts);
    assert_eq!(before.len(), 8);

    for part in ["controller", "node-1", "node-2"] {
        parts.replace(part, Path::new(BELLOWS));
        parts.until_ready(2);
        until_ready(&parts, 8);
        assert!(before.iter().all(|process| lives(*process)), "upgrading {part} ended a replica");
    }
    assert_eq!(processes(&parts), before);
    check_rows(&parts);

    // The adopted replicas obey today's controller.
    parts.cli.json(&["scale", "web", "1", "--wait"]);
    parts.cli.json(&["scale", "sleeper", "5", "--wait"]);
    until_ready(&parts, 6);
    for name in ["web", "sleeper"] {
        parts.cli.json(&["rm", name, "--wait"]);
    }
    parts.end();
}

fn check_rows(parts: &ClusterProcesses) {
    for listing in ["apps", "nodes", "replicas"] {
        let released = read_json(&format!("offered/{listing}.json"));
        let today = parts.cli.rows(&[listing]);
        assert_same_fields(&released[0], &today[0]);
    }
}
