//! Finds and checks the backups in a folder.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use bellows_types::app::bounds::is_name;
use digest_io::IoWrapper;
use jiff::civil::DateTime;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::backup_file::BackupInput;
use crate::failure::Failure;

pub(super) const FORMAT: u32 = 2;
pub(super) const MANIFEST_FILE: &str = "manifest.json";
pub(super) const CLUSTER_FILE: &str = "cluster.backup";
/// In UTC. It has no colons, which some file systems and copying tools refuse.
pub(super) const NAME_FORMAT: &str = "%Y-%m-%dT%H%M%SZ";

#[derive(Serialize, Deserialize)]
pub(super) struct BackupManifest {
    pub(super) format: u32,
    /// Identifies the cluster.
    pub(super) authority_sha256: String,
    /// The passphrase seals the other files. Format 1 has no such field, and plain files.
    #[serde(default)]
    pub(super) sealed: bool,
    /// By `TENANT/NAME`.
    pub(super) volumes: BTreeMap<String, SavedVolume>,
    /// Why each of these volumes could not be saved. If `volumes` has one of them, its data is from an earlier backup.
    pub(super) failed: BTreeMap<String, String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SavedVolume {
    /// Tells the volume from a later one with the same name.
    pub(super) id: u64,
    pub(super) saved_unix_ms: u64,
    /// Of the file.
    pub(super) size_bytes: u64,
    pub(super) sha256: String,
}

impl SavedVolume {
    /// A volume from a release without ids gets one with its next move or restore.
    pub(super) fn is_of(&self, id: u64) -> bool {
        self.id == id || self.id == 0
    }
}

pub(super) struct StoredBackup {
    pub(super) path: PathBuf,
    pub(super) manifest: BackupManifest,
}

impl StoredBackup {
    /// Opens the backup at `path`, or the newest one in that folder. It never takes an older one in place of a damaged one.
    pub(super) fn find(path: &Path) -> Result<Self, Failure> {
        if [MANIFEST_FILE, CLUSTER_FILE].iter().any(|file| path.join(file).exists()) {
            return Self::open(path);
        }
        let (_, newest) = backups_in(path)?.pop_last().ok_or_else(|| {
            Failure::not_found(format!("there is no backup in {}", path.display()))
                .hint("name the folder that was given to `bellows backup --all`")
        })?;
        Self::open(&newest)
    }

    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let file = path.join(MANIFEST_FILE);
        let document: serde_json::Value = fs::read(&file)
            .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
            .map_err(|error| damaged(&file, &error))?;
        if document["format"].as_u64().is_some_and(|format| format > FORMAT.into()) {
            return Err(Failure::failed(format!("a newer version of Bellows wrote {}", path.display()))
                .hint("use that version"));
        }
        let manifest: BackupManifest = serde_json::from_value(document).map_err(|error| damaged(&file, &error))?;

        // Keys become paths.
        let is_key = |key: &str| key.split_once('/').is_some_and(|(tenant, name)| is_name(tenant) && is_name(name));
        match manifest.volumes.keys().find(|key| !is_key(key)) {
            Some(key) => Err(damaged(&file, &format!("{key:?} is not the name of a volume"))),
            None => Ok(Self { path: path.to_owned(), manifest }),
        }
    }

    /// Reads the whole file of a volume, and compares its checksum.
    pub(super) fn check(&self, key: &str, saved: &SavedVolume) -> Result<(), Failure> {
        let path = volume_file(&self.path, key);
        let mut digest = IoWrapper(Sha256::new());
        File::open(&path)
            .and_then(|mut file| io::copy(&mut file, &mut digest))
            .map_err(|error| damaged(&path, &error))?;
        if hex::encode(digest.0.finalize()) == saved.sha256 {
            Ok(())
        } else {
            Err(damaged(&path, &"its checksum is wrong"))
        }
    }

    /// Checks that the passphrase opens the file of a volume.
    pub(super) fn check_passphrase(&self, key: &str, passphrase: &str) -> Result<(), Failure> {
        let path = volume_file(&self.path, key);
        let input = BackupInput::open(&path).map_err(|error| damaged(&path, &error))?;
        input.unseal(Some(passphrase)).map(drop).map_err(|error| error.about(&path))
    }
}

pub(super) fn volume_file(backup: &Path, key: &str) -> PathBuf {
    backup.join("volumes").join(format!("{key}.ext4.zst"))
}

/// Returns the folders that are named like backups, by the time in their names.
pub(super) fn backups_in(folder: &Path) -> Result<BTreeMap<DateTime, PathBuf>, Failure> {
    let entries = fs::read_dir(folder).and_then(|entries| entries.collect::<io::Result<Vec<_>>>());
    let entries = entries.map_err(|error| Failure::not_found(format!("cannot read {}: {error}", folder.display())))?;
    let backup = |entry: fs::DirEntry| {
        let time = DateTime::strptime(NAME_FORMAT, entry.file_name().to_str()?).ok()?;
        Some((time, entry.path())).filter(|(_, path)| path.is_dir())
    };
    Ok(entries.into_iter().filter_map(backup).collect())
}

fn damaged(file: &Path, cause: &dyn std::fmt::Display) -> Failure {
    Failure::failed(format!("cannot use {}: {cause}", file.display()))
        .hint("nothing was changed; fetch another copy of this backup, or name an older one")
}
