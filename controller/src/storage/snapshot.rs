//! The latest snapshot of the model, in one file that is replaced atomically.

use super::error::StorageError;
use bellows_image::files::replace_file;
use bellows_member::Snapshot;
use protobuf::Message as _;
use sha2::{Digest, Sha256};
use std::io;
use std::path::{Path, PathBuf};

const MAGIC: &[u8; 8] = b"bllwsnp1";

/// Magic (8 bytes) and SHA-256 of the rest (32 bytes). Raft's snapshot record follows.
const HEADER_BYTES: usize = 40;

pub(super) struct SnapshotFile {
    path: PathBuf,
}

impl SnapshotFile {
    pub(super) fn new(folder: &Path) -> Self {
        Self { path: folder.join("snapshot") }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn read(&self) -> Result<Option<Snapshot>, StorageError> {
        let bytes = match std::fs::read(&self.path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(StorageError::Read { path: self.path.clone(), source }),
        };
        let damaged = |problem| StorageError::SnapshotDamaged { path: self.path.clone(), problem };
        if bytes.len() < HEADER_BYTES || bytes[..8] != *MAGIC {
            return Err(damaged("it has no valid header"));
        }
        if bytes[8..HEADER_BYTES] != Sha256::digest(&bytes[HEADER_BYTES..])[..] {
            return Err(damaged("its checksum is wrong"));
        }
        let snapshot = Snapshot::parse_from_bytes(&bytes[HEADER_BYTES..]);
        snapshot.map(Some).map_err(|_malformed| damaged("it cannot be decoded"))
    }

    pub(super) fn write(&self, snapshot: &Snapshot) -> Result<(), StorageError> {
        let failed = |source| StorageError::Write { path: self.path.clone(), source };
        let record = snapshot.write_to_bytes().map_err(|error| failed(error.into()))?;
        let bytes = [&MAGIC[..], &Sha256::digest(&record), &record].concat();
        replace_file(&self.path, &bytes, 0o600).map_err(failed)
    }
}
