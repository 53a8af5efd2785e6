//! Adds backups to a folder, and deletes old ones. A folder has the name of a backup only while all its files are on disk.

use std::fs::{self, File, TryLockError};
use std::io;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use bellows_image::files::{create_private_dir, replace_file, sync_dir};
use jiff::SignedDuration;
use jiff::civil::DateTime;

use super::manifest::{BackupManifest, CLUSTER_FILE, MANIFEST_FILE, NAME_FORMAT, StoredBackup, backups_in};
use crate::backup_file::has_other_passphrase;
use crate::failure::Failure;
use crate::output;

const LOCK_FILE: &str = ".lock";
/// Holds the backup that is being written or deleted.
const PARTIAL_FOLDER: &str = ".partial";

/// A locked folder of backups.
pub(super) struct BackupDestination {
    folder: PathBuf,
    /// The name of the new backup.
    name: String,
    /// The readable backups from before this run, newest first.
    pub(super) earlier: Vec<StoredBackup>,
    _lock: File,
}

impl BackupDestination {
    /// Locks the folder, and starts an empty backup in it.
    pub(super) fn open(folder: &Path, authority_sha256: &str, now: DateTime) -> Result<Self, Failure> {
        create_private_dir(folder).map_err(not_writable(folder))?;
        let lock = lock(folder)?;
        let found = backups_in(folder)?;
        let readable = found.values().rev().filter_map(|path| {
            let warn =
                |failure: &Failure| output::message!("warning: {}; that backup is left alone", failure.message());
            StoredBackup::open(path).inspect_err(warn).ok()
        });
        let earlier: Vec<_> = readable.collect();

        // A new, empty cluster must not push out the backups of the one that was lost.
        if let Some(other) = earlier.iter().find(|backup| backup.manifest.authority_sha256 != authority_sha256) {
            return Err(Failure::failed(format!("{} is a backup of another cluster", other.path.display()))
                .hint("give each cluster its own folder"));
        }

        // Names must ascend, also if the clock was set back.
        let after_newest = found.keys().next_back().map(|newest| newest.saturating_add(SignedDuration::from_secs(1)));
        let name = after_newest.map_or(now, |after| after.max(now)).strftime(NAME_FORMAT).to_string();
        let destination = Self { folder: folder.to_owned(), name, earlier, _lock: lock };
        let partial = destination.partial();
        remove_folder(&partial).and_then(|()| create_private_dir(&partial)).map_err(not_writable(&partial))?;
        Ok(destination)
    }

    pub(super) fn partial(&self) -> PathBuf {
        self.folder.join(PARTIAL_FOLDER)
    }

    /// Gives the new backup its name, and returns its path. Its files must be synced already.
    pub(super) fn publish(&self, manifest: &BackupManifest) -> Result<PathBuf, Failure> {
        let (partial, path) = (self.partial(), self.folder.join(&self.name));
        let publish = || {
            replace_file(&partial.join(MANIFEST_FILE), &serde_json::to_vec_pretty(manifest)?, 0o600)?;
            sync_folders(&partial)?;
            fs::rename(&partial, &path)?;
            sync_dir(&self.folder)
        };
        publish().map_err(not_writable(&path))?;
        Ok(path)
    }

    /// Deletes the backups that are older than the newest `keep` complete ones, of which the new backup is one.
    ///
    /// Those with another passphrase stay, because the new one may be mistyped.
    pub(super) fn prune(&self, keep: NonZeroUsize, passphrase: &str) -> Result<Vec<PathBuf>, Failure> {
        let mut complete = 1;
        let mut deleted = Vec::new();
        for StoredBackup { path, manifest } in &self.earlier {
            if complete < keep.get() {
                complete += usize::from(manifest.failed.is_empty());
                continue;
            }
            if has_other_passphrase(&path.join(CLUSTER_FILE), passphrase) {
                output::message!(
                    "warning: {} has another passphrase, so it is kept; delete it if you have changed the passphrase",
                    path.display()
                );
                continue;
            }
            let renamed = fs::rename(path, self.partial()).and_then(|()| sync_dir(&self.folder));
            renamed.and_then(|()| remove_folder(&self.partial())).map_err(|error| {
                Failure::failed(format!("cannot delete the old backup {}: {error}", path.display()))
                    .hint("the new backup is complete; check the folder's permissions")
            })?;
            deleted.push(path.clone());
        }
        Ok(deleted)
    }
}

impl Drop for BackupDestination {
    fn drop(&mut self) {
        if let Err(error) = remove_folder(&self.partial()) {
            output::message!(
                "warning: cannot delete {}: {error}; the next backup tries again",
                self.partial().display()
            );
        }
    }
}

fn lock(folder: &Path) -> Result<File, Failure> {
    let path = folder.join(LOCK_FILE);
    let file = File::options().create(true).append(true).open(&path).map_err(not_writable(&path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(Failure::failed(format!("another backup is being written to {}", folder.display()))
                .hint("wait until it has finished"))
        }
        Err(TryLockError::Error(error)) => Err(not_writable(&path)(error)),
    }
}

pub(super) fn create_parent(file: &Path) -> io::Result<()> {
    file.parent().map_or(Ok(()), create_private_dir)
}

fn sync_folders(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_folders(&entry.path())?;
        }
    }
    sync_dir(folder)
}

fn remove_folder(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

pub(super) fn not_writable(path: &Path) -> impl Fn(io::Error) -> Failure + Copy {
    move |error| {
        let hint = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                "the earlier backups are unchanged. Free space there: the disk must hold one backup more than --keep"
            }
            _ => "the earlier backups are unchanged. Check the folder's permissions and its disk",
        };
        Failure::failed(format!("cannot write {}: {error}", path.display())).hint(hint)
    }
}
