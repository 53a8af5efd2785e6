//! Unpacks a tar archive into a new volume, with owners, modes and times.
//!
//! The archive is untrusted. Each entry is created relative to its folder, which is opened without following a link.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use bellows_image::container_id;
use rustix::fs::{AtFlags, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid};
use tar::{Archive, Entry, EntryType, Header};

use super::OpenVolume;

/// The crate `tar` keeps long names and other headers in memory.
const MAX_HEADER_BYTES: u64 = 1 << 20;

impl OpenVolume {
    /// Takes an archive whose first entry is a folder with all the others. Nothing else may use the volume meanwhile.
    pub fn fill(&self, archive: impl Read) -> io::Result<()> {
        let budget = std::cell::Cell::new(MAX_HEADER_BYTES);
        let mut archive = Archive::new(LimitedReader { inner: archive, budget: &budget });
        let mut folder_times = Vec::new();
        for entry in archive.entries()? {
            let mut entry = entry?;
            let path = below_top(&entry.path()?)?;
            budget.set(u64::MAX);
            let created = self.create(&path, &mut entry);
            created.map_err(|error| io::Error::new(error.kind(), format!("{path:?}: {error}")))?;
            budget.set(MAX_HEADER_BYTES);
            if entry.header().entry_type().is_dir() {
                folder_times.push((path, times(entry.header())?));
            }
        }
        if folder_times.is_empty() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "it has no folder"));
        }
        // New entries have changed them.
        for (path, times) in folder_times {
            rustix::fs::futimens(self.folder(&path)?, &times)?;
        }
        // A decompressor finds damage only at the end.
        io::copy(&mut archive.into_inner(), &mut io::sink())?;
        Ok(rustix::fs::syncfs(&self.root)?)
    }

    fn folder(&self, path: &Path) -> io::Result<OwnedFd> {
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let beneath = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        Ok(rustix::fs::openat2(&self.root, Path::new(".").join(path), flags, Mode::empty(), beneath)?)
    }

    fn create(&self, path: &Path, entry: &mut Entry<'_, impl Read>) -> io::Result<()> {
        let folder = self.folder(path.parent().unwrap_or(path))?;
        let name = path.file_name().unwrap_or(OsStr::new("."));
        let kind = entry.header().entry_type();
        if !matches!(kind, EntryType::Regular | EntryType::GNUSparse) && entry.size() > 0 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "it has content, but is no file"));
        }
        match kind {
            EntryType::Directory if name == "." => {}
            EntryType::Directory => rustix::fs::mkdirat(&folder, name, Mode::RWXU)?,
            EntryType::Symlink => rustix::fs::symlinkat(&*entry.link_name()?.unwrap_or_default(), &folder, name)?,
            EntryType::Regular | EntryType::GNUSparse => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let mut file = File::from(rustix::fs::openat(&folder, name, flags, Mode::empty())?);
                io::copy(entry, &mut file)?;
            }
            _ => return Err(io::Error::new(io::ErrorKind::InvalidData, "it is no file, folder or symbolic link")),
        }

        // The owner comes first, because setting it clears the setuid bit.
        let header = entry.header();
        let id = |id: u64| u32::try_from(id).map(container_id).map_err(io::Error::other);
        let user = Uid::from_raw(id(header.uid()?)?);
        let group = Gid::from_raw(id(header.gid()?)?);
        rustix::fs::chownat(&folder, name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?;
        if kind != EntryType::Symlink {
            rustix::fs::chmodat(&folder, name, Mode::from_raw_mode(header.mode()? & 0o7777), AtFlags::empty())?;
        }
        Ok(rustix::fs::utimensat(&folder, name, &times(header)?, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

fn below_top(name: &Path) -> io::Result<PathBuf> {
    if !name.components().all(|part| matches!(part, Component::Normal(_))) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{name:?} is outside of its top folder")));
    }
    Ok(name.components().skip(1).collect())
}

fn times(header: &Header) -> io::Result<Timestamps> {
    let time = Timespec { tv_sec: header.mtime()?.cast_signed(), tv_nsec: 0 };
    Ok(Timestamps { last_access: time, last_modification: time })
}

/// Fails when its budget of bytes is used up.
struct LimitedReader<'a, R> {
    inner: R,
    budget: &'a std::cell::Cell<u64>,
}

impl<R: Read> Read for LimitedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        let left = self.budget.get().checked_sub(length as u64);
        self.budget.set(left.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a header is too long"))?);
        Ok(length)
    }
}
