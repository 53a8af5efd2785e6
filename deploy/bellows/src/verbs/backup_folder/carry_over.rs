//! Gives a new backup the last saved data of volumes that cannot be saved now.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use bellows_types::Timestamp;
use bellows_types::backup::BackupLabel;

use super::destination::{BackupDestination, create_parent, not_writable};
use super::manifest::{SavedVolume, StoredBackup, volume_file};
use crate::backup_file::{BackupInput, BackupSealing, BackupWriter, UnsealError, WrittenFile, split_label};
use crate::failure::Failure;
use crate::output;

/// Takes all volumes of a group from one backup, so that they are from one moment: the newest whose files of them can be read.
pub(super) fn carry_over(
    destination: &BackupDestination,
    group: &[BackupLabel],
    sealing: &BackupSealing,
) -> Result<Vec<(String, SavedVolume)>, Failure> {
    for backup in &destination.earlier {
        let saved = |label| saved_in(backup, label).map(|(key, saved)| (label, key, saved));
        let found: Vec<_> = group.iter().filter_map(saved).collect();
        let check = |(_, key, saved): &(_, &str, &SavedVolume)| {
            backup.check(key, saved).and_then(|()| backup.check_passphrase(key, &sealing.passphrase))
        };
        if let Err(failure) = found.iter().try_for_each(check) {
            output::message!("warning: {}", failure.message());
        } else if !found.is_empty() {
            let carry = |(label, key, saved): (&BackupLabel, &str, &SavedVolume)| {
                let to = volume_file(&destination.partial(), key);
                create_parent(&to).map_err(not_writable(&to))?;
                let from = volume_file(&backup.path, key);
                let mut saved = saved.clone();
                if backup.manifest.sealed == sealing.is_sealed {
                    link(&from, &to).map_err(not_writable(&to))?;
                } else {
                    let label = BackupLabel { time: Timestamp(saved.saved_unix_ms), ..label.clone() };
                    WrittenFile { size_bytes: saved.size_bytes, sha256: saved.sha256 } =
                        rewrite(&from, &to, &label, sealing)?;
                }
                Ok((key.to_owned(), saved))
            };
            return found.into_iter().map(carry).collect();
        }
    }
    Ok(Vec::new())
}

fn saved_in<'a>(backup: &'a StoredBackup, label: &'a BackupLabel) -> Option<(&'a str, &'a SavedVolume)> {
    let key = label.subject.volume.as_deref()?;
    Some((key, backup.manifest.volumes.get(key).filter(|saved| saved.is_of(label.volume_id.0))?))
}

fn link(from: &Path, to: &Path) -> io::Result<()> {
    // Some file systems have no hard links.
    fs::hard_link(from, to).or_else(|_| fs::copy(from, to).and_then(|_| File::open(to)?.sync_all()))
}

/// Adds or removes the seal. A file of version 0.4 also gets its label.
fn rewrite(from: &Path, to: &Path, label: &BackupLabel, sealing: &BackupSealing) -> Result<WrittenFile, Failure> {
    let read = || {
        let content = BackupInput::open(from).map_err(UnsealError::Damaged)?.unseal(Some(&sealing.passphrase))?;
        split_label(content).map_err(UnsealError::Damaged)
    };
    let (_, mut content) = read().map_err(|error| error.about(from))?;
    let mut write = || {
        let (file, temporary) = tempfile::NamedTempFile::new_in(to.parent().unwrap_or(to))?.into_parts();
        let mut writer = BackupWriter::new(file, sealing.seal())?;
        writer.write_all(&label.to_frame())?;
        io::copy(&mut content, &mut writer)?;
        let written = writer.finish()?;
        temporary.persist(to)?;
        Ok(written)
    };
    write().map_err(not_writable(to))
}
