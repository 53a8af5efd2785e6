//! Records of containers that a released runtime left: a later runtime must read how each of them ended.

use std::collections::BTreeMap;
use std::path::Path;

use crate::support::test_node;
use bellows_runtime::handle::AdoptedContainer;

#[test]
fn released_records_tell_how_their_containers_ended() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/bellows/tests/released");
    let entries = std::fs::read_dir(folder).expect("the data is there");
    let releases: Vec<_> = entries.map(|entry| entry.expect("readable").path()).filter(|path| path.is_dir()).collect();
    assert!(releases.len() >= 2, "{releases:?}");
    releases.iter().for_each(|release| check_records(&release.join("data/agent.tar.zst")));
}

/// Adopts the containers in the archive of an agent's state folder.
fn check_records(agent: &Path) {
    println!("{}", agent.display());
    let node = test_node();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let compressed = std::fs::File::open(agent).expect("the data is there");
    let archive = zstd::decode_all(compressed).expect("the data is compressed with zstd");
    tar::Archive::new(&*archive).unpack(folder.path()).expect("the data is a tar archive");
    std::fs::create_dir_all(&node.config().state).expect("a folder");
    let containers = node.config().state.join("containers");
    std::fs::rename(folder.path().join("runtime/containers"), &containers).expect("both are temporary folders");

    let runtime = node.start();
    let mut exits: BTreeMap<String, usize> = BTreeMap::new();
    for adopted in runtime.adopt().expect("adopted") {
        let AdoptedContainer::Ended(ended) = adopted else { panic!("no container outlives its boot: {adopted:?}") };
        assert!(ended.id.as_str().starts_with("1-1-") && ended.started_unix_ms > 0, "{ended:?}");
        assert!(ended.started_unix_ms <= ended.ended_unix_ms, "{ended:?}");
        *exits.entry(format!("{:?}", ended.exit)).or_default() += 1;
    }
    // Version 0.3 added jobs, which end with code 0.
    let has_jobs = !["1fe3d60", "5684883"].iter().any(|commit| agent.iter().any(|part| part == *commit));
    assert_eq!(exits.remove("Code(0)").is_some(), has_jobs);
    // `Unknown` are those that ran when the data was saved.
    let kinds: Vec<&str> = exits.keys().map(String::as_str).collect();
    assert_eq!(kinds, ["Code(3)", "Code(9)", "OutOfMemory", "Signal(11)", "Signal(15)", "Unknown"], "{exits:?}");
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}
