//! Finds out whether a volume would hide files that a new image brings.
//!
//! An extended attribute of the volume's root has a checksum of the first image's files. Containers cannot see it, and
//! backups keep it.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::XattrFlags;
use rustix::io::Errno;
use sha2::{Digest, Sha256};

use super::populate::{image_folder, path_of};
use super::source_folder::checksum;
use super::{OpenVolume, tree_copy};

/// Its value is the checksum, a space, and the id of the latest image with these files.
const ATTRIBUTE: &str = "trusted.bellows.image-files";
const NO_FILES: &str = "none";

impl OpenVolume {
    /// Returns whether the image has files at `path` that differ from those of the first image for which this was called.
    ///
    /// `id` names the image's content, so that its files are read only once.
    pub fn hides_files_of(&self, image: &Path, id: &str, path: &Path) -> io::Result<bool> {
        let recorded = self.recorded_image()?;
        if recorded.as_ref().is_some_and(|(_, latest)| latest == id) {
            return Ok(false);
        }

        let files = checksum_of_files(image, path)?;
        if recorded.is_some_and(|(first, _)| first != files) {
            return Ok(files != NO_FILES);
        }
        rustix::fs::fsetxattr(&self.root, ATTRIBUTE, format!("{files} {id}").as_bytes(), XattrFlags::empty())?;
        Ok(false)
    }

    /// Returns the checksum of the files with which the volume has started, and the latest image that has them.
    pub(super) fn recorded_image(&self) -> io::Result<Option<(String, String)>> {
        let text = self.attribute(ATTRIBUTE)?.unwrap_or_default();
        Ok(text.split_once(' ').map(|(files, id)| (files.to_owned(), id.to_owned())))
    }

    /// Reads an extended attribute of the volume's root.
    pub(super) fn attribute(&self, name: &str) -> io::Result<Option<String>> {
        let mut value = [0; 256];
        match rustix::fs::fgetxattr(&self.root, name, &mut value) {
            Err(Errno::NODATA) => Ok(None),
            length => Ok(Some(String::from_utf8_lossy(&value[..length?]).into_owned())),
        }
    }
}

/// Covers the names and contents of files and links. Each build gives them other times.
fn checksum_of_files(image: &Path, path: &Path) -> io::Result<String> {
    let Some(folder) = image_folder(image, path)? else { return Ok(NO_FILES.to_owned()) };
    let top = path_of(&folder);
    let mut all = None;
    for (name, found) in tree_copy::list_tree(&top)? {
        let content = match found.file_type() {
            kind if kind.is_file() => checksum(File::open(top.join(&name))?)?,
            kind if kind.is_symlink() => checksum(fs::read_link(top.join(&name))?.as_os_str().as_bytes())?,
            _ => continue,
        };
        all.get_or_insert_with(Sha256::new).update([name.as_os_str().as_bytes(), content.as_bytes()].join(&0));
    }
    Ok(all.map_or_else(|| NO_FILES.to_owned(), |all| hex::encode(all.finalize())))
}
