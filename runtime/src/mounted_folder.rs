//! Writes the entries of a mounted folder. This runs on the host, so it never follows a link among them.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::fchown;
use std::path::{Component, Path};

use rustix::fs::{AtFlags, Gid, Mode, OFlags, Uid, chownat, fchmod, mkdirat, openat, symlinkat};
use rustix::io::Errno;

use crate::mount_spec::{MountedEntry, MountedEntryKind};

const FOLDER: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// `owner` has the host's ids.
pub fn fill(tree: &OwnedFd, entries: &[MountedEntry], owner: (u32, u32)) -> io::Result<()> {
    entries.iter().try_for_each(|entry| {
        add(tree, entry, owner)
            .map_err(|error| io::Error::new(error.kind(), format!("cannot create its entry {:?}: {error}", entry.path)))
    })
}

fn add(tree: &OwnedFd, entry: &MountedEntry, owner: (u32, u32)) -> io::Result<()> {
    let names = names(&entry.path)?;
    match (&entry.kind, names.split_last()) {
        (MountedEntryKind::Folder { mode }, _) => set_attributes(&open_folder(tree, &names, owner)?, owner, *mode),
        (MountedEntryKind::File { content, mode }, Some((name, above))) => {
            let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
            let mut file = File::from(openat(open_folder(tree, above, owner)?, *name, flags, Mode::empty())?);
            file.write_all(content)?;
            set_attributes(&file.into(), owner, *mode)
        }
        (MountedEntryKind::Link { target }, Some((name, above))) => {
            let parent = open_folder(tree, above, owner)?;
            symlinkat(target, &parent, *name)?;
            let (user, group) = (Uid::from_raw(owner.0), Gid::from_raw(owner.1));
            Ok(chownat(&parent, *name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?)
        }
        (_, None) => Err(io::Error::new(io::ErrorKind::InvalidInput, "a file or link needs a name")),
    }
}

pub fn names(path: &Path) -> io::Result<Vec<&OsStr>> {
    let names = path.components().filter(|part| *part != Component::CurDir).map(|part| match part {
        Component::Normal(name) => Ok(name),
        _ => Err(io::Error::new(io::ErrorKind::InvalidInput, "the path must be relative and without `..`")),
    });
    names.collect()
}

/// Opens a folder, and creates it and those above it if they are missing.
fn open_folder(tree: &OwnedFd, names: &[&OsStr], owner: (u32, u32)) -> io::Result<OwnedFd> {
    let mut folder = openat(tree, ".", FOLDER, Mode::empty())?;
    for name in names {
        let is_new = match mkdirat(&folder, *name, Mode::RWXU) {
            Err(Errno::EXIST) => false,
            created => created.map(|()| true)?,
        };
        folder = openat(&folder, *name, FOLDER, Mode::empty())?;
        if is_new {
            set_attributes(&folder, owner, 0o755)?;
        }
    }
    Ok(folder)
}

pub fn set_attributes(file: &OwnedFd, (uid, gid): (u32, u32), mode: u32) -> io::Result<()> {
    fchown(file, Some(uid), Some(gid))?;
    Ok(fchmod(file, Mode::from_raw_mode(mode & 0o777))?)
}
