//! Writes the changes of a source folder into a volume in which containers write too.
//!
//! A manifest in the volume lists what was written. An entry that the source has not changed since is left alone,
//! whatever the containers did with it. All conflicts are found before the first write. Nothing that a container has
//! written is deleted: if it has to give way, it is renamed.
//!
//! The manifest also names each change before it is made. A rollback thus undoes an update that has failed halfway.
//!
//! A web server may publish the whole folder. The manifest and the renamed files therefore get random names.
//!
//! Containers may use the volume meanwhile, and this runs as the host's root. It therefore follows no link in the volume.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bellows_types::app::files::{JOURNAL_ENDINGS, database_of};
use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, RenameFlags, ResolveFlags, Uid, XattrFlags};
use rustix::io::Errno;

use super::OpenVolume;
use super::deleted_files::DeletedFiles;
use super::populate::{PopulateLock, is_empty, open_folder, path_of};
use super::source_conflicts::{ConflictRule, IgnoredPaths, Verdict, judge, kept_folders};
use super::source_folder::{SourceEntry, SourceFolder, checksum};
use super::source_manifest::{ABSENT, FOLDER, MANIFEST_PREFIX, Manifest, PlannedWrite, is_manifest};
use crate::mounted_folder::{self, set_attributes};

/// A file is written under this name in the volume's root, and then renamed.
const UNFINISHED: &str = ".bellows-source.new";
/// A container can replace the manifest. A real one of this size has about a million entries.
const MAX_MANIFEST_BYTES: u64 = 256 << 20;
/// An extended attribute of the root with the id of the last source. Unlike the manifest, no container can delete it.
const LAST_SOURCE: &str = "trusted.bellows.source";
/// The content of a path that leads through a file or a link of a container, of a folder that its files keep from
/// being replaced, or of a database whose journal has its latest writes.
const BLOCKED: &str = "blocked";

/// A source, and how a volume gets it.
pub struct SourceUpdate<'a> {
    pub source: SourceFolder<'a>,
    /// Apps with different sources can share a volume.
    pub app: &'a str,
    /// Patterns of the files that another copy of the source may lack.
    pub gitignore: &'a [String],
    /// Git has the source's other files.
    pub is_tracked: bool,
    /// Names this copy of the source. Empty if that is not known.
    pub checkout: &'a str,
    pub rule: ConflictRule,
    /// Gets an empty volume, and one that root has from an app that has started earlier. Root can write in any case.
    pub owner: (u32, u32),
}

impl OpenVolume {
    /// Writes what has changed in the source since the last call.
    ///
    /// Returns the paths of the conflicts that the rule leaves open. Nothing is written then.
    pub fn update_from(&self, update: &SourceUpdate<'_>) -> io::Result<Vec<String>> {
        let SourceUpdate { source, app, .. } = *update;
        let _lock = PopulateLock::acquire(&self.device.path);
        let name = self.manifest_name()?;
        let mut before = self.read_manifest(&name)?;
        let id = source.id()?;
        if before.sources.get(app) == Some(&id) {
            return Ok(Vec::new());
        }
        let mut listing = source.list()?;
        let ignored = IgnoredPaths::new(update.gitignore, update.is_tracked, &listing.entries)?;
        let ignored = ignored.in_checkout(update.checkout);
        let mut manifest = before.clone();
        let mut writes = manifest.take_source(std::mem::take(&mut listing.entries), app, &id, &ignored)?;
        // A container has deleted the manifest, and the source is the same.
        if before.sources.is_empty() && self.attribute(LAST_SOURCE)? == Some(id.clone()) {
            writes.clear();
        }

        let judged = self.judge_all(writes, &before, &ignored, update.rule)?;
        judged.iter().for_each(|(write, verdict)| manifest.note(write, *verdict));
        if judged.iter().any(|(_, verdict)| *verdict == Verdict::Conflict) {
            // `Replace` would also undo the earlier choices.
            let open = judged.iter().filter(|(_, verdict)| matches!(verdict, Verdict::Conflict | Verdict::Keep));
            return Ok(Vec::from_iter(BTreeSet::from_iter(open.map(|(write, _)| write.path.clone()))));
        }
        let kept = kept_folders(&judged);
        let is_accepted = |(write, verdict): &(PlannedWrite<'_>, Verdict)| {
            matches!(verdict, Verdict::Write | Verdict::Replace)
                && !Path::new(&write.path).ancestors().any(|path| kept.contains(path))
        };
        let accepted: Vec<_> = judged.into_iter().filter(is_accepted).map(|(write, _)| write).collect();

        self.set_owner(&before, app, listing.owner.unwrap_or(update.owner))?;
        if !accepted.is_empty() {
            before.announce(&accepted, app);
            self.write_manifest(&name, &before)?;
            accepted.iter().try_for_each(|write| self.set_database_aside(&write.path, &before))?;
            self.perform(&accepted, update.rule)?;
        }
        self.complete_update(&name, &manifest, &id).map(|()| Vec::new())
    }

    /// Returns the image with whose files the volume has started, unless a source has been written since.
    pub fn image_before_first_source(&self) -> io::Result<Option<String>> {
        if self.attribute(LAST_SOURCE)?.is_some() {
            return Ok(None);
        }
        Ok(self.recorded_image()?.map(|(_, image)| image))
    }

    /// Makes a source the first one of the volume, without writing a file of it.
    pub fn record_as_written(&self, source: SourceFolder<'_>, app: &str) -> io::Result<()> {
        let _lock = PopulateLock::acquire(&self.device.path);
        let name = self.manifest_name()?;
        let mut manifest = self.read_manifest(&name)?;
        if !manifest.sources.is_empty() {
            return Ok(());
        }
        let (mut listing, id) = (source.list()?, source.id()?);
        manifest.take_source(std::mem::take(&mut listing.entries), app, &id, &IgnoredPaths::new(&[], false, &[])?)?;
        self.complete_update(&name, &manifest, &id)
    }

    fn complete_update(&self, name: &OsStr, manifest: &Manifest, id: &str) -> io::Result<()> {
        self.write_manifest(name, manifest)?;
        Ok(rustix::fs::fsetxattr(&self.root, LAST_SOURCE, id.as_bytes(), XattrFlags::empty())?)
    }

    fn set_owner(&self, before: &Manifest, app: &str, owner: (u32, u32)) -> io::Result<()> {
        let is_further_app = !before.sources.contains_key(app) && !before.sources.is_empty();
        if is_empty(&self.root)? {
            set_attributes(&self.root, owner, 0o755)?;
        } else if is_further_app && owner.0 != 0 && owner_of(&self.root)?.0 == 0 {
            self.give_written_entries(before, owner)?;
        }
        Ok(())
    }

    /// A journal is written only together with its database, unless neither side has such a database.
    fn judge_all<'a>(
        &self,
        writes: Vec<PlannedWrite<'a>>,
        before: &Manifest,
        ignored: &IgnoredPaths,
        rule: ConflictRule,
    ) -> io::Result<Vec<(PlannedWrite<'a>, Verdict)>> {
        let mut judged = Vec::new();
        let mut written = BTreeSet::new();
        let deleted: BTreeSet<PathBuf> =
            writes.iter().filter(|write| write.content == ABSENT).map(|write| write.path.clone().into()).collect();
        for write in writes {
            let mut found = self.found_at(&write.path, before)?;
            let replaces_folder = found == FOLDER && ![FOLDER, ABSENT].contains(&&*write.content);
            if (replaces_folder && self.has_other_entries(Path::new(&write.path), &deleted)?)
                || (self.has_file(&write.path)? && self.has_own_journal(&write.path, before)?)
            {
                found = BLOCKED.to_owned();
            }
            let verdict = judge(&write, &found, ignored, rule);
            written.extend(matches!(verdict, Verdict::Write | Verdict::Replace).then(|| write.path.clone()));
            judged.push((write, verdict));
        }
        for (write, verdict) in &mut judged {
            let Some(database) = database_of(&write.path).filter(|path| !written.contains(*path)) else { continue };
            if write.content != FOLDER && self.has_file(database)? {
                *verdict = Verdict::LeaveToContainer;
            }
        }
        Ok(judged)
    }

    /// Returns whether a folder has anything besides the `known` paths, at any depth.
    fn has_other_entries(&self, path: &Path, known: &BTreeSet<PathBuf>) -> io::Result<bool> {
        let Some(folder) = self.open_within(path, OFlags::DIRECTORY)? else { return Ok(false) };
        for entry in fs::read_dir(path_of(&folder))? {
            let inner = path.join(entry?.file_name());
            if !known.contains(&inner) || self.has_other_entries(&inner, known)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether a container has written a journal beside this file.
    fn has_own_journal(&self, path: &str, manifest: &Manifest) -> io::Result<bool> {
        for journal in JOURNAL_ENDINGS.map(|ending| format!("{path}{ending}")) {
            if self.has_file(&journal)? {
                let found = self.found_at(&journal, manifest)?;
                if manifest.entries.get(&journal).is_none_or(|written| !written.has(&found)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn has_file(&self, path: &str) -> io::Result<bool> {
        let Some(found) = self.open_within(Path::new(path), OFlags::PATH | OFlags::NOFOLLOW)? else { return Ok(false) };
        Ok(FileType::from_raw_mode(rustix::fs::fstat(found)?.st_mode) != FileType::Directory)
    }

    /// As [`content_of`], or [`BLOCKED`]. A file of the source on the way does not block, because it is deleted first.
    fn found_at(&self, path: &str, manifest: &Manifest) -> io::Result<String> {
        if let Some((parent, _, name)) = self.parent_of(path)? {
            return content_of(&parent, name);
        }
        let Some((above, _)) = path.rsplit_once('/') else { return Ok(ABSENT.to_owned()) };
        let found = self.found_at(above, manifest)?;
        let is_free = found == ABSENT || manifest.entries.get(above).is_some_and(|entry| entry.has(&found));
        Ok(if is_free { ABSENT } else { BLOCKED }.to_owned())
    }

    /// Renames a database together with its journals, so that it stays whole and its successor gets none of them.
    fn set_database_aside(&self, path: &str, manifest: &Manifest) -> io::Result<()> {
        if !self.has_file(path)? || !self.has_own_journal(path, manifest)? {
            return Ok(());
        }
        let Some((parent, _, name)) = self.parent_of(path)? else { return Ok(()) };
        let aside = name_aside(name);
        [""].into_iter().chain(JOURNAL_ENDINGS).try_for_each(|ending| {
            let [from, to] = [name, &aside].map(|start| OsString::from_iter([start, ending.as_ref()]));
            rename_if_present(&parent, &from, &to)
        })
    }

    /// The files that earlier updates have deleted give way if the source does not fit beside them.
    fn perform(&self, writes: &[PlannedWrite<'_>], rule: ConflictRule) -> io::Result<()> {
        let deleted = DeletedFiles::new(&self.root);
        let lasting = DeletedFiles::lasting(&self.root);
        deleted.remove_expired()?;
        for write in writes {
            // A rollback asks nobody before it takes away what may be the only copy.
            let folder = if rule == ConflictRule::Restore && write.old.was_untracked { &lasting } else { &deleted };
            let attempt =
                || write.entry.as_ref().map_or_else(|| self.delete(write, folder), |one| self.write(one, write));
            let done = attempt().or_else(|error| match error.kind() {
                io::ErrorKind::StorageFull => deleted.remove_earlier().and_then(|()| attempt()),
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
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV | Errno::NAMETOOLONG) => Ok(None),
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
        let entry = SourceEntry::file(name.into(), &text);
        self.write_unfinished(&entry, &self.root).map_err(|error| explain(MANIFEST_PREFIX, &error))?;
        rustix::fs::syncfs(&self.root)?;
        Ok(rustix::fs::renameat(&self.root, UNFINISHED, &self.root, name)?)
    }

    /// Looks at the present entry again, because a running container may have changed it since it was judged.
    fn write(&self, entry: &SourceEntry<'_>, PlannedWrite { content, old, .. }: &PlannedWrite<'_>) -> io::Result<()> {
        let names = mounted_folder::names(&entry.path)?;
        let Some((name, above)) = names.split_last() else { return Ok(()) };
        let parent = provide_folders(&self.root, above)?;
        if content == FOLDER {
            return provide_folder(&parent, name, entry.mode, entry.owner).map(drop);
        }
        self.write_unfinished(entry, &parent)?;
        let found = content_of(&parent, name)?;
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
        entry.create(&self.root, UNFINISHED, owner).or_else(|error| remove().and(Err(error)))
    }

    /// Leaves a folder in which a container has files.
    fn delete(&self, PlannedWrite { path, old, .. }: &PlannedWrite<'_>, deleted: &DeletedFiles<'_>) -> io::Result<()> {
        let Some((parent, above, name)) = self.parent_of(path)? else { return Ok(()) };
        let flags = match &*content_of(&parent, name)? {
            ABSENT => return Ok(()),
            FOLDER => AtFlags::REMOVEDIR,
            found if !old.has(found) || old.is_of_container => return set_aside(&parent, name),
            _ if old.content != ABSENT => return deleted.take(&parent, above, name),
            // What a failed update has added was never in use.
            _ => AtFlags::empty(),
        };
        match rustix::fs::unlinkat(&parent, name, flags) {
            Ok(()) | Err(Errno::NOTEMPTY) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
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
    rename_if_present(parent, name, &name_aside(name))
}

fn name_aside(name: &OsStr) -> OsString {
    // The longest name has 255 bytes, also with the ending of a journal.
    let start = OsStr::from_bytes(&name.as_bytes()[..name.len().min(220)]);
    OsString::from_iter([".".as_ref(), start, format!(".replaced-{}", random_word()).as_ref()])
}

fn rename_if_present(parent: &OwnedFd, from: &OsStr, to: &OsStr) -> io::Result<()> {
    match rustix::fs::renameat_with(parent, from, parent, to, RenameFlags::NOREPLACE) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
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

fn explain(path: &str, error: &io::Error) -> io::Error {
    let text = match error.kind() {
        io::ErrorKind::StorageFull => format!("it has no space for {path:?}; increase its size"),
        _ => format!("cannot write {path:?}: {error}"),
    };
    io::Error::new(error.kind(), text)
}
