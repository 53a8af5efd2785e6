//! The state folder that a released controller wrote: everything in it must still be read, and mean the same.

use std::collections::BTreeSet;
use std::path::Path;

use bellows_member::{LogStorage as _, Recovered};
use bellows_proto::log as stored;
use prost::Message as _;

use super::{command_from_log, command_to_log, model_from_log, model_to_log};
use crate::storage::DiskLog;

/// Written by `deploy/bellows/tests/released/make.sh`.
const CONTROLLER: &[u8] = include_bytes!("../../../deploy/bellows/tests/released/data/controller.tar.zst");

fn recovered() -> Recovered {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let archive = zstd::decode_all(CONTROLLER).expect("the data is compressed with zstd");
    tar::Archive::new(archive.as_slice()).unpack(folder.path()).expect("the data is a tar archive");
    recover(&folder.path().join("raft"))
}

fn recover(folder: &Path) -> Recovered {
    let mut log = DiskLog::open(folder).expect("a released log can be opened");
    log.recover().expect("a released log can be read")
}

/// The variant's name: a command's kind.
fn kind(command: &stored::Command) -> String {
    let change = format!("{:?}", command.change.as_ref().expect("a command has a change"));
    change.split('(').next().unwrap_or_default().to_owned()
}

#[test]
fn the_snapshot_is_read_and_written_back_unchanged() {
    let snapshot = recovered().snapshot.expect("the data has a snapshot");
    let released = stored::Snapshot::decode(snapshot.get_data()).expect("a snapshot");
    let lengths = [released.apps.len(), released.nodes.len(), released.images.len(), released.keys.len()];
    assert!(lengths.iter().all(|length| *length > 1), "{lengths:?}");
    let model = model_from_log(released.clone()).expect("today's code understands it");
    let mut written = model_to_log(&model);
    // The only addition: each app gets a virtual address.
    let addresses: std::collections::BTreeSet<_> =
        written.apps.iter_mut().filter_map(|app| app.address.take()).collect();
    assert_eq!(addresses.len(), released.apps.len());
    assert_eq!(written, released);
    assert_eq!(written.encode_to_vec(), snapshot.get_data(), "a field of the stored form is gone");
}

#[test]
fn every_log_entry_is_read_and_written_back_unchanged() {
    let mut kinds = BTreeSet::new();
    for entry in recovered().entries.iter().filter(|entry| !entry.data.is_empty()) {
        let released = stored::Command::decode(&*entry.data).expect("a command");
        kinds.insert(kind(&released));
        let command = command_from_log(released.clone()).expect("today's code understands it");
        assert_eq!(command_to_log(&command).encode_to_vec(), &*entry.data, "entry {}: {released:?}", entry.index);
    }
    println!("{kinds:?}");
}
