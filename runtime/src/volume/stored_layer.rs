//! A writable layer in a sparse file, which outlasts its containers, the runtime and a reboot.
//!
//! The file has the containers' own user ids, as a volume does. Each container mounts it with the ids of its slot.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::mount::MountAttrFlags;

use super::populate::path_of;
use super::superblock::Superblock;
use super::temporary::write_empty;
use super::{UnmountedVolume, space};
use crate::kernel::loop_device::LoopDevice;
use crate::kernel::mount::{self, FsOption, MountAttributes, create_detached};
use crate::kernel::namespace;
use crate::steps::ETC_FILES;

/// Each launch provides these top folders itself.
pub(super) const PROVIDED: [&str; 3] = ["dev", "proc", "sys"];
/// `discard` returns the space of deleted files to the disk. The others prevent background work on unused parts.
const MOUNT_FLAGS: [&str; 3] = ["discard", "noinit_itable", "no_prefetch_block_bitmaps"];

/// Turns an empty file into a layer without files. It takes only the disk space that is used.
pub fn format_layer(file: &File, size_bytes: u64) -> io::Result<()> {
    space::overwrite_in_place(file)?;
    write_empty(file, size_bytes, true)?;
    file.sync_all()
}

/// Returns a detached mount for a container whose root has the host id `first_id`, without the entries that a launch creates.
///
/// The launch writes those as the host's root, so it must not meet a link that an earlier container has put there.
pub(crate) fn mount_layer(file: &Path, first_id: u32) -> io::Result<OwnedFd> {
    let layer = mount_device(&sound_device(file)?)?;
    shift_owners(&layer, first_id)?;

    let upper = path_of(&layer).join("upper");
    PROVIDED.iter().try_for_each(|name| remove(&upper.join(name)))?;
    let etc = upper.join("etc");
    if fs::symlink_metadata(&etc).is_ok_and(|found| found.is_dir()) {
        ETC_FILES.iter().try_for_each(|name| remove(&etc.join(OsStr::from_bytes(name.to_bytes()))))?;
    } else {
        remove(&etc)?;
    }
    Ok(layer)
}

/// Repairs a layer that has errors, and reserves its journal: ext4 refuses all changes after it could not write there.
fn sound_device(file: &Path) -> io::Result<LoopDevice> {
    let device = LoopDevice::of(file)?;
    let (superblock, opened) = (Superblock::read(device.content())?, File::options().write(true).open(file)?);
    superblock.journal().try_for_each(|part| space::reserve_if_possible(&opened, part))?;
    if !superblock.has_errors() {
        return Ok(device);
    }
    drop(device);
    UnmountedVolume::lock(file)?.repair().map_err(|error| {
        let remedy = format!("run `flock {0} e2fsck -f {0}` on its node", file.display());
        io::Error::new(error.kind(), format!("its files are damaged ({error}); {remedy}"))
    })?;
    LoopDevice::of(file)
}

pub(super) fn mount_device(device: &LoopDevice) -> io::Result<OwnedFd> {
    let mut options = vec![FsOption::Text("source", &device.path)];
    options.extend(MOUNT_FLAGS.map(FsOption::Flag));
    create_detached("ext4", &options, MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOSUID)
}

/// Makes a detached mount show the ids of a slot. The host's root gets the next id, because it creates files too.
pub(super) fn shift_owners(tree: &OwnedFd, first_id: u32) -> io::Result<()> {
    let map = format!("0 {first_id} 65536\n65536 0 1");
    let userns = namespace::user_namespace_with_maps([&map, &map])?;
    mount::set_attributes(tree.as_fd(), false, MountAttributes { userns: Some(userns.as_fd()), ..Default::default() })
}

/// Removes whatever has this name. Follows no link.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}
