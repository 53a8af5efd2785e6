//! The state folders that released controllers wrote: everything in them must still be read, and mean the same.
//!
//! `deploy/bellows/tests/released` has the data and the scripts that made it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use bellows_core::model::Model;
use bellows_dashboard::{AppSample, CLUSTER};
use bellows_member::{LogStorage as _, Recovered};
use bellows_proto::log as stored;
use prost::Message as _;
use tempfile::TempDir;

use crate::cluster_key::ClusterKey;
use crate::convert::{command_from_log, command_to_log, model_from_log, model_to_log};
use crate::history::{History, Series};
use crate::state_dir::{CLUSTER_KEY, HISTORY, RAFT};
use crate::storage::DiskLog;
use crate::telemetry::samples::find_sample;

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/bellows/tests/released");

fn unpack(archive: &Path) -> TempDir {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let compressed = File::open(archive).expect("the data is there");
    let archive = zstd::decode_all(compressed).expect("the data is compressed with zstd");
    tar::Archive::new(archive.as_slice()).unpack(folder.path()).expect("the data is a tar archive");
    folder
}

/// Returns the state folder of the first release, which had one controller.
fn first_release() -> TempDir {
    unpack(&Path::new(RELEASES).join("1fe3d60/data/controller.tar.zst"))
}

/// Calls `check` with the state folder of each controller of each later release.
fn for_each_member(check: impl Fn(&Path)) {
    let entries = fs::read_dir(RELEASES).expect("the data is there");
    let archives = entries.map(|entry| entry.expect("readable").path().join("data/controllers.tar.zst"));
    let archives: Vec<PathBuf> = archives.filter(|archive| archive.exists()).collect();
    assert!(!archives.is_empty());
    for archive in archives {
        let folder = unpack(&archive);
        for member in ["m1", "m2", "m3"] {
            println!("{member} in {}", archive.display());
            check(&folder.path().join(member));
        }
    }
}

fn recover(state: &Path) -> Recovered {
    let mut log = DiskLog::open(&state.join(RAFT)).expect("a released log can be opened");
    log.recover().expect("a released log can be read")
}

/// Returns the snapshot's bytes, its message and its model.
fn snapshot(state: &Path) -> (Vec<u8>, stored::Snapshot, Model) {
    let bytes = recover(state).snapshot.expect("the data has a snapshot").get_data().to_vec();
    let released = stored::Snapshot::decode(&*bytes).expect("a snapshot");
    let lengths = [released.apps.len(), released.nodes.len(), released.images.len(), released.keys.len()];
    assert!(lengths.iter().all(|length| *length > 1), "{lengths:?}");
    let model = model_from_log(released.clone()).expect("today's code understands it");
    (bytes, released, model)
}

/// Returns the model as today's code stores it, but with the format of the released snapshot.
fn written_back(model: &Model, released: &stored::Snapshot) -> stored::Snapshot {
    let written = model_to_log(model);
    assert_eq!(written.format, 10, "version 0.4 must read it until the feature level rises");
    stored::Snapshot { format: released.format, ..written }
}

/// The data of such a release also has a Compose project.
fn is_of_level_11(snapshot: &stored::Snapshot) -> bool {
    snapshot.group.as_ref().is_some_and(|group| group.feature_level >= 11)
}

/// The variant's name: a command's kind.
fn kind(command: &stored::Command) -> String {
    let change = format!("{:?}", command.change.as_ref().expect("a command has a change"));
    change.split('(').next().unwrap_or_default().to_owned()
}

/// Version 0.2 marked a volume while it stopped its app. The mark ended with that leader.
fn without_pause(entry: &[u8]) -> Vec<u8> {
    let mut command = stored::Command::decode(entry).expect("a command");
    let Some(stored::command::Change::SetVolumes(set)) = &mut command.change else { return entry.to_vec() };
    set.volumes.iter_mut().for_each(|volume| volume.paused_by = None);
    command.encode_to_vec()
}

/// Checks that each command is written back unchanged, and returns their kinds.
fn check_log(state: &Path) -> BTreeSet<String> {
    let mut kinds = BTreeSet::new();
    for entry in recover(state).entries.iter().filter(|entry| !entry.data.is_empty()) {
        let released = stored::Command::decode(&*entry.data).expect("a command");
        kinds.insert(kind(&released));
        let command = command_from_log(released.clone()).expect("today's code understands it");
        assert_eq!(
            command_to_log(&command).encode_to_vec(),
            without_pause(&entry.data),
            "entry {}: {released:?}",
            entry.index
        );
    }
    kinds
}

#[test]
fn the_first_snapshot_gains_only_addresses() {
    let (bytes, released, model) = snapshot(first_release().path());
    let mut written = written_back(&model, &released);
    let addresses: BTreeSet<_> = written.apps.iter_mut().filter_map(|app| app.address.take()).collect();
    assert_eq!(addresses.len(), released.apps.len());
    assert_eq!(written, released);
    assert_eq!(written.encode_to_vec(), bytes, "a field of the stored form is gone");
}

#[test]
fn later_snapshots_are_read_and_written_back_unchanged() {
    for_each_member(|state| {
        let (bytes, released, model) = snapshot(state);
        let members = released.group.as_ref().map_or(0, |group| group.members.len());
        let lengths = [members, released.secrets.len(), released.volumes.len(), released.registries.len()];
        assert!(!lengths.contains(&0), "{lengths:?}");
        let written = written_back(&model, &released);
        assert_eq!(written, released);
        assert_eq!(written.encode_to_vec(), bytes, "a field of the stored form is gone");
    });
}

#[test]
fn every_log_entry_is_read_and_written_back_unchanged() {
    assert!(check_log(first_release().path()).contains("ApplyApp"));
    for_each_member(|state| {
        let kinds = check_log(state);
        // Version 0.3, which added accounts, writes rollbacks and volumes as other kinds.
        let of_version: &[&str] = if kinds.contains("Access") {
            &["Acme", "ApplyApps", "RecordVolume", "Run", "StartOperation"]
        } else {
            &["RollBack", "SetVolumes"]
        };
        for &kind in ["ApplyApp", "Reseal", "SetGroup", "SetRegistry", "SetSecret"].iter().chain(of_version) {
            assert!(kinds.contains(kind), "the data has no {kind}: {kinds:?}");
        }
    });
}

/// A replica with another digest than its revision's would be replaced.
#[test]
fn every_stored_revision_keeps_its_digest() {
    let check = |state: &Path| {
        let (_, _, model) = snapshot(state);
        for revision in model.apps.values().flat_map(|app| app.history()) {
            assert_eq!(revision.spec.digest(), revision.digest, "{:?}", revision.spec);
        }
    };
    check(first_release().path());
    for_each_member(check);
}

/// The tests above prove that these fields and changes are kept only if the data has them.
#[test]
fn the_data_of_version_0_4_has_what_level_11_added() {
    let folder = unpack(&Path::new(RELEASES).join("f716d68/data/controllers.tar.zst"));
    let state = folder.path().join("m1");
    let (_, released, _) = snapshot(&state);
    let stored = format!("{released:?}");
    for part in [
        "Canary(",
        "counts_use: true",
        "disk_bytes: Some",
        "exited: true",
        "last_backup: Some",
        "like_docker: Some",
        "memory_peak: Some",
        "revocations: Some",
        "shutdown: Some",
        "sticky: Some",
        "stopped: true",
        "\"arm64\"",
    ] {
        assert!(stored.contains(part), "the snapshot has no {part}");
    }
    assert!(!released.successors.is_empty());

    // A command can have several changes.
    let entries = recover(&state).entries;
    let commands = entries.iter().map(|entry| stored::Command::decode(&*entry.data).expect("a command"));
    let log = format!("{:?}", Vec::from_iter(commands));
    for kind in ["RecordBackup", "SetRollout", "SetShutdown", "SetSuccessors"] {
        assert!(log.contains(kind), "the log has no {kind}");
    }
}

/// The cluster key was rotated after the snapshot, so these values need one of the older keys.
#[test]
fn the_secrets_and_passwords_of_a_snapshot_open() {
    for_each_member(|state| {
        let key = ClusterKey::open(&state.join(CLUSTER_KEY)).expect("a released key file can be read");
        let (_, released, model) = snapshot(state);
        let sealed = model.sealed_secrets();
        let opened = sealed.iter().map(|(purpose, sealed)| key.unseal(purpose, sealed).expect("it opens"));
        let values: Vec<String> = opened.map(|value| String::from_utf8(value).expect("it is text")).collect();
        let mut expected = vec!["registry password", "the key", "password 0", "password 1"];
        expected.extend(is_of_level_11(&released).then_some("shop password"));
        assert_eq!(values, expected);
    });
}

/// The dashboard plots only the last day, so a running controller cannot show that old samples are read.
#[test]
fn the_history_is_read_to_its_last_byte() {
    for_each_member(|state| {
        let path = state.join(HISTORY);
        let history = History::open(&path);
        let records = history.page(&History::start_position());
        let bytes: usize = records.iter().map(|record| record.encode_length_delimited_to_vec().len()).sum();
        assert_eq!(bytes, fs::read(&path).expect("readable").len());

        let events = records.iter().filter(|record| record.series <= Series::OtherEvents as u32).count();
        assert!(events > 100);
        assert_eq!(history.events(0).len(), events, "an event cannot be decoded");
        for series in [Series::FineSamples, Series::CoarseSamples] {
            let samples = history.samples(series, 0, |record| find_sample(record, CLUSTER));
            let is_plausible = |sample: &AppSample| sample.wanted > sample.ready && sample.ready >= 5.0;
            let has_successes = |sample: &AppSample| sample.responses[1] > 0.0 && sample.p99_ms > 0.0;
            assert!(samples.iter().any(|(_, sample)| is_plausible(sample) && has_successes(sample)), "{samples:?}");
        }
    });
}
