//! Writes the changes of a source folder into a volume in which containers write too.
//!
//! A manifest in the volume lists what was written. An entry that the source has not changed since is left alone,
//! whatever the containers did with it. Nothing that they wrote is deleted: if it is in the way, it is renamed.
//!
//! The manifest also names each change before it is made. A rollback thus undoes an update that has failed halfway.
//!
//! A web server may publish the whole folder. The manifest and the renamed files therefore get random names.
//!
//! Containers may use the volume meanwhile, and this runs as the host's root. It therefore follows no link in the volume.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use digest_io::IoWrapper;
use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, RenameFlags, ResolveFlags, Uid};
use rustix::io::Errno;
use sha2::{Digest, Sha256};

use super::deleted_files::{DeletedFiles, KEPT_FOR};
use super::ignored_paths::IgnoredPaths;
use super::populate::{PopulateLock, image_folder, is_empty, open_folder, path_of};
use super::source_manifest::{ABSENT, Manifest, PlannedWrite};
use super::{OpenVolume, tree_copy};
use crate::mount_spec::{MountedEntry, MountedEntryKind};
use crate::mounted_folder::{self, set_attributes};

const MANIFEST_PREFIX: &str = ".bellows-source-";
/// A file is written under this name in the volume's root, and then renamed.
const UNFINISHED: &str = ".bellows-source.new";
/// A container can replace the manifest. A real one of this size has about a million entries.
const MAX_MANIFEST_BYTES: u64 = 256 << 20;
const MAX_RULES_BYTES: u64 = 256 << 10;
/// The content of a folder.
pub(super) const FOLDER: &str = "folder";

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
    owner: Option<(u32, u32)>,
}

enum SourceKind<'a> {
    Folder,
    Bytes(&'a [u8]),
    File(PathBuf),
    Link(PathBuf),
}

impl OpenVolume {
    /// Writes what has changed in the source since the last call. An empty volume goes to `owner`.
    ///
    /// So does a volume that root has from an app that has started earlier, because root can write in any case.
    pub fn update_from(&self, source: SourceFolder<'_>, app: &str, owner: (u32, u32)) -> io::Result<()> {
        let _lock = PopulateLock::acquire(&self.device.path);
        let name = self.manifest_name()?;
        let mut before = self.read_manifest(&name)?;
        let mut manifest = before.clone();
        let id = source.id()?;
        let last = manifest.sources.insert(app.to_owned(), id.clone());
        if last.as_ref() == Some(&id) {
            return Ok(());
        }
        let folder;
        let entries: Vec<_> = match source {
            SourceFolder::Entries(entries) => entries.iter().map(SourceEntry::declared).collect(),
            SourceFolder::Image { root, path, .. } => {
                folder = image_folder(root, path)?;
                folder.as_ref().map_or(Ok(Vec::new()), |folder| SourceEntry::all_in(&path_of(folder)))?
            }
        };
        let owner = entries.iter().find(|entry| entry.is_top()).and_then(|top| top.owner).unwrap_or(owner);
        let is_further_app = last.is_none() && !before.sources.is_empty();
        if is_empty(&self.root)? {
            set_attributes(&self.root, owner, 0o755)?;
        } else if is_further_app && owner.0 != 0 && owner_of(&self.root)?.0 == 0 {
            self.give_written_entries(&before, owner)?;
        }

        let mut ignored = IgnoredPaths::default();
        for entry in entries.iter().filter(|entry| IgnoredPaths::has_rules(&entry.path)) {
            ignored.add(&entry.path, &entry.text()?)?;
        }
        let entries = entries.into_iter().filter(|entry| !entry.is_top() && !is_manifest(entry.path.as_os_str()));
        let writes = manifest.take_source(entries, app, &ignored)?;
        // A volume that has taken over the files of a replica has those of its image, as that replica has left them.
        let is_first = before.sources.is_empty();
        let has_them = is_first && self.recorded_image()?.is_some_and(|(_, image)| image == id);
        if !has_them && !writes.is_empty() {
            self.keep_own_files(&writes, is_first, &mut manifest)?;
            before.announce(&writes, app);
            self.write_manifest(&name, &before)?;
            self.perform(&writes)?;
        }
        self.write_manifest(&name, &manifest)
    }

    /// Marks the new entries that a container has created already, and that stay its own: copies, as after `bellows cp`,
    /// and other versions of what git ignores. The first source may find copies of itself, as after `volume fill`.
    fn keep_own_files(&self, writes: &[PlannedWrite<'_>], is_first: bool, manifest: &mut Manifest) -> io::Result<()> {
        for PlannedWrite { path, content, is_ignored, .. } in writes.iter().filter(|write| write.old.is_new()) {
            let Some((parent, _, name)) = self.parent_of(path)? else { continue };
            let found = content_of(&parent, name)?;
            let is_own = if found == *content { !is_first } else { *is_ignored && found != ABSENT };
            if is_own {
                manifest.entries.entry(path.clone()).and_modify(|entry| entry.is_of_container = true);
            }
        }
        Ok(())
    }

    /// The deleted files give way if the source does not fit beside them.
    fn perform(&self, writes: &[PlannedWrite<'_>]) -> io::Result<()> {
        let deleted = DeletedFiles::new(&self.root);
        deleted.expire(KEPT_FOR)?;
        for write in writes {
            let attempt =
                || write.entry.as_ref().map_or_else(|| self.delete(write, &deleted), |one| self.write(one, write));
            let done = attempt().or_else(|error| match error.kind() {
                io::ErrorKind::StorageFull => deleted.expire(Duration::ZERO).and_then(|()| attempt()),
                _ => Err(error),
            });
            done.map_err(|error| explain(&write.path, &error))?;
        }
        Ok(())
    }

    /// Returns the folder that has an entry, that folder's path, and the entry's name.
    fn parent_of<'p>(&self, path: &'p str) -> io::Result<Option<(OwnedFd, &'p Path, &'p OsStr)>> {
        let Some((above, name)) = Path::new(path).parent().zip(Path::new(path).file_name()) else { return Ok(None) };
        Ok(self.open_within(above, OFlags::DIRECTORY)?.map(|parent| (parent, above, name)))
    }

    /// Changes the owner of the volume's root last, so that the next call completes an interrupted one.
    fn give_written_entries(&self, manifest: &Manifest, (user, group): (u32, u32)) -> io::Result<()> {
        for path in manifest.entries.keys().map(String::as_str).chain(["."]) {
            let Some(entry) = self.open_within(Path::new(path), OFlags::PATH | OFlags::NOFOLLOW)? else { continue };
            if owner_of(&entry)?.0 == 0 {
                let (user, group) = (Some(Uid::from_raw(user)), Some(Gid::from_raw(group)));
                rustix::fs::chownat(&entry, "", user, group, AtFlags::EMPTY_PATH)?;
            }
        }
        Ok(())
    }

    /// Returns `None` if the path is missing, or leads through a link.
    fn open_within(&self, path: &Path, flags: OFlags) -> io::Result<Option<OwnedFd>> {
        let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        match rustix::fs::openat2(&self.root, Path::new(".").join(path), flags | OFlags::CLOEXEC, Mode::empty(), within)
        {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => Ok(None),
            opened => Ok(Some(opened?)),
        }
    }

    /// Returns a new name if the volume has no manifest.
    fn manifest_name(&self) -> io::Result<OsString> {
        for entry in fs::read_dir(path_of(&self.root))? {
            let name = entry?.file_name();
            if is_manifest(&name) {
                return Ok(name);
            }
        }
        Ok(format!("{MANIFEST_PREFIX}{}", random_word()).into())
    }

    /// Without a valid manifest, all entries count as new.
    fn read_manifest(&self, name: &OsStr) -> io::Result<Manifest> {
        let Some(file) = open_file(&self.root, name)? else { return Ok(Manifest::default()) };
        match serde_json::from_reader(BufReader::new(file.take(MAX_MANIFEST_BYTES))) {
            Err(error) if error.is_io() => Err(error.into()),
            parsed => Ok(parsed.unwrap_or_default()),
        }
    }

    /// The files reach the disk first, so that the manifest never lists one that a crash has lost.
    fn write_manifest(&self, name: &OsStr, manifest: &Manifest) -> io::Result<()> {
        let text = serde_json::to_vec(manifest)?;
        let entry = SourceEntry { path: name.into(), kind: SourceKind::Bytes(&text), mode: 0o644, owner: None };
        self.write_unfinished(&entry, &self.root).map_err(|error| explain(MANIFEST_PREFIX, &error))?;
        rustix::fs::syncfs(&self.root)?;
        Ok(rustix::fs::renameat(&self.root, UNFINISHED, &self.root, name)?)
    }

    /// An existing entry is overwritten only if it has a known content.
    fn write(
        &self,
        entry: &SourceEntry<'_>,
        PlannedWrite { content, is_ignored, old, .. }: &PlannedWrite<'_>,
    ) -> io::Result<()> {
        let names = mounted_folder::names(&entry.path)?;
        let Some((name, above)) = names.split_last() else { return Ok(()) };
        let parent = provide_folders(&self.root, above)?;
        if matches!(entry.kind, SourceKind::Folder) {
            return provide_folder(&parent, name, entry.mode, entry.owner).map(drop);
        }
        let found = content_of(&parent, name)?;
        // A new mode alone is no reason to undo what a container did.
        let is_of_container = *is_ignored && found != ABSENT && (old.content == ABSENT || old.is_of_container);
        if !old.has(&found) && (old.content == *content || is_of_container) {
            return Ok(());
        }
        self.write_unfinished(entry, &parent)?;
        if found == FOLDER || !(old.has(&found) || found == *content) {
            set_aside(&parent, name)?;
        }
        Ok(rustix::fs::renameat(&self.root, UNFINISHED, &parent, *name)?)
    }

    /// Creates a file or a link for the folder `parent` under the name [`UNFINISHED`]. A failure leaves no part of it.
    fn write_unfinished(&self, entry: &SourceEntry<'_>, parent: &OwnedFd) -> io::Result<()> {
        let remove = || match rustix::fs::unlinkat(&self.root, UNFINISHED, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(errno) => Err(io::Error::from(errno)),
        };
        remove()?;
        let owner = entry.owner.map_or_else(|| owner_of(parent), Ok)?;
        entry.create_unfinished(&self.root, owner).or_else(|error| remove().and(Err(error)))
    }

    /// Leaves an entry that a container has changed.
    fn delete(&self, PlannedWrite { path, old, .. }: &PlannedWrite<'_>, deleted: &DeletedFiles<'_>) -> io::Result<()> {
        let Some((parent, above, name)) = self.parent_of(path)? else { return Ok(()) };
        let found = content_of(&parent, name)?;
        if found == ABSENT || !old.has(&found) {
            return Ok(());
        }
        // What a failed update has added was never in use.
        if found != FOLDER && old.content != ABSENT {
            return deleted.take(&parent, above, name);
        }
        let kind = if found == FOLDER { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        match rustix::fs::unlinkat(&parent, name, kind) {
            Ok(()) | Err(Errno::NOTEMPTY) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}

impl SourceFolder<'_> {
    fn id(self) -> io::Result<String> {
        let entries = match self {
            Self::Image { id, .. } => return Ok(id.to_owned()),
            Self::Entries(entries) => entries.iter().map(SourceEntry::declared),
        };
        let describe = |entry: SourceEntry<'_>| Ok(format!("{:?} {} {}\n", entry.path, entry.mode, entry.content()?));
        checksum(entries.map(describe).collect::<io::Result<String>>()?.as_bytes())
    }
}

impl<'a> SourceEntry<'a> {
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

    fn is_top(&self) -> bool {
        self.path == Path::new(".")
    }

    /// Returns the start of a file, and nothing for another entry.
    fn text(&self) -> io::Result<String> {
        let mut bytes = Vec::new();
        match &self.kind {
            SourceKind::Bytes(own) => bytes.extend_from_slice(own),
            SourceKind::File(path) => drop(File::open(path)?.take(MAX_RULES_BYTES).read_to_end(&mut bytes)?),
            SourceKind::Folder | SourceKind::Link(_) => {}
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// As [`content_of`].
    pub(super) fn content(&self) -> io::Result<String> {
        match &self.kind {
            SourceKind::Folder => Ok(FOLDER.to_owned()),
            SourceKind::Bytes(bytes) => checksum(*bytes),
            SourceKind::File(path) => checksum(File::open(path)?),
            SourceKind::Link(target) => Ok(format!("link {}", target.display())),
        }
    }

    fn create_unfinished(&self, parent: &OwnedFd, owner: (u32, u32)) -> io::Result<()> {
        let mut content: Box<dyn Read> = match &self.kind {
            SourceKind::Folder => return Err(io::ErrorKind::IsADirectory.into()),
            SourceKind::Bytes(bytes) => Box::new(*bytes),
            SourceKind::File(path) => Box::new(File::open(path)?),
            SourceKind::Link(target) => {
                rustix::fs::symlinkat(target, parent, UNFINISHED)?;
                let (user, group) = (Some(Uid::from_raw(owner.0)), Some(Gid::from_raw(owner.1)));
                return Ok(rustix::fs::chownat(parent, UNFINISHED, user, group, AtFlags::SYMLINK_NOFOLLOW)?);
            }
        };
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
        let mut file = File::from(rustix::fs::openat(parent, UNFINISHED, flags, Mode::empty())?);
        io::copy(&mut content, &mut file)?;
        set_attributes(&file.into(), owner, self.mode)
    }
}

/// Opens a path of folders, and creates those that are missing.
pub(super) fn provide_folders(root: &OwnedFd, names: &[&OsStr]) -> io::Result<OwnedFd> {
    names.iter().try_fold(root.try_clone()?, |parent, name| provide_folder(&parent, name, 0o755, None))
}

/// Opens a folder, or creates it with these attributes.
fn provide_folder(parent: &OwnedFd, name: &OsStr, mode: u32, owner: Option<(u32, u32)>) -> io::Result<OwnedFd> {
    if let Some(folder) = open_folder(parent, name)? {
        return Ok(folder);
    }
    set_aside(parent, name)?;
    rustix::fs::mkdirat(parent, name, Mode::RWXU)?;
    let folder = open_folder(parent, name)?.ok_or(io::ErrorKind::NotFound)?;
    set_attributes(&folder, owner.map_or_else(|| owner_of(parent), Ok)?, mode).map(|()| folder)
}

/// Renames an entry, if there is one, to `.NAME.replaced-RANDOM`. Programs that read all files of a folder skip such names.
fn set_aside(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    // The longest name has 255 bytes.
    let start = OsStr::from_bytes(&name.as_bytes()[..name.len().min(220)]);
    let aside = OsString::from_iter([".".as_ref(), start, format!(".replaced-{}", random_word()).as_ref()]);
    match rustix::fs::renameat_with(parent, name, parent, aside, RenameFlags::NOREPLACE) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

fn is_manifest(name: &OsStr) -> bool {
    name.as_bytes().starts_with(MANIFEST_PREFIX.as_bytes())
}

pub(super) fn random_word() -> String {
    format!("{:016x}", rand::random::<u64>())
}

/// Returns the checksum of a file, the target of a link, [`FOLDER`] or [`ABSENT`].
fn content_of(parent: &OwnedFd, name: &OsStr) -> io::Result<String> {
    let kind = match rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => return Ok(ABSENT.to_owned()),
        found => FileType::from_raw_mode(found?.st_mode),
    };
    Ok(match kind {
        FileType::Directory => FOLDER.to_owned(),
        FileType::Symlink => format!("link {}", rustix::fs::readlinkat(parent, name, Vec::new())?.to_string_lossy()),
        _ => open_file(parent, name)?.map(checksum).transpose()?.unwrap_or_default(),
    })
}

/// Returns `None` unless it is a regular file. Opening anything else could block, or reach a device.
fn open_file(parent: &OwnedFd, name: &OsStr) -> io::Result<Option<File>> {
    let found = match rustix::fs::openat(parent, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
    {
        Err(Errno::NOENT) => return Ok(None),
        opened => opened?,
    };
    let is_file = FileType::from_raw_mode(rustix::fs::fstat(&found)?.st_mode) == FileType::RegularFile;
    is_file.then(|| File::open(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&found)))).transpose()
}

fn owner_of(folder: &OwnedFd) -> io::Result<(u32, u32)> {
    let found = rustix::fs::fstat(folder)?;
    Ok((found.st_uid, found.st_gid))
}

pub(super) fn checksum(content: impl Read) -> io::Result<String> {
    let mut sum = IoWrapper(Sha256::new());
    io::copy(&mut BufReader::with_capacity(64 << 10, content), &mut sum)?;
    Ok(hex::encode(sum.0.finalize()))
}

fn explain(path: &str, error: &io::Error) -> io::Error {
    let text = match error.kind() {
        io::ErrorKind::StorageFull => format!("it has no space for {path:?}; increase its size"),
        _ => format!("cannot write {path:?}: {error}"),
    };
    io::Error::new(error.kind(), text)
}
