//! Measures a volume. An unused one is not mounted for that.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::StatVfsMountFlags;

use super::superblock::Superblock;
use super::{OpenVolume, space};
use crate::kernel::loop_device::LoopDevice;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileSystemUsage {
    pub used_bytes: u64,
    pub available_bytes: u64,
    pub used_inodes: u64,
    pub available_inodes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeHealth {
    /// The file's length. After an interrupted growth, the smaller size of the file system.
    pub size_bytes: u64,
    pub usage: FileSystemUsage,
    pub has_errors: bool,
    pub is_read_only: bool,
    /// It was not unmounted cleanly.
    pub needs_recovery: bool,
    /// A part of its space is not allocated on the disk.
    pub has_holes: bool,
}

/// Does not wait for a frozen volume to be thawed.
pub fn inspect(path: &Path) -> io::Result<VolumeHealth> {
    let device = LoopDevice::attached_to(path)?;
    let superblock = match &device {
        Some(device) => Superblock::read(device.content())?,
        None => Superblock::read(&File::open(path)?)?,
    };
    let length = path.metadata()?.len();
    let mut health = VolumeHealth {
        size_bytes: if superblock.fills(length) { length } else { superblock.bytes() },
        usage: superblock.usage(),
        has_errors: superblock.has_errors(),
        is_read_only: false,
        needs_recovery: device.is_none() && superblock.needs_recovery(),
        has_holes: space::has_holes(path)?,
    };
    match device.map(|device| OpenVolume::on(device, path)) {
        Some(Ok(volume)) => add_live_numbers(&volume, &mut health)?,
        // The kernel refuses a second, writable mount after errors have turned the first one read-only.
        Some(Err(error)) if health.has_errors || error.kind() == io::ErrorKind::ResourceBusy => {
            health.is_read_only = true
        }
        Some(Err(error)) => return Err(error),
        None => {}
    }
    Ok(health)
}

fn add_live_numbers(volume: &OpenVolume, health: &mut VolumeHealth) -> io::Result<()> {
    let live = rustix::fs::fstatvfs(&volume.root)?;
    health.is_read_only = live.f_flag.contains(StatVfsMountFlags::RDONLY);
    health.usage = FileSystemUsage {
        used_bytes: live.f_blocks.saturating_sub(live.f_bfree) * live.f_frsize,
        available_bytes: live.f_bavail * live.f_frsize,
        used_inodes: live.f_files.saturating_sub(live.f_ffree),
        available_inodes: live.f_ffree,
    };
    Ok(())
}
