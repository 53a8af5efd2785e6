//! A container's root file system before it is in use: a writable layer over image and device layer. Made by the launcher during a launch,
//! or before by the runtime for a slot whose next container most likely has the same image.
//!
//! Making and removing one is a quarter of a short container's cost. Most short containers write nothing, so an unchanged root file system
//! can serve another container of the same tenant. The kernel shows whether it is unchanged: every change in a directory sets the
//! directory's ctime, which cannot be set back. [`RootfsFingerprint`] stores the ctimes of the two directories in the writable layer. The three files of
//! `/etc` are checked and written anew.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Uid};

use super::devices;
use super::overlay::LayerMode;
use super::writable_layer;
use crate::spec::ContainerSpec;
use crate::steps::ETC_FILES;

/// Where a launch gets its root file system from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum RootfsOrigin {
    /// The launcher makes it during the launch.
    MadeByLauncher,
    /// Made before, for this container only.
    SingleUse,
    /// Made before, and may serve another container afterwards: this one gets a clone of the overlay's mount.
    Reusable,
    /// Used by an earlier container. The writable layer's own mount was unmounted with that container: it can still be written to, but not
    /// attached again.
    Reused,
    /// That of the container which this one restarts, with all its changes. Only the overlay's mount is passed.
    Kept,
}

impl RootfsOrigin {
    /// Returns whether the launch needs an empty file system on disk.
    pub fn needs_disk_layer(self, spec: &ContainerSpec) -> bool {
        spec.scratch_on_disk && self == Self::MadeByLauncher
    }
}

/// The mounts of a root file system, which are detached.
#[derive(Debug)]
pub struct Rootfs {
    /// The writable layer's own mount, for writing underneath the overlay.
    pub scratch: OwnedFd,
    pub overlay: OwnedFd,
}

impl Rootfs {
    /// Makes a root file system for a slot, with [`LayerMode::Detached`]. `first_id` is the host id of the container's root; `image` and
    /// `devices` have shifted owners.
    pub fn prepare(size_bytes: u64, first_id: u32, image: BorrowedFd<'_>, devices: BorrowedFd<'_>) -> io::Result<Self> {
        let scratch = writable_layer::create(size_bytes)?;
        set_owner(&scratch, first_id)?;
        for name in ETC_FILES {
            write_etc_file(&create_etc_file(&scratch, first_id, name)?, &[])?;
        }
        copy_attributes(&scratch, image, &[ETC, TOP])?;
        let overlay = LayerMode::Detached.mount_overlay(Some(devices), image, &scratch)?;
        for path in PRELOADED_PATHS.into_iter().chain(devices::OUTPUTS) {
            rustix::fs::statat(&overlay, path, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(Self { scratch, overlay })
    }
}

/// Shows whether a container has changed its root file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RootfsFingerprint {
    /// Time of the last change (ctime) and of the last access of the directories in the writable layer.
    changed: [Time; 2],
    read: [Time; 2],
    /// Free blocks and inodes of the writable layer, because deleted files may still use space.
    free: (u64, u64),
}

/// Seconds and nanoseconds.
type Time = (i64, u64);

impl RootfsFingerprint {
    /// Call it before a container uses the root file system.
    pub fn of(rootfs: &Rootfs) -> io::Result<Self> {
        let (changed, read) = Self::times(&rootfs.scratch)?;
        Ok(Self { changed, read, free: Self::free(&rootfs.scratch)? })
    }

    fn free(scratch: &OwnedFd) -> io::Result<(u64, u64)> {
        let free = rustix::fs::fstatvfs(scratch)?;
        Ok((free.f_bfree, free.f_ffree))
    }

    fn times(scratch: &OwnedFd) -> io::Result<([Time; 2], [Time; 2])> {
        let [top, etc] = [TOP, ETC].map(|(dir, _)| rustix::fs::statat(scratch, dir, AtFlags::SYMLINK_NOFOLLOW));
        let (top, etc) = (top?, etc?);
        Ok((
            [&top, &etc].map(|found| (found.st_ctime, found.st_ctime_nsec)),
            [&top, &etc].map(|found| (found.st_atime, found.st_atime_nsec)),
        ))
    }

    /// Checks a root file system whose container has ended. If it is unchanged, resets it for the next container and returns its new state.
    /// Changes to the content of the three files of `/etc` are allowed, because each launch writes them anew.
    pub fn reset_if_unchanged(
        mut self,
        scratch: &OwnedFd,
        first_id: u32,
        image: BorrowedFd<'_>,
    ) -> io::Result<Option<Self>> {
        let (changed, read) = Self::times(scratch)?;
        if changed != self.changed {
            return Ok(None);
        }
        for name in ETC_FILES {
            let file = open_etc_file(scratch, name)?;
            let found = rustix::fs::fstat(&file)?;
            let expected = (libc::S_IFREG | ETC_FILE_MODE, first_id, first_id, 1);
            if (found.st_mode, found.st_uid, found.st_gid, found.st_nlink) != expected
                || rustix::fs::flistxattr_query(&file)? > 0
                || !rustix::fs::ioctl_getflags(&file)?.is_empty()
            {
                return Ok(None);
            }
            let is_blank = found.st_size == 0 && found.st_mtime == 0 && found.st_atime == 0;
            if !is_blank {
                rustix::fs::ftruncate(&file, 0)?;
                write_etc_file(&file, &[])?;
            }
        }
        if Self::free(scratch)? != self.free {
            return Ok(None);
        }
        if read != self.read {
            copy_attributes(scratch, image, &[ETC, TOP])?;
            (self.changed, self.read) = Self::times(scratch)?;
        }
        Ok(Some(self))
    }
}

/// Returns whether two changes in quick succession have different ctimes on this kernel (Linux 6.13). Before, ctimes have the resolution of
/// the kernel's timer.
pub fn detects_changes() -> io::Result<bool> {
    let scratch = writable_layer::create(64 << 10)?;
    let time =
        || rustix::fs::statat(&scratch, TOP.0, AtFlags::SYMLINK_NOFOLLOW).map(|at| (at.st_ctime, at.st_ctime_nsec));
    for _ in 0..16 {
        let before = time()?;
        rustix::fs::utimensat(&scratch, TOP.0, &devices::ALWAYS, AtFlags::SYMLINK_NOFOLLOW)?;
        if time()? == before {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Paths that every launch uses. Looking them up once makes later look-ups in the overlay faster. It is also necessary for entries that
/// exist in several layers including the writable one: at the first look-up the overlay records their origin, which looks like a change.
const PRELOADED_PATHS: [&str; 7] = ["etc", "proc", "sys", "dev/null", "dev/pts", "dev/shm", "dev/mqueue"];

/// A directory of the writable layer, and the image's directory that it hides.
type Pair = (&'static CStr, &'static CStr);
/// The directory of the generated files.
pub const ETC: Pair = (c"upper/etc", c"etc");
/// The root directory.
pub const TOP: Pair = (c"upper", c".");

const ETC_FILE_MODE: u32 = 0o644;

/// Gives the directories of the writable layer to the container's root.
pub fn set_owner(scratch: &OwnedFd, first_id: u32) -> io::Result<()> {
    let (user, group) = (Some(Uid::from_raw(first_id)), Some(Gid::from_raw(first_id)));
    for (dir, _) in [TOP, ETC] {
        rustix::fs::chownat(scratch, dir, user, group, AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(())
}

/// Creates an empty file of `/etc` that belongs to the container's root.
pub fn create_etc_file(scratch: &OwnedFd, first_id: u32, name: &CStr) -> io::Result<OwnedFd> {
    let file = open(scratch, name, OFlags::CREATE | OFlags::EXCL)?;
    rustix::fs::fchown(&file, Some(Uid::from_raw(first_id)), Some(Gid::from_raw(first_id)))?;
    Ok(file)
}

/// Opens an existing file of `/etc` underneath an existing overlay, which shows the same file.
pub fn open_etc_file(scratch: &OwnedFd, name: &CStr) -> io::Result<OwnedFd> {
    open(scratch, name, OFlags::empty())
}

fn open(scratch: &OwnedFd, name: &CStr, flags: OFlags) -> io::Result<OwnedFd> {
    let path = [ETC.0.to_bytes(), b"/", name.to_bytes_with_nul()].concat();
    let path = CStr::from_bytes_with_nul(&path).map_err(io::Error::other)?;
    let flags = flags | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(scratch, path, flags, Mode::from_raw_mode(ETC_FILE_MODE))?)
}

/// Writes the content and sets the fixed date of generated files.
pub fn write_etc_file(file: &OwnedFd, content: &[u8]) -> io::Result<()> {
    if !content.is_empty() {
        rustix::io::write(file, content)?;
    }
    Ok(rustix::fs::futimens(file, &devices::ALWAYS)?)
}

/// Gives directories of the writable layer the mode, owner and date of the image's directories that they hide.
pub fn copy_attributes(scratch: &OwnedFd, image: BorrowedFd<'_>, pairs: &[Pair]) -> io::Result<()> {
    for (ours, theirs) in pairs {
        let date = match rustix::fs::statat(image.as_fd(), *theirs, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(found) if FileType::from_raw_mode(found.st_mode).is_dir() => {
                let (user, group) = (Uid::from_raw(found.st_uid), Gid::from_raw(found.st_gid));
                rustix::fs::chownat(scratch, *ours, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?;
                rustix::fs::chmodat(scratch, *ours, Mode::from_raw_mode(found.st_mode), AtFlags::empty())?;
                devices::date(found.st_mtime, found.st_mtime_nsec as i64)
            }
            Ok(_) | Err(rustix::io::Errno::NOENT) => devices::ALWAYS,
            Err(error) => return Err(error.into()),
        };
        rustix::fs::utimensat(scratch, *ours, &date, AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(())
}
