//! Remembers the layers that a user has checked, so that the next upload of an image on the same base does not read them.
//!
//! The cache only saves time, so its errors are logged and fail nothing. The cluster does not rely on it: controllers check the digest of
//! each blob, and nodes check each layer.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use super::digest::Digest;
use super::error::Result;
use super::files::{create_private_dir, remove_if_exists};
use super::layer_index::{self, LayerIndex, LayerIndexWriter};
use super::metadata::LayerBlob;
use super::pins::set_last_use;

/// Reading a smaller layer takes a few milliseconds.
const MIN_LAYER_BYTES: u64 = 256 << 10;
const MAX_AGE: Duration = Duration::from_secs(30 * 24 * 3_600);

pub(super) struct LayerCache {
    folder: PathBuf,
    /// The index that is being written.
    draft: PathBuf,
    /// Indexes stay open, so that a layer that was not staged is still known if another process clears the cache.
    found: RefCell<BTreeMap<Digest, Rc<LayerIndex>>>,
}

impl LayerCache {
    pub(super) fn new(folder: &Path, scratch: &Path) -> Self {
        Self { folder: folder.to_owned(), draft: scratch.join("index"), found: RefCell::default() }
    }

    pub(super) fn find(&self, layer: &LayerBlob, diff_id: &Digest) -> Option<Rc<LayerIndex>> {
        let key = layer_index::key(layer, diff_id);
        if let Some(index) = self.found.borrow().get(&key) {
            return Some(Rc::clone(index));
        }
        let path = self.folder.join(key.hex());
        let index = Rc::new(LayerIndex::open(&path)?);
        if let Err(error) = set_last_use(&path, SystemTime::now()) {
            tracing::info!(%error, "the index of a layer may expire early");
        }
        self.found.borrow_mut().insert(key, Rc::clone(&index));
        Some(index)
    }

    /// Starts the index of a layer, unless the layer is small.
    pub(super) fn begin(&self, layer: &LayerBlob) -> Result<Option<LayerIndexWriter>> {
        (layer.bytes >= MIN_LAYER_BYTES).then(|| LayerIndexWriter::create(self.draft.clone())).transpose()
    }

    /// Stores the index of a layer that has passed all checks.
    pub(super) fn keep(&self, index: LayerIndexWriter, layer: &LayerBlob, diff_id: &Digest) -> Result<()> {
        index.finish()?;
        if let Err(error) = self.publish(&layer_index::key(layer, diff_id)).and_then(|()| self.remove_old()) {
            tracing::info!(folder = %self.folder.display(), %error, "cannot update the cache of checked layers");
        }
        Ok(())
    }

    /// Does not sync, because readers detect an incomplete index.
    fn publish(&self, key: &Digest) -> io::Result<()> {
        create_private_dir(&self.folder)?;
        let path = self.folder.join(key.hex());
        let temporary = path.with_extension(std::process::id().to_string());
        fs::copy(&self.draft, &temporary)?;
        fs::rename(temporary, path)
    }

    fn remove_old(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.folder)? {
            let path = entry?.path();
            let is_index = path.file_stem().is_some_and(|name| Digest::from_hex(&name.to_string_lossy()).is_ok());
            if is_index && path.metadata()?.modified()?.elapsed().is_ok_and(|age| age > MAX_AGE) {
                remove_if_exists(&path)?;
            }
        }
        Ok(())
    }
}
