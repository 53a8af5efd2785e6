//! Removes the empty files and folders that a launch has created in a stored layer for its mounts.
//!
//! The next launch may have other mounts. A file would then block the mount of a folder, or pass for empty settings.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, Stat};
use rustix::io::Errno;

use super::populate::path_of;

/// Lists the mount points of the last launch. It lies beside the folder `upper`, where no container reaches it.
const LIST: &str = "mount-points.json";

/// Removes the last launch's mount points from a layer that no container uses, and records those that `targets` need.
pub(crate) fn renew_mount_points<'a>(layer: &OwnedFd, targets: impl Iterator<Item = &'a Path>) -> io::Result<()> {
    let list = path_of(layer).join(LIST);
    let earlier: Vec<PathBuf> = match fs::read(&list) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        // A power failure can cut the list short. Its mount points then stay.
        text => serde_json::from_slice(&text?).unwrap_or_default(),
    };
    earlier.iter().try_for_each(|path| remove_if_empty(layer, path))?;

    // What a container has put there before is only hidden by the mount.
    let mut missing = Vec::new();
    for target in targets {
        missing.extend(find(layer, target)?.is_none().then_some(target));
    }
    if missing != earlier {
        fs::write(&list, serde_json::to_vec(&missing)?)?;
    }
    Ok(())
}

fn remove_if_empty(layer: &OwnedFd, path: &Path) -> io::Result<()> {
    let Some(((parent, found), name)) = find(layer, path)?.zip(path.file_name()) else { return Ok(()) };
    let flags = match FileType::from_raw_mode(found.st_mode) {
        FileType::Directory => AtFlags::REMOVEDIR,
        FileType::RegularFile if found.st_size == 0 => AtFlags::empty(),
        _ => return Ok(()),
    };
    match rustix::fs::unlinkat(parent, name, flags) {
        Ok(()) | Err(Errno::NOTEMPTY) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Returns an entry of the layer with its folder. Follows no link, because this runs as the host's root.
fn find(layer: &OwnedFd, path: &Path) -> io::Result<Option<(OwnedFd, Stat)>> {
    let Some((above, name)) = path.parent().zip(path.file_name()) else { return Ok(None) };
    let above = Path::new("upper").join(above.strip_prefix("/").unwrap_or(above));
    let (flags, within) = (OFlags::DIRECTORY | OFlags::CLOEXEC, ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS);
    let found = rustix::fs::openat2(layer, above, flags, Mode::empty(), within)
        .and_then(|parent| rustix::fs::statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW).map(|found| (parent, found)));
    match found {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
        found => Ok(Some(found?)),
    }
}
