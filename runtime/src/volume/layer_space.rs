//! Keeps a stored layer from accepting more data than the disk under its sparse file can take.
//!
//! ext4 accepts a write if it has free blocks itself, and would lose it later on a full disk. Its setting
//! `reserved_clusters` withholds blocks from all new writes, but not from those that it has accepted.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::populate::path_of;
use super::stored_layer::mount_device;
use super::superblock::{BLOCK, Superblock};
use crate::kernel::loop_device::LoopDevice;

/// A stored layer that is mounted. Measuring and limiting it takes no further mount.
pub struct MountedLayer {
    device: LoopDevice,
    superblock: Superblock,
    settings: PathBuf,
    allocated_bytes: u64,
}

impl MountedLayer {
    /// Returns `None` for a layer that is not mounted anywhere.
    pub fn open(file: &Path) -> io::Result<Option<Self>> {
        let Some(device) = LoopDevice::attached_to(file)? else { return Ok(None) };
        let (superblock, settings) = (Superblock::read(device.content())?, device.ext4_settings());
        let allocated_bytes = file.metadata()?.blocks() * 512;
        Ok(settings.exists().then_some(Self { device, superblock, settings, allocated_bytes }))
    }

    /// After a failed write of its own records, ext4 refuses all changes until it is mounted again.
    pub fn has_errors(&self) -> bool {
        self.superblock.has_errors()
    }

    /// Returns how much it has accepted and not yet written into its file.
    pub fn pending_bytes(&self) -> io::Result<u64> {
        let blocks = fs::read_to_string(self.settings.join("delayed_allocation_blocks"))?;
        Ok(blocks.trim().parse::<u64>().map_err(io::Error::other)? * BLOCK)
    }

    /// Lets its file grow by `room` at most, including what is pending. Returns whether that is less than its size allows.
    pub fn limit_growth(&self, room: u64) -> io::Result<bool> {
        let journal: u64 = self.superblock.journal().map(|part| part.end - part.start).sum();
        let allowed = if room == 0 { 0 } else { self.allocated_bytes.saturating_sub(journal) + room };
        let (withheld, usual) =
            (self.superblock.data_blocks().saturating_sub(allowed / BLOCK), self.superblock.kept_by_kernel());
        // The kernel refuses the number of all blocks.
        let reserved = withheld.max(usual).min(self.superblock.blocks() - 1);
        fs::write(self.settings.join("reserved_clusters"), reserved.to_string())?;
        Ok(withheld > usual)
    }

    /// Writes what is pending. Fails also for an earlier write that was lost.
    pub fn sync(&self) -> io::Result<()> {
        let mount = mount_device(&self.device)?;
        Ok(rustix::fs::syncfs(File::open(path_of(&mount))?)?)
    }
}
