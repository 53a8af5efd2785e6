//! Finds out what an existing file is a backup of.

use std::io::{self, Read};
use std::path::Path;

use bellows_client::sealing::{BACKUP, derive_key, unseal};
use bellows_types::backup::{BackupLabel, BackupSubject};
use bellows_types::{Timestamp, VolumeId};
use serde::Deserialize;

use super::reader::{BackupContent, BackupInput, UnsealError, read_up_to, split_label};

/// Holds the first entry of a cluster's archive, or the first frame of a volume.
const BEGINNING_BYTES: usize = 2 << 20;
const EXT4_MAGIC: [u8; 2] = [0x53, 0xEF];
const EXT4_MAGIC_END: usize = 1_082;

pub(super) enum IdentifiedFile {
    Named(BackupLabel),
    /// Version 0.4 or an older one has written it.
    UnnamedCluster,
    /// The same, or a client of the API has saved it.
    UnnamedVolume,
    NoBackup,
}

/// The part of `backup.json` that says what the archive is. The controller writes it.
#[derive(Deserialize)]
struct ArchiveNames {
    created_unix_ms: u64,
    cluster: Option<String>,
    cluster_id: Option<String>,
    salt: [u8; 16],
}

/// Returns whether the file is a cluster's backup that this passphrase does not open. A plain one also needs its own.
pub fn has_other_passphrase(path: &Path, passphrase: &str) -> bool {
    let Ok(input) = BackupInput::open(path) else { return false };
    let is_sealed = input.is_sealed();
    match input.unseal(Some(passphrase)) {
        Ok(content) => !is_sealed && opens_state(content, passphrase) == Some(false),
        Err(error) => matches!(error, UnsealError::Passphrase),
    }
}

/// Returns `None` if it is no archive of a cluster.
fn opens_state(content: BackupContent, passphrase: &str) -> Option<bool> {
    let mut archive = tar::Archive::new(content);
    let mut entries = archive.entries().ok()?;
    let ArchiveNames { salt, .. } = serde_json::from_reader(entries.next()?.ok()?).ok()?;
    let mut state = Vec::new();
    entries.next()?.ok()?.read_to_end(&mut state).ok()?;
    Some(unseal(&derive_key(passphrase, &salt), BACKUP, &state).is_some())
}

pub(super) fn identify(content: BackupContent) -> io::Result<IdentifiedFile> {
    let (label, mut content) = split_label(content)?;
    if let Some(label) = label {
        return Ok(IdentifiedFile::Named(label));
    }
    let mut beginning = Vec::new();
    read_up_to(&mut content, &mut beginning, BEGINNING_BYTES)?;
    Ok(match archive_names(&beginning) {
        Some(ArchiveNames { created_unix_ms, cluster: Some(cluster), cluster_id: Some(cluster_id), .. }) => {
            let subject = BackupSubject { cluster, cluster_id, volume: None };
            IdentifiedFile::Named(BackupLabel { subject, volume_id: VolumeId(0), time: Timestamp(created_unix_ms) })
        }
        Some(_) => IdentifiedFile::UnnamedCluster,
        None if is_compressed_ext4(&beginning) => IdentifiedFile::UnnamedVolume,
        None => IdentifiedFile::NoBackup,
    })
}

fn archive_names(beginning: &[u8]) -> Option<ArchiveNames> {
    let mut archive = tar::Archive::new(beginning);
    let first = archive.entries().ok()?.next()?.ok().filter(|entry| *entry.path_bytes() == *b"backup.json")?;
    serde_json::from_reader(first).ok()
}

fn is_compressed_ext4(beginning: &[u8]) -> bool {
    let mut image = [0; EXT4_MAGIC_END];
    let decoded = zstd::Decoder::new(beginning).and_then(|mut decoder| decoder.read_exact(&mut image));
    decoded.is_ok() && image.ends_with(&EXT4_MAGIC)
}
