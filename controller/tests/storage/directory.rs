//! Directories that are locked or not writable.

use super::disk::open;
use bellows_controller::storage::StorageError;
use std::fs;
use std::path::Path;

fn refused(path: &Path) -> StorageError {
    open(path).err().expect("must be refused")
}

#[test]
fn two_cannot_share_it() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let first = open(dir.path()).expect("a new dir");
    assert!(matches!(refused(dir.path()), StorageError::Locked { .. }));
    drop(first);
    open(dir.path()).expect("the lock went with its owner");
}

#[test]
fn a_file_is_not_a_folder() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("file");
    fs::write(&path, "").expect("room");
    assert!(matches!(refused(&path), StorageError::NotWritable { .. }));
}

#[test]
fn a_folder_that_cannot_be_written_is_named() {
    // Even root cannot create files in this directory.
    let error = refused(Path::new("/sys/kernel"));
    assert!(matches!(error, StorageError::NotWritable { .. }), "{error}");
    assert!(error.to_string().starts_with("cannot write to /sys/kernel"), "{error}");
}
