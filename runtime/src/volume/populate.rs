//! Gives an empty volume the files that the image has at its mount path.
//!
//! ```text
//!   copy to .bellows-copy/partial ──sync, rename──> .bellows-copy/complete ──rename each entry──> the volume's root
//! ```
//!
//! After a crash, the next launch deletes a partial copy and finishes a complete one. Other containers may use the volume meanwhile. The
//! staging folder belongs to a user that none of them has, so they cannot enter, rename or imitate it.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, PoisonError};

use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, ResolveFlags};
use rustix::io::Errno;

use super::{OpenVolume, tree_copy};
use crate::mount_spec::VolumeMountOptions;
use crate::spec::{ContainerSpec, User};

const STAGING: &str = ".bellows-copy";
const STAGING_OWNER: u32 = u32::MAX - 1;
const PARTIAL: &str = "partial";
const COMPLETE: &str = "complete";
const FOLDER: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

impl OpenVolume {
    /// Prepares the volume for a container that mounts it at `target`. Writes nothing to a volume with data.
    pub(crate) fn populate(&self, spec: &ContainerSpec, target: &Path, options: VolumeMountOptions) -> io::Result<()> {
        let _lock = PopulateLock::acquire(&self.device.path);
        self.finish_copy().map_err(explain)?;
        if !is_empty(&self.root)? {
            return Ok(());
        }
        let source = if options.no_copy { None } else { image_folder(&spec.root, target)? };
        let chosen = options.owner.map(|(user, group)| (user.into(), group.into()));
        match source {
            Some(source) if !is_empty(&source)? => {
                let staged = self.stage_copy(&source, (!options.read_only).then_some(&spec.user));
                staged.and(self.finish_copy()).map_err(explain)?
            }
            _ if options.read_only || (options.shared && !self.is_as_formatted()?) => return Ok(()),
            Some(source) => self.take_attributes_of(&source, &spec.user)?,
            None => self.give_to(writer_of(&spec.root, target, (spec.user.uid, spec.user.gid))?)?,
        }
        chosen.map_or(Ok(()), |owner| self.give_to(owner))
    }

    /// The copy's top folder goes to `writer` if that user could not write there otherwise.
    fn stage_copy(&self, source: &OwnedFd, writer: Option<&User>) -> io::Result<()> {
        match rustix::fs::mkdirat(&self.root, STAGING, Mode::RWXU) {
            // An app has data under this name.
            Err(Errno::EXIST) => return Ok(()),
            created => created?,
        }
        let staging = open_folder(&self.root, STAGING)?.ok_or(io::ErrorKind::NotFound)?;
        fchown(&staging, Some(STAGING_OWNER), Some(STAGING_OWNER))?;
        // A container could change the mode until now.
        rustix::fs::fchmod(&staging, Mode::RWXU)?;
        let partial = path_of(&staging).join(PARTIAL);
        tree_copy::copy_tree(&path_of(source), &partial)?;
        let top = fs::metadata(&partial)?;
        if let Some(user) = writer.filter(|user| !can_write(user, &top)) {
            rustix::fs::chmod(&partial, Mode::from_raw_mode(top.mode()) | Mode::RWXU)?;
            std::os::unix::fs::chown(&partial, Some(user.uid), Some(user.gid))?;
        }
        rustix::fs::syncfs(&self.root)?;
        // A running container may have written to the volume meanwhile.
        if is_empty(&self.root)? {
            rustix::fs::renameat(&staging, PARTIAL, &staging, COMPLETE)?;
        }
        Ok(())
    }

    /// Puts a complete copy in place, and removes the staging folder.
    fn finish_copy(&self) -> io::Result<()> {
        let Some(staging) = open_folder(&self.root, STAGING)? else { return Ok(()) };
        if rustix::fs::fstat(&staging)?.st_uid != STAGING_OWNER {
            // An empty one is left by a crash right after its creation. Any other belongs to an app.
            return match rustix::fs::unlinkat(&self.root, STAGING, AtFlags::REMOVEDIR) {
                Ok(()) | Err(Errno::NOTEMPTY) => Ok(()),
                Err(errno) => Err(errno.into()),
            };
        }
        let moved = open_folder(&staging, COMPLETE)?.map(|complete| self.move_to_root(&complete)).transpose()?;
        fs::remove_dir_all(path_of(&self.root).join(STAGING))?;
        if let Some(folder) = moved {
            tree_copy::copy_times(&folder, &path_of(&self.root))?;
        }
        Ok(rustix::fs::fsync(&self.root)?)
    }

    /// Returns the attributes that the folder had before.
    fn move_to_root(&self, complete: &OwnedFd) -> io::Result<Metadata> {
        let from = path_of(complete);
        let folder = fs::metadata(&from)?;
        tree_copy::copy_attributes(&from, &folder, &path_of(&self.root))?;
        for entry in fs::read_dir(&from)? {
            let name = entry?.file_name();
            match rustix::fs::renameat_with(complete, &name, &self.root, &name, RenameFlags::NOREPLACE) {
                // What an app has written stays.
                Ok(()) | Err(Errno::EXIST) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(folder)
    }

    fn is_as_formatted(&self) -> io::Result<bool> {
        let root = fs::metadata(path_of(&self.root))?;
        Ok((root.uid(), root.gid(), root.mode() & 0o7777) == (0, 0, 0o755))
    }

    /// `source` is the image's empty folder.
    fn take_attributes_of(&self, source: &OwnedFd, user: &User) -> io::Result<()> {
        let source = path_of(source);
        let folder = fs::metadata(&source)?;
        tree_copy::copy_attributes(&source, &folder, &path_of(&self.root))?;
        if can_write(user, &folder) {
            return Ok(());
        }
        rustix::fs::fchmod(&self.root, Mode::from_raw_mode(folder.mode()) | Mode::RWXU)?;
        self.give_to((user.uid, user.gid))
    }

    fn give_to(&self, (user, group): (u32, u32)) -> io::Result<()> {
        fchown(&self.root, Some(user), Some(group))
    }
}

/// Returns the owner for a volume at `path` that gets none from the image's folder. That is `user`, unless it is root.
///
/// Root can write in any case, but the user that it becomes cannot. That user usually owns a folder at or above `path`.
pub fn writer_of(image: &Path, path: &Path, user: (u32, u32)) -> io::Result<(u32, u32)> {
    for folder in path.ancestors().filter(|_| user.0 == 0) {
        let found = image_folder(image, folder)?.map(rustix::fs::fstat).transpose()?;
        if let Some(found) = found.filter(|found| found.st_uid != 0) {
            return Ok((found.st_uid, found.st_gid));
        }
    }
    Ok(user)
}

fn can_write(user: &User, folder: &Metadata) -> bool {
    // Not even root can write to a folder whose owner does not exist in the container.
    if folder.uid().max(folder.gid()) > u32::from(u16::MAX) {
        return false;
    }
    let needed = if user.uid == folder.uid() {
        0o300
    } else if user.gid == folder.gid() || user.groups.contains(&folder.gid()) {
        0o030
    } else {
        0o003
    };
    user.uid == 0 || folder.mode() & needed == needed
}

fn explain(error: io::Error) -> io::Error {
    let text = match error.kind() {
        io::ErrorKind::StorageFull => {
            "the volume is too small for the image's files at this path; increase its size".to_owned()
        }
        _ => format!("cannot copy the image's files into the volume: {error}"),
    };
    io::Error::new(error.kind(), text)
}

/// Opens a folder of a root file system, and resolves links as a container would. Returns `None` if there is no folder.
pub(super) fn image_folder(image: &Path, path: &Path) -> io::Result<Option<OwnedFd>> {
    let image = File::open(image)?;
    loop {
        match rustix::fs::openat2(&image, path, FOLDER, Mode::empty(), ResolveFlags::IN_ROOT) {
            // A mount or a rename anywhere on the host interrupts the lookup of `..`.
            Err(Errno::AGAIN) => {}
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
            opened => return Ok(Some(opened?)),
        }
    }
}

pub(super) fn open_folder(parent: &OwnedFd, name: impl rustix::path::Arg) -> io::Result<Option<OwnedFd>> {
    match rustix::fs::openat(parent, name, FOLDER | OFlags::NOFOLLOW, Mode::empty()) {
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
        opened => Ok(Some(opened?)),
    }
}

/// Ignores the staging folder.
pub(super) fn is_empty(folder: &OwnedFd) -> io::Result<bool> {
    for entry in fs::read_dir(path_of(folder))? {
        if entry?.file_name() != STAGING {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The dot makes the path name the folder also for calls that do not follow a link.
pub(super) fn path_of(folder: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}/.", folder.as_raw_fd()).into()
}

/// The devices of the volumes that are being populated.
static LOCKED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
static UNLOCKED: Condvar = Condvar::new();

/// Makes other launches with the same volume wait. It is not a file lock in the volume, because a container could hold that forever.
pub(super) struct PopulateLock<'a>(&'a str);

impl<'a> PopulateLock<'a> {
    pub(super) fn acquire(device: &'a str) -> Self {
        let locked = LOCKED.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = UNLOCKED.wait_while(locked, |locked| locked.contains(device));
        waited.unwrap_or_else(PoisonError::into_inner).insert(device.to_owned());
        Self(device)
    }
}

impl Drop for PopulateLock<'_> {
    fn drop(&mut self) {
        LOCKED.lock().unwrap_or_else(PoisonError::into_inner).remove(self.0);
        UNLOCKED.notify_all();
    }
}
