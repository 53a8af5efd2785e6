//! Detects that a state directory is a copy, for example one that was restored from a backup.
//!
//! The file `origin` contains its own inode number and creation time. In a copy of the directory, the file has others. The agents detect what
//! this cannot, such as a restored disk image: they have obeyed a leader that the older state does not know.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use bellows_image::files::replace_file_with;

pub(crate) struct Origin {
    path: PathBuf,
}

impl Origin {
    pub(crate) fn new(state_dir: &Path) -> Self {
        Self { path: state_dir.join("origin") }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Directories of releases without this file are not copies.
    pub(crate) fn is_copy(&self) -> io::Result<bool> {
        match fs::read_to_string(&self.path) {
            Ok(text) => Ok(text != identity(&File::open(&self.path)?)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Makes this directory an original.
    pub(crate) fn claim(&self) -> io::Result<()> {
        replace_file_with(&self.path, 0o600, |file| Ok(identity(file)?.into_bytes()))
    }
}

fn identity(file: &File) -> io::Result<String> {
    let metadata = file.metadata()?;
    // Some file systems do not record the creation time. The inode number alone still identifies most copies.
    let created = metadata.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    Ok(format!("{} {}\n", metadata.ino(), created.as_nanos()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_detected_until_they_are_claimed() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let original = Origin::new(dir.path());
        assert!(!original.is_copy().expect("readable"), "an empty directory");
        original.claim().expect("writable");
        assert!(!original.is_copy().expect("readable"));
        let backup = dir.path().join("backup");
        fs::create_dir(&backup).expect("writable");
        fs::copy(original.path(), backup.join("origin")).expect("writable");
        let copy = Origin::new(&backup);
        assert!(copy.is_copy().expect("readable"));
        copy.claim().expect("writable");
        assert!(!copy.is_copy().expect("readable"));
    }
}
