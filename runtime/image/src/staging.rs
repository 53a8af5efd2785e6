//! Temporary folders of the store. Each is locked by its owner, so that folders of dead processes can be recognized.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{FlockOperation, flock};

use super::error::{Result, io_error, os_error};

static COUNTER: AtomicU64 = AtomicU64::new(0);

/// A temporary folder, removed on drop.
pub(super) struct StagingFolder {
    path: PathBuf,
    _owner: File,
}

impl StagingFolder {
    /// The caller must hold the store's lock at least shared. Otherwise [`sweep`] could find the folder before it is locked.
    pub(super) fn create(parent: &Path) -> Result<Self> {
        loop {
            let number = COUNTER.fetch_add(1, Ordering::Relaxed);
            let path = parent.join(format!("{}-{number}", std::process::id()));
            match fs::create_dir(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue, // An earlier process had the same id.
                result => result.map_err(io_error("create the folder", &path))?,
            }
            return Self::locked(path);
        }
    }

    /// Moves an existing folder into `parent`. Unlike creating one, this works on a full disk. The caller must hold the store's lock.
    pub(super) fn take(folder: &Path, parent: &Path) -> Result<Self> {
        let inode = folder.metadata().map_err(io_error("look at", folder))?.ino();
        let path = parent.join(format!("removed-{inode}"));
        fs::rename(folder, &path).map_err(io_error("remove", folder))?;
        Self::locked(path)
    }

    fn locked(path: PathBuf) -> Result<Self> {
        let owner = File::open(&path).map_err(io_error("open the folder", &path))?;
        lock(&owner, FlockOperation::LockExclusive).map_err(os_error("lock the folder", &path))?;
        Ok(Self { path, _owner: owner })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for StagingFolder {
    fn drop(&mut self) {
        if let Err(error) = remove_tree(&self.path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.path.display(), %error, "a temporary folder stays until the next garbage collection");
        }
    }
}

/// Removes the folders of dead processes. The caller must hold the store's lock exclusively.
pub(super) fn sweep(parent: &Path) -> Result<u64> {
    let mut removed = 0;
    for entry in fs::read_dir(parent).map_err(io_error("list", parent))? {
        let path = entry.map_err(io_error("list", parent))?.path();
        let Ok(owner) = File::open(&path) else {
            continue;
        }; // Its owner just removed it.
        match flock(&owner, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) if !path.exists() => continue,
            Ok(()) => remove_tree(&path).map_err(io_error("remove", &path))?,
            Err(rustix::io::Errno::WOULDBLOCK) => continue,
            Err(errno) => return Err(os_error("lock the folder", &path)(errno)),
        }
        removed += 1;
    }
    Ok(removed)
}

/// Removes a folder with its contents. Images can contain read-only directories, which only root can empty without changing their mode first.
fn remove_tree(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            open_up(path)?;
            fs::remove_dir_all(path)
        }
        result => result,
    }
}

/// The recursion is bounded by `ImageLimits::path_depth`.
fn open_up(folder: &Path) -> io::Result<()> {
    fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            open_up(&entry.path())?;
        }
    }
    Ok(())
}

/// Repeats `flock` when a signal interrupts it.
pub(super) fn lock(file: &File, how: FlockOperation) -> rustix::io::Result<()> {
    rustix::io::retry_on_intr(|| flock(file, how))
}
