//! Writes the tree that `plan` decided on. Every path is opened with `openat2` relative to the root, with flags that forbid leaving it and crossing any
//! symbolic link or mount. So even with a wrong plan, or with another process writing to the folder, nothing outside is touched.

use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;

use super::decode::{VisitError, is_zero};
use super::entry::{EntryAction, EntryMetadata, LayerEntry};
use super::error::{Error, Result, io_error, os_error};

const BENEATH: ResolveFlags = ResolveFlags::BENEATH
    .union(ResolveFlags::NO_SYMLINKS)
    .union(ResolveFlags::NO_MAGICLINKS)
    .union(ResolveFlags::NO_XDEV);

const CHUNK_BYTES: usize = 128 << 10;
/// Zeros of this size become a hole: the block size of common file systems.
const HOLE_BYTES: usize = 4096;
/// A file with more links is copied. ext4 allows 65,000, and the new image may add hundreds of its own, as BusyBox does.
const MAX_SHARED_LINKS: u16 = 10_000;

pub(super) struct TreeWriter {
    /// For messages.
    path: PathBuf,
    root: OwnedFd,
    /// Only root can change owners.
    keeps_owners: bool,
    /// The directory written to last. Entries of one directory usually follow each other.
    recent: Option<(Vec<u8>, OwnedFd)>,
    buffer: Vec<u8>,
    /// Number of attributes that the file system refused.
    attributes_lost: u64,
}

impl TreeWriter {
    pub(super) fn open(path: &Path) -> Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let root = rustix::fs::openat(CWD, path, flags, Mode::empty()).map_err(os_error("open the folder", path))?;
        let keeps_owners = rustix::process::geteuid().is_root();
        Ok(Self {
            path: path.to_owned(),
            root,
            keeps_owners,
            recent: None,
            buffer: vec![0; CHUNK_BYTES],
            attributes_lost: 0,
        })
    }

    pub(super) fn attributes_lost(&self) -> u64 {
        self.attributes_lost
    }

    /// Returns whether a file still has the size, time, mode and owner of its entry, and room for more links.
    pub(super) fn is_linkable(
        &mut self,
        path: &[u8],
        LayerEntry { action, meta, .. }: &LayerEntry,
    ) -> io::Result<bool> {
        let (folder, name) = self.parent(path).map_err(io::Error::other)?;
        let found = rustix::fs::statat(folder, name, AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(*action == EntryAction::File { bytes: found.st_size.unsigned_abs() }
            && found.st_mtime == meta.mtime.0
            && found.st_mode == FileType::RegularFile.as_raw_mode() | meta.mode
            && (!self.keeps_owners || (found.st_uid, found.st_gid) == (meta.uid, meta.gid))
            && found.st_nlink < MAX_SHARED_LINKS.into())
    }

    /// Links a file of another tree. Returns false if the file system refuses that.
    pub(super) fn link_from(&mut self, other: &mut Self, there: &[u8], path: &[u8]) -> Result<bool> {
        let (other_folder, other_name) = other.parent(there)?;
        let (folder, name) = self.parent(path)?;
        match rustix::fs::linkat(other_folder, other_name, folder, name, AtFlags::empty()) {
            Ok(()) => Ok(true),
            Err(Errno::MLINK | Errno::XDEV | Errno::PERM | Errno::OPNOTSUPP) => Ok(false),
            Err(errno) => Err(self.failed("make the hard link", path)(errno)),
        }
    }

    pub(super) fn move_from(&mut self, other: &mut Self, there: &[u8], path: &[u8]) -> Result<()> {
        let failed = other.failed("move", there);
        let (other_folder, other_name) = other.parent(there)?;
        let (folder, name) = self.parent(path)?;
        rustix::fs::renameat(other_folder, other_name, folder, name).map_err(failed)
    }

    pub(super) fn open_file(&self, path: &[u8]) -> io::Result<File> {
        open_beneath(&self.root, path)
    }

    /// Sets the final metadata of directories. Children must come first, because a mode can make them inaccessible.
    pub(super) fn finish<'a>(&mut self, folders: impl IntoIterator<Item = (Vec<u8>, &'a EntryMetadata)>) -> Result<()> {
        for (path, meta) in folders {
            let folder = self.folder(&path, OFlags::RDONLY)?;
            self.describe(folder.as_fd(), meta).map_err(self.failed("describe the folder", &path))?;
        }
        Ok(())
    }

    fn failed(&self, operation: &'static str, path: &[u8]) -> impl FnOnce(Errno) -> Error + use<> {
        os_error(operation, self.path.join(OsStr::from_bytes(path)))
    }

    fn folder(&self, path: &[u8], access: OFlags) -> Result<OwnedFd> {
        let relative: &[u8] = if path.is_empty() { b"." } else { path };
        let flags = access | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rustix::fs::openat2(&self.root, relative, flags, Mode::empty(), BENEATH)
            .map_err(self.failed("open the folder", path))
    }

    /// Returns the parent directory of a path, and the last component.
    fn parent<'p>(&mut self, path: &'p [u8]) -> Result<(BorrowedFd<'_>, &'p [u8])> {
        let (parent, name) = split(path);
        if self.recent.as_ref().is_none_or(|(recent, _)| recent != parent) {
            self.recent = Some((parent.to_vec(), self.folder(parent, OFlags::PATH)?));
        }
        let (_, folder) = self.recent.as_ref().expect("it was set a line above");
        Ok((folder.as_fd(), name))
    }

    pub(super) fn remove(&mut self, path: &[u8]) -> Result<()> {
        let failed = self.failed("remove", path);
        let (folder, name) = self.parent(path)?;
        let removed = remove_all(folder, name);
        self.recent = None; // It may have been removed too.
        removed.map_err(failed)
    }

    pub(super) fn make_folder(&mut self, path: &[u8]) -> Result<()> {
        let failed = self.failed("make the folder", path);
        let (folder, name) = self.parent(path)?;
        rustix::fs::mkdirat(folder, name, Mode::RWXU).map_err(failed)
    }

    pub(super) fn make_file(
        &mut self,
        path: &[u8],
        meta: &EntryMetadata,
        content: &mut dyn Read,
    ) -> std::result::Result<(), VisitError> {
        let file = self.create_file(path)?;
        self.copy(content, &file, path)?;
        Ok(self.describe(file.as_fd(), meta).map_err(self.failed("describe the file", path))?)
    }

    pub(super) fn write_file(&mut self, path: &[u8], meta: &EntryMetadata, content: &[u8]) -> Result<()> {
        let file = self.create_file(path)?;
        file.write_all_at(content, 0).map_err(io_error("write", self.path.join(OsStr::from_bytes(path))))?;
        self.describe(file.as_fd(), meta).map_err(self.failed("describe the file", path))
    }

    fn create_file(&mut self, path: &[u8]) -> Result<File> {
        let failed = self.failed("make the file", path);
        let (folder, name) = self.parent(path)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rustix::fs::openat(folder, name, flags, Mode::RUSR | Mode::WUSR).map(File::from).map_err(failed)
    }

    fn copy(&mut self, content: &mut dyn Read, file: &File, path: &[u8]) -> std::result::Result<(), VisitError> {
        let mut buffer = std::mem::take(&mut self.buffer);
        let copied = copy_through(&mut buffer, content, file);
        self.buffer = buffer;
        copied.map_err(|fault| match fault {
            CopyFault::Read(error) => VisitError::Unreadable(error),
            CopyFault::Write(source) => VisitError::Error(Error::Io {
                operation: "write",
                path: self.path.join(OsStr::from_bytes(path)),
                source,
            }),
        })
    }

    pub(super) fn make_fifo(&mut self, path: &[u8], meta: &EntryMetadata) -> Result<()> {
        let failed = self.failed("make the FIFO", path);
        let keeps_owners = self.keeps_owners;
        let (folder, name) = self.parent(path)?;
        let make = || -> rustix::io::Result<()> {
            rustix::fs::mknodat(folder, name, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
            describe_unopened(folder, name, meta, keeps_owners)?;
            rustix::fs::chmodat(folder, name, Mode::from_raw_mode(meta.mode), AtFlags::empty())
        };
        make().map_err(failed)
    }

    pub(super) fn make_symbolic_link(&mut self, path: &[u8], target: &[u8], meta: &EntryMetadata) -> Result<()> {
        let failed = self.failed("make the symbolic link", path);
        let keeps_owners = self.keeps_owners;
        let (folder, name) = self.parent(path)?;
        let made = rustix::fs::symlinkat(target, folder, name);
        made.and_then(|()| describe_unopened(folder, name, meta, keeps_owners)).map_err(failed)
    }

    pub(super) fn make_hard_link(&mut self, path: &[u8], target: &[u8]) -> Result<()> {
        let failed = self.failed("make the hard link", path);
        let (target_folder, target_name) = split(target);
        let target_folder = self.folder(target_folder, OFlags::PATH)?;
        let (folder, name) = self.parent(path)?;
        // Without AT_SYMLINK_FOLLOW, a link to a symbolic link refers to the link itself.
        rustix::fs::linkat(&target_folder, target_name, folder, name, AtFlags::empty()).map_err(failed)
    }

    /// Sets the owner first, because that clears setuid bits and capabilities, and the times last, because all other changes update them.
    fn describe(&mut self, file: BorrowedFd<'_>, meta: &EntryMetadata) -> rustix::io::Result<()> {
        if self.keeps_owners {
            rustix::fs::fchown(file, Some(Uid::from_raw(meta.uid)), Some(Gid::from_raw(meta.gid)))?;
        }
        for (name, value) in &meta.attributes {
            match rustix::fs::fsetxattr(file, &**name, value, XattrFlags::empty()) {
                Ok(()) => {}
                Err(Errno::OPNOTSUPP | Errno::PERM | Errno::ACCESS | Errno::INVAL) => self.attributes_lost += 1,
                Err(errno) => return Err(errno),
            }
        }
        rustix::fs::fchmod(file, Mode::from_raw_mode(meta.mode))?;
        rustix::fs::futimens(file, &times(meta))
    }
}

/// Opens a file of a tree for reading.
pub(super) fn open_beneath(root: impl AsFd, path: &[u8]) -> io::Result<File> {
    // Containers would see a changed access time.
    let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::openat2(root, path, flags, Mode::empty(), BENEATH)?.into())
}

/// Sets owner and times without opening the file or following a symbolic link.
fn describe_unopened(
    folder: BorrowedFd<'_>,
    name: &[u8],
    meta: &EntryMetadata,
    keeps_owners: bool,
) -> rustix::io::Result<()> {
    if keeps_owners {
        rustix::fs::chownat(
            folder,
            name,
            Some(Uid::from_raw(meta.uid)),
            Some(Gid::from_raw(meta.gid)),
            AtFlags::SYMLINK_NOFOLLOW,
        )?;
    }
    rustix::fs::utimensat(folder, name, &times(meta), AtFlags::SYMLINK_NOFOLLOW)
}

fn times(meta: &EntryMetadata) -> Timestamps {
    let (tv_sec, nanoseconds) = meta.mtime;
    let time = Timespec { tv_sec, tv_nsec: nanoseconds.into() };
    Timestamps { last_access: time, last_modification: time }
}

fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|b| *b == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (b"", path),
    }
}

enum CopyFault {
    Read(io::Error),
    Write(io::Error),
}

/// Copies the content, with holes in place of zeros, so that large empty files take no space.
fn copy_through(buffer: &mut [u8], content: &mut dyn Read, file: &File) -> std::result::Result<(), CopyFault> {
    let mut length = 0;
    loop {
        match content.read(buffer) {
            Ok(0) => break,
            Ok(count) => {
                write_with_holes(file, &buffer[..count], length).map_err(CopyFault::Write)?;
                length += count as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(CopyFault::Read(error)),
        }
    }
    // The file may end with a hole.
    file.set_len(length).map_err(CopyFault::Write)
}

/// Writes the blocks that contain data, neighbouring ones at once.
fn write_with_holes(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    let blocks: Vec<&[u8]> = bytes.chunks(HOLE_BYTES).collect();
    let mut at = 0;
    for run in blocks.chunk_by(|a, b| is_zero(a) == is_zero(b)) {
        let length: usize = run.iter().map(|block| block.len()).sum();
        if !is_zero(run[0]) {
            file.write_all_at(&bytes[at..at + length], offset + at as u64)?;
        }
        at += length;
    }
    Ok(())
}

/// Removes a file or a directory with its contents. `ImageLimits::path_depth` bounds the recursion.
fn remove_all(folder: BorrowedFd<'_>, name: &[u8]) -> rustix::io::Result<()> {
    match rustix::fs::unlinkat(folder, name, AtFlags::empty()) {
        Err(Errno::ISDIR | Errno::PERM) => {}
        result => return result,
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let inner = rustix::fs::openat(folder, name, flags, Mode::empty())?;
    for member in Dir::read_from(&inner)? {
        let member = member?;
        if !is_dots(member.file_name()) {
            remove_all(inner.as_fd(), member.file_name().to_bytes())?;
        }
    }
    rustix::fs::unlinkat(folder, name, AtFlags::REMOVEDIR)
}

fn is_dots(name: &CStr) -> bool {
    matches!(name.to_bytes(), b"." | b"..")
}

/// Reads a small regular file of the tree. Symbolic links are followed as inside a container. Returns `None` if there is no such file.
pub(super) fn read_inside(root: &Path, path: &str, limit: u64) -> Result<Option<Vec<u8>>> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let root_fd = rustix::fs::openat(CWD, root, flags, Mode::empty()).map_err(os_error("open the folder", root))?;
    // With NONBLOCK, opening a FIFO does not block.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
    let full = root.join(path);
    let file = match rustix::fs::openat2(&root_fd, path, flags, Mode::empty(), resolve) {
        Ok(file) => File::from(file),
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::NXIO) => return Ok(None),
        Err(errno) => return Err(os_error("open", full)(errno)),
    };
    if !file.metadata().map_err(io_error("look at", &full))?.is_file() {
        return Ok(None);
    }
    super::blobs::read_bounded(&mut &file, path, limit, &full).map(Some)
}
