//! Removes what no named or pinned image needs. Every step is one `unlink` or `rename`, so the process may be killed at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::FlockOperation;

use super::digest::Digest;
use super::error::{Error, Result, io_error, os_error};
use super::files::remove_if_exists;
use super::pins::{CONTROLLER, NODE};
use super::staging::{self, StagingFolder};
use super::store::Store;

/// The kubelet's default threshold.
const PRESSURE_PERCENT: u64 = 85;

/// How long unused things stay. `None`: this process does not remove them. Under disk pressure, trees and downloads go at any age.
#[derive(Debug, Clone, Copy)]
pub struct GcPolicy {
    pub trees: Option<Duration>,
    pub downloads: Duration,
    /// Also holds under disk pressure, because an upload sends its blobs before the image's name.
    pub blobs: Option<Duration>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GcReport {
    pub blobs: u64,
    /// Disk space that became free. Files that another tree shares do not count.
    pub bytes: u64,
    pub trees: u64,
    /// Temporary folders of dead processes.
    pub leftovers: u64,
}

impl Store {
    pub fn collect_garbage(&self, policy: GcPolicy) -> Result<GcReport> {
        let mut report = self.collect_blobs(policy)?;
        let Some(max_age) = policy.trees else { return Ok(report) };
        let used = self.used_trees()?;
        for (age, digest, _) in oldest_first(&self.folder().join("trees"))? {
            if !used.contains(&digest) && (age >= max_age || self.has_disk_pressure()?) {
                self.remove_tree(&digest, &mut report)?;
            }
        }
        Ok(report)
    }

    /// Returns whether the store's file system is short of space or of inodes.
    pub fn has_disk_pressure(&self) -> Result<bool> {
        let disk = rustix::fs::statvfs(self.folder()).map_err(os_error("measure the disk of", self.folder()))?;
        let is_short = |all: u64, free: u64, available: u64| {
            let used = u128::from(all.saturating_sub(free));
            used * 100 > (used + u128::from(available)) * u128::from(PRESSURE_PERCENT)
        };
        Ok(is_short(disk.f_blocks, disk.f_bfree, disk.f_bavail) || is_short(disk.f_files, disk.f_ffree, disk.f_favail))
    }

    fn used_trees(&self) -> Result<BTreeSet<Digest>> {
        Ok(self.pinned_by(NODE)?.into_iter().chain(self.names()?.into_values()).collect())
    }

    /// Renames the tree first, so that no process finds half of it, and deletes it without holding the lock.
    fn remove_tree(&self, digest: &Digest, report: &mut GcReport) -> Result<()> {
        let lock = self.lock(FlockOperation::LockExclusive)?;
        if self.used_trees()?.contains(digest)
            || !self.is_unpacked(digest)?
            || is_being_reused(&self.tree_path(digest))?
        {
            return Ok(());
        }
        let removed = StagingFolder::take(&self.tree_path(digest), &self.folder().join("tmp"))?;
        let lock_file = self.folder().join("locks").join(digest.hex());
        remove_if_exists(&lock_file).map_err(io_error("remove", &lock_file))?;
        drop(lock);
        report.trees += 1;
        report.bytes += freed_bytes(removed.path(), &mut BTreeMap::new());
        Ok(())
    }

    fn collect_blobs(&self, policy: GcPolicy) -> Result<GcReport> {
        let _lock = self.lock(FlockOperation::LockExclusive)?;
        let mut report = GcReport { leftovers: staging::sweep(&self.folder().join("tmp"))?, ..GcReport::default() };
        let arriving = self.blobs_of(&self.pinned_by(NODE)? - &self.unpacked_images()?)?;
        for (age, digest, path) in oldest_first(&self.folder().join("downloads"))? {
            if !arriving.contains(&digest) && (age >= policy.downloads || self.has_disk_pressure()?) {
                remove_blob(&path, &mut report).map_err(io_error("remove", &path))?;
            }
        }
        let Some(grace) = policy.blobs else { return Ok(report) };
        let kept = self.blobs_of(self.pinned_by(CONTROLLER)?.into_iter().chain(self.names()?.into_values()))?;
        for (age, digest, path) in oldest_first(&self.folder().join("blobs/sha256"))? {
            if age >= grace && !arriving.contains(&digest) && !kept.contains(&digest) {
                remove_blob(&path, &mut report).map_err(io_error("remove", &path))?;
            }
        }
        Ok(report)
    }

    /// Fails on a damaged manifest, because any blob could belong to it.
    fn blobs_of(&self, images: impl IntoIterator<Item = Digest>) -> Result<BTreeSet<Digest>> {
        let (with_downloads, mut blobs) = (self.clone().for_node(), BTreeSet::new());
        for image in images {
            blobs.insert(image);
            match with_downloads.referenced_blobs(&image) {
                Err(Error::MissingBlob { .. }) => {}
                referenced => blobs.extend(referenced?),
            }
        }
        Ok(blobs)
    }
}

/// Returns whether a running unpack links files of this tree.
fn is_being_reused(tree: &Path) -> Result<bool> {
    match File::open(tree).map_err(io_error("open the folder", tree))?.try_lock() {
        Ok(()) => Ok(false),
        Err(fs::TryLockError::WouldBlock) => Ok(true),
        Err(fs::TryLockError::Error(error)) => Err(io_error("lock", tree)(error)),
    }
}

/// Skips a file that a running download or unpack has locked or removed.
fn remove_blob(path: &Path, report: &mut GcReport) -> io::Result<()> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file?,
    };
    match file.try_lock() {
        Err(fs::TryLockError::WouldBlock) => return Ok(()),
        locked => locked?,
    }
    report.blobs += 1;
    report.bytes += freed_bytes(path, &mut BTreeMap::new());
    remove_if_exists(path)
}

/// Returns the entries that are named after a digest, with the time since their last use.
fn oldest_first(folder: &Path) -> Result<Vec<(Duration, Digest, PathBuf)>> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(folder).map_err(io_error("list", folder))? {
        let path = entry.map_err(io_error("list", folder))?.path();
        let Some(digest) = path.file_stem().and_then(|name| Digest::from_hex(name.to_str()?).ok()) else { continue };
        let used = match path.metadata().and_then(|metadata| metadata.modified()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            used => used.map_err(io_error("look at", &path))?,
        };
        // A time in the future (the clock was set back) counts as now.
        entries.push((used.elapsed().unwrap_or_default(), digest, path));
    }
    entries.sort_unstable_by(|a, b| b.cmp(a));
    Ok(entries)
}

/// Serves only the report, so unreadable entries count as empty. `ImageLimits::path_depth` bounds the recursion.
/// `links` counts the names seen of each inode, because only its last name frees a file.
fn freed_bytes(path: &Path, links: &mut BTreeMap<u64, u64>) -> u64 {
    let Ok(metadata) = path.symlink_metadata() else { return 0 };
    let own = metadata.blocks() * 512;
    if metadata.is_dir() {
        let entries = fs::read_dir(path).into_iter().flatten().flatten();
        return own + entries.map(|entry| freed_bytes(&entry.path(), links)).sum::<u64>();
    }
    let seen = links.entry(metadata.ino()).or_default();
    *seen += 1;
    if *seen == metadata.nlink() { own } else { 0 }
}
