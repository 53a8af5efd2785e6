//! Reads the folder whose files a volume gets.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use digest_io::IoWrapper;
use rustix::fs::{AtFlags, Gid, Mode, OFlags, Uid};
use sha2::{Digest, Sha256};

use super::populate::{image_folder, path_of};
use super::source_manifest::{FOLDER, is_manifest};
use super::tree_copy;
use crate::mount_spec::{MountedEntry, MountedEntryKind};
use crate::mounted_folder::set_attributes;

/// The folder whose files a volume gets.
#[derive(Clone, Copy, Debug)]
pub enum SourceFolder<'a> {
    /// Folders come before their entries.
    Entries(&'a [MountedEntry]),
    /// `id` names the image's content, so that its files are read only once.
    Image { root: &'a Path, id: &'a str, path: &'a Path },
}

pub(super) struct SourceEntry<'a> {
    pub(super) path: PathBuf,
    kind: SourceKind<'a>,
    pub(super) mode: u32,
    /// `None`: that of its folder in the volume.
    pub(super) owner: Option<(u32, u32)>,
}

enum SourceKind<'a> {
    Folder,
    Bytes(&'a [u8]),
    File(PathBuf),
    Link(PathBuf),
}

/// The entries of a source, without its top folder.
pub(super) struct SourceListing<'a> {
    pub entries: Vec<SourceEntry<'a>>,
    /// The owner of the top folder, if the source names one.
    pub owner: Option<(u32, u32)>,
    /// The paths of an image's files lead through this descriptor.
    _folder: Option<OwnedFd>,
}

impl<'a> SourceFolder<'a> {
    /// Leaves out Python's caches. They are valid only for the file times of one machine, and every run rewrites them.
    pub(super) fn list(self) -> io::Result<SourceListing<'a>> {
        let mut folder = None;
        let mut entries: Vec<_> = match self {
            Self::Entries(entries) => entries.iter().map(SourceEntry::declared).collect(),
            Self::Image { root, path, .. } => {
                folder = image_folder(root, path)?;
                folder.as_ref().map_or(Ok(Vec::new()), |folder| SourceEntry::all_in(&path_of(folder)))?
            }
        };
        let owner = entries.iter().find(|entry| entry.is_top()).and_then(|top| top.owner);
        entries.retain(|entry| {
            let is_cache = entry.path.iter().any(|name| name == "__pycache__");
            !entry.is_top() && !is_cache && !is_manifest(entry.path.as_os_str())
        });
        Ok(SourceListing { entries, owner, _folder: folder })
    }

    pub(super) fn id(self) -> io::Result<String> {
        let entries = match self {
            Self::Image { id, .. } => return Ok(id.to_owned()),
            Self::Entries(entries) => entries.iter().map(SourceEntry::declared),
        };
        let describe = |entry: SourceEntry<'_>| Ok(format!("{:?} {} {}\n", entry.path, entry.mode, entry.content()?));
        checksum(entries.map(describe).collect::<io::Result<String>>()?.as_bytes())
    }
}

impl<'a> SourceEntry<'a> {
    pub(super) fn file(name: PathBuf, content: &'a [u8]) -> Self {
        Self { path: name, kind: SourceKind::Bytes(content), mode: 0o644, owner: None }
    }

    fn declared(entry: &'a MountedEntry) -> Self {
        let (kind, mode) = match &entry.kind {
            MountedEntryKind::Folder { mode } => (SourceKind::Folder, *mode),
            MountedEntryKind::File { content, mode } => (SourceKind::Bytes(content), *mode),
            MountedEntryKind::Link { target } => (SourceKind::Link(target.clone()), 0),
        };
        Self { path: entry.path.clone(), kind, mode, owner: None }
    }

    /// An image's files belong to root unless its author chose an owner, so only other owners are kept.
    fn all_in(top: &Path) -> io::Result<Vec<Self>> {
        let mut entries = Vec::new();
        for (path, found) in [(PathBuf::from("."), fs::metadata(top)?)].into_iter().chain(tree_copy::list_tree(top)?) {
            let kind = match found.file_type() {
                kind if kind.is_dir() => SourceKind::Folder,
                kind if kind.is_file() => SourceKind::File(top.join(&path)),
                kind if kind.is_symlink() => SourceKind::Link(fs::read_link(top.join(&path))?),
                _ => continue,
            };
            let owner = (found.uid() != 0).then(|| (found.uid(), found.gid()));
            entries.push(Self { path, kind, mode: found.mode() & 0o777, owner });
        }
        Ok(entries)
    }

    pub(super) fn is_folder(&self) -> bool {
        matches!(self.kind, SourceKind::Folder)
    }

    fn is_top(&self) -> bool {
        self.path == Path::new(".")
    }

    /// Returns the checksum of a file, the target of a link, or [`FOLDER`].
    pub(super) fn content(&self) -> io::Result<String> {
        match &self.kind {
            SourceKind::Folder => Ok(FOLDER.to_owned()),
            SourceKind::Bytes(bytes) => checksum(*bytes),
            SourceKind::File(path) => checksum(File::open(path)?),
            SourceKind::Link(target) => Ok(format!("link {}", target.display())),
        }
    }

    /// Creates a file or a link under another name.
    pub(super) fn create(&self, parent: &OwnedFd, name: &str, owner: (u32, u32)) -> io::Result<()> {
        let mut content: Box<dyn Read> = match &self.kind {
            SourceKind::Folder => return Err(io::ErrorKind::IsADirectory.into()),
            SourceKind::Bytes(bytes) => Box::new(*bytes),
            SourceKind::File(path) => Box::new(File::open(path)?),
            SourceKind::Link(target) => {
                rustix::fs::symlinkat(target, parent, name)?;
                let (user, group) = (Some(Uid::from_raw(owner.0)), Some(Gid::from_raw(owner.1)));
                return Ok(rustix::fs::chownat(parent, name, user, group, AtFlags::SYMLINK_NOFOLLOW)?);
            }
        };
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
        let mut file = File::from(rustix::fs::openat(parent, name, flags, Mode::empty())?);
        io::copy(&mut content, &mut file)?;
        set_attributes(&file.into(), owner, self.mode)
    }
}

pub(super) fn checksum(content: impl Read) -> io::Result<String> {
    let mut sum = IoWrapper(Sha256::new());
    io::copy(&mut BufReader::with_capacity(64 << 10, content), &mut sum)?;
    Ok(hex::encode(sum.0.finalize()))
}
