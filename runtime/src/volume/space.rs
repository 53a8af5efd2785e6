//! Keeps a volume's space allocated on the disk, so that writes into the volume cannot fail before it is full.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{FallocateFlags, IFlags, fallocate, fstatfs, ioctl_getflags, ioctl_setflags};
use rustix::io::Errno;

const BTRFS_SUPER_MAGIC: u32 = 0x9123_683e;

/// Extends a file to at least `bytes`, and allocates the new part. After a failure it has its old length.
pub fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    let length = file.metadata()?.len();
    if bytes <= length {
        return Ok(());
    }
    if length == 0 {
        overwrite_in_place(file)?;
    }
    match fallocate(file, FallocateFlags::empty(), length, bytes - length) {
        Ok(()) => Ok(()),
        Err(Errno::OPNOTSUPP) => file.set_len(bytes),
        Err(errno) => file.set_len(length).and(Err(errno.into())),
    }
}

/// Btrfs uses allocated space only for the first write of a block, and needs new space for each later one. The flag that changes this
/// works only on an empty file.
pub(super) fn overwrite_in_place(file: &File) -> io::Result<()> {
    if fstatfs(file)?.f_type as u32 != BTRFS_SUPER_MAGIC {
        return Ok(());
    }
    // Btrfs refuses the flag together with compression, which a file inherits from its folder.
    Ok(ioctl_setflags(file, (ioctl_getflags(file)? - IFlags::COMPRESSED) | IFlags::NOCOW)?)
}

/// Allocates the holes of a file. Its content stays as it is, also while it is mounted.
pub fn reserve(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    match fallocate(&file, FallocateFlags::KEEP_SIZE, 0, file.metadata()?.len()) {
        Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
        // XFS wants room for the whole range, even if it is allocated.
        Err(Errno::NOSPC) if !has_holes(path)? => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// As [`reserve`], for a part of a file. On a full disk it leaves the holes.
pub(super) fn reserve_if_possible(file: &File, part: Range<u64>) -> io::Result<()> {
    match fallocate(file, FallocateFlags::KEEP_SIZE, part.start, part.end - part.start) {
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSPC) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Misses holes that are smaller than the disk's own records about the file.
pub(super) fn has_holes(path: &Path) -> io::Result<bool> {
    path.metadata().map(|file| file.blocks() * 512 < file.len())
}
