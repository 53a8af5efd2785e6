//! Keeps the files that have left the source of a volume for a while, in case that was a mistake.
//!
//! Each update moves them into one folder in the volume's root. They get an ending there, so that programs that read
//! all `.conf` files of a tree skip them.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use super::populate::path_of;
use super::source_files::{provide_folders, random_word};

const PREFIX: &str = ".bellows-deleted-";
/// No update removes such a folder.
const LASTING_PREFIX: &str = ".bellows-kept-";
const KEPT_FOR: Duration = Duration::from_hours(30 * 24);

/// The folder of one update, which is created with its first file.
pub(super) struct DeletedFiles<'a> {
    root: &'a OwnedFd,
    name: String,
}

impl<'a> DeletedFiles<'a> {
    pub fn new(root: &'a OwnedFd) -> Self {
        Self { root, name: format!("{PREFIX}{}", random_word()) }
    }

    pub fn lasting(root: &'a OwnedFd) -> Self {
        Self { root, name: format!("{LASTING_PREFIX}{}", random_word()) }
    }

    /// Moves the entry `name` of the folder `parent`, which is at `above` in the volume.
    pub fn take(&self, parent: &OwnedFd, above: &Path, name: &OsStr) -> io::Result<()> {
        let folders = Vec::from_iter([OsStr::new(&self.name)].into_iter().chain(above));
        // The longest name has 255 bytes.
        let start = OsStr::from_bytes(&name.as_bytes()[..name.len().min(247)]);
        let kept = OsString::from_iter([start, ".deleted".as_ref()]);
        Ok(rustix::fs::renameat(parent, name, provide_folders(self.root, &folders)?, kept)?)
    }

    pub fn remove_expired(&self) -> io::Result<()> {
        self.remove_older_than(KEPT_FOR)
    }

    pub fn remove_earlier(&self) -> io::Result<()> {
        self.remove_older_than(Duration::ZERO)
    }

    /// Never removes the folder of this update.
    fn remove_older_than(&self, age: Duration) -> io::Result<()> {
        for entry in fs::read_dir(path_of(self.root))? {
            let entry = entry?;
            if !entry.file_name().as_bytes().starts_with(PREFIX.as_bytes()) || entry.file_name() == *self.name {
                continue;
            }
            let found = entry.metadata()?;
            if found.is_dir() && found.modified()?.elapsed().unwrap_or_default() >= age {
                fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(())
    }
}
