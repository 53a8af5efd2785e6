//! Keeps a writable layer from accepting more data than the disk under its sparse file can take.
//!
//! ext4 accepts a write if it has free blocks itself, and would lose it later on a full disk. Its setting
//! `reserved_clusters` withholds blocks from all new writes, but not from those that it has accepted.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::populate::path_of;
use super::stored_layer::mount_device;
use super::superblock::{BLOCK, Superblock};
use crate::kernel::loop_device::LoopDevice;

/// A writable layer on disk that is mounted.
pub struct MountedLayer {
    device: LoopDevice,
    superblock: Superblock,
    settings: PathBuf,
    /// Unknown for a temporary layer, whose file has no name.
    allocated_bytes: Option<u64>,
}

impl MountedLayer {
    /// Returns `None` for a stored layer that is not mounted anywhere.
    pub fn open(file: &Path) -> io::Result<Option<Self>> {
        let Some(device) = LoopDevice::attached_to(file)? else { return Ok(None) };
        Self::on(device, Some(file.metadata()?.blocks() * 512))
    }

    /// Returns the temporary layers of the runtime with this state folder, also those from an earlier release.
    pub fn all_temporary(state: &Path) -> io::Result<Vec<Self>> {
        LoopDevice::of_unnamed_files(state)?
            .into_iter()
            .filter_map(|device| Self::on(device, None).transpose())
            .collect()
    }

    fn on(device: LoopDevice, allocated_bytes: Option<u64>) -> io::Result<Option<Self>> {
        let settings = device.ext4_settings();
        if !settings.exists() {
            return Ok(None);
        }
        Ok(Some(Self { superblock: Superblock::read(device.content())?, device, settings, allocated_bytes }))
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

    /// Lets its file grow by `room` at most, including what is pending.
    pub fn limit_growth(&self, room: u64) -> io::Result<()> {
        let allowed = match room {
            0 => 0,
            _ if room >= self.superblock.bytes() => room,
            _ => self.written_bytes()? + room,
        };
        let withheld = self.superblock.data_blocks().saturating_sub(allowed / BLOCK);
        // The kernel refuses the number of all blocks.
        let reserved = withheld.max(self.superblock.kept_by_kernel()).min(self.superblock.blocks() - 1);
        fs::write(self.settings.join("reserved_clusters"), reserved.to_string())
    }

    /// For a temporary layer this takes a mount, which is slow.
    fn written_bytes(&self) -> io::Result<u64> {
        let journal: u64 = self.superblock.journal().map(|part| part.end - part.start).sum();
        if let Some(allocated) = self.allocated_bytes {
            return Ok(allocated.saturating_sub(journal));
        }
        let live = rustix::fs::fstatvfs(self.mount()?)?;
        Ok((live.f_blocks.saturating_sub(live.f_bfree) * live.f_frsize).saturating_sub(self.pending_bytes()?))
    }

    /// Writes what is pending. Fails also for an earlier write that was lost.
    pub fn sync(&self) -> io::Result<()> {
        let mount = self.mount()?;
        Ok(rustix::fs::syncfs(File::open(path_of(&mount))?)?)
    }

    pub(super) fn mount(&self) -> io::Result<OwnedFd> {
        mount_device(&self.device)
    }
}
