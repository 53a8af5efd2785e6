//! Marks the images that a process needs, so that no garbage collection removes them.
//!
//! Pins outlive their process, because replicas keep running without their agent. Each pin is an empty file, so releasing it needs no disk space.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::FlockOperation;

use super::digest::Digest;
use super::error::{Result, io_error};
use super::store::{Store, digests_in, make_folder};

/// Pins of nodes protect unpacked images, and the blobs of images that are not unpacked yet.
pub(super) const NODE: &str = "node-";
/// Pins of controllers protect blobs.
pub(super) const CONTROLLER: &str = "controller-";

/// The pins of one agent or controller.
#[derive(Debug, Clone)]
pub struct Pins {
    store: Store,
    folder: PathBuf,
}

impl Store {
    /// Returns the pins of the process with this state directory.
    pub fn pins(&self, state: &Path) -> Result<Pins> {
        let state = fs::canonicalize(state).map_err(io_error("find", state))?;
        // A store inside the state directory moves with it, and must keep its owner then.
        let owner = match self.folder().starts_with(&state) {
            true => "owner".to_owned(),
            false => Digest::of(state.as_os_str().as_encoded_bytes()).hex(),
        };
        let folder = self.folder().join("pins").join([if self.is_node { NODE } else { CONTROLLER }, &owner].concat());
        make_folder(&folder)?;
        Ok(Pins { store: self.clone(), folder })
    }

    pub(super) fn pinned_by(&self, kind: &str) -> Result<BTreeSet<Digest>> {
        let folder = self.folder().join("pins");
        let mut pinned = BTreeSet::new();
        for owner in fs::read_dir(&folder).map_err(io_error("list", &folder))? {
            let owner = owner.map_err(io_error("list", &folder))?;
            if owner.file_name().as_encoded_bytes().starts_with(kind.as_bytes()) {
                pinned.extend(digests_in(&owner.path())?);
            }
        }
        Ok(pinned)
    }

    /// Restarts the grace period of a blob, for an upload that relies on it. Returns whether it is stored.
    pub fn reserve_blob(&self, digest: &Digest) -> Result<bool> {
        let _lock = self.lock(FlockOperation::LockShared)?;
        set_last_use(&self.stored_path(digest), SystemTime::now())
    }

    /// Ends the grace period of a pinned image's blobs: they are garbage as soon as the pin is released.
    pub fn end_grace(&self, manifest: &Digest) -> Result<()> {
        let expire = |blob| set_last_use(&self.stored_path(&blob), SystemTime::UNIX_EPOCH).map(drop);
        self.referenced_blobs(manifest)?.into_iter().try_for_each(expire)
    }
}

impl Pins {
    pub fn add(&self, image: &Digest) -> Result<()> {
        let _lock = self.store.lock(FlockOperation::LockShared)?;
        let path = self.folder.join(image.hex());
        File::create(&path).map(drop).map_err(io_error("create", &path))
    }

    /// Pins exactly these images.
    pub fn replace(&self, images: &BTreeSet<Digest>) -> Result<()> {
        let before = digests_in(&self.folder)?;
        for released in before.difference(images) {
            if self.store.is_node {
                set_last_use(&self.store.tree_path(released), SystemTime::now())?;
            }
            let path = self.folder.join(released.hex());
            fs::remove_file(&path).map_err(io_error("remove", &path))?;
        }
        images.difference(&before).try_for_each(|image| self.add(image))
    }
}

/// Sets the time from which garbage collection counts the age. Returns whether the path exists.
pub(super) fn set_last_use(path: &Path, time: SystemTime) -> Result<bool> {
    match File::open(path).and_then(|file| file.set_modified(time)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        result => result.map(|()| true).map_err(io_error("set the time of", path)),
    }
}
