//! Finds out what an existing file is a backup of.

use std::io::{self, Read};

use bellows_types::backup::{BackupLabel, BackupSubject};
use bellows_types::{Timestamp, VolumeId};
use serde::Deserialize;

use super::reader::{BackupContent, read_up_to, split_label};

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
}

pub(super) fn identify(content: BackupContent) -> io::Result<IdentifiedFile> {
    let (label, mut content) = split_label(content)?;
    if let Some(label) = label {
        return Ok(IdentifiedFile::Named(label));
    }
    let mut beginning = Vec::new();
    read_up_to(&mut content, &mut beginning, BEGINNING_BYTES)?;
    Ok(match archive_names(&beginning) {
        Some(ArchiveNames { created_unix_ms, cluster: Some(cluster), cluster_id: Some(cluster_id) }) => {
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
