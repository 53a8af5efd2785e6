//! The writable layer of a container: a file system of limited size with the directories that an overlay needs.

use std::cell::RefCell;
use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::Mode;
use rustix::mount::MountAttrFlags;

use crate::kernel::mount::{self, FsOption};

/// Makes a new one in memory, detached. Its files belong to the host's root.
pub fn create(size_bytes: u64) -> io::Result<OwnedFd> {
    let size = size_bytes.to_string();
    // One inode for each page, and some for what every container has.
    let inodes = (size_bytes / 4096 + 64).to_string();
    let settings =
        [FsOption::Text("mode", "0755"), FsOption::Text("size", &size), FsOption::Text("nr_inodes", &inodes)];
    let layer = mount::create_detached(
        "tmpfs",
        &settings,
        MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOSUID,
    )?;
    with_directories(layer)
}

/// Turns a file system into a writable layer, unless it is one.
pub fn with_directories(layer: OwnedFd) -> io::Result<OwnedFd> {
    for dir in [c"upper", c"work", c"upper/etc"] {
        match rustix::fs::mkdirat(&layer, dir, Mode::from_raw_mode(0o755)) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(layer)
}

/// Holds one writable layer made in advance, of the last requested size, which is usually the next one too.
#[derive(Debug, Default)]
pub struct WritableLayerCache(RefCell<Option<(u64, OwnedFd)>>);

impl WritableLayerCache {
    /// Returns the one made in advance if its size fits, else a new one.
    pub fn take(&self, size_bytes: u64) -> io::Result<OwnedFd> {
        match self.0.take() {
            Some((size, layer)) if size == size_bytes => Ok(layer),
            other => {
                self.0.replace(other);
                create(size_bytes)
            }
        }
    }

    /// Call it while no launch waits. An error is ignored: the next launch meets and reports it.
    pub fn refill(&self, size_bytes: u64) {
        if self.0.borrow().as_ref().is_some_and(|(size, _)| *size == size_bytes) {
            return;
        }
        match create(size_bytes) {
            Ok(layer) => drop(self.0.replace(Some((size_bytes, layer)))),
            Err(error) => tracing::debug!(%error, "cannot prepare a writable layer"),
        }
    }
}
