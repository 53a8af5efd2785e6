//! Unpacks all layers of an image into one tree.
//!
//! ```text
//! trees/<hex>/ exists? ──yes──▶ read image.json
//!      │ no
//!      ▼
//! lock the image ─▶ exists now? ─▶ temporary folder: layers in order, metadata of directories, image.json ─▶ syncfs ─▶ rename
//! ```
//! A crash before the rename leaves only a temporary folder.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};

use super::assemble::{ReuseMode, TreeAssembler};
use super::blobs::sync_folder;
use super::config::{self, ImageConfig, ImageUser};
use super::digest::Digest;
use super::error::{Error, Result, io_error, os_error};
use super::limits::ACCOUNTS_BYTES;
use super::pins::set_last_use;
use super::sharing::{UnpackedLayer, WantedLayer, wanted_layers};
use super::store::Store;
use super::write::read_inside;
use super::{metadata, staging, user};

/// An unpacked image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    /// Digest of the manifest.
    pub digest: Digest,
    /// The tree, used as a read-only lower layer by all its replicas.
    pub root: PathBuf,
    pub config: ImageConfig,
    /// The first 100 entries that were skipped.
    pub skipped: Vec<SkippedEntry>,
}

impl Image {
    /// Resolves another user with the image's `/etc/passwd` and `/etc/group`. See [`ImageUser::spec`] for the syntax; empty means root.
    pub fn user(&self, spec: &str) -> Result<ImageUser> {
        user::resolve(spec, &accounts(&self.root, "passwd")?, &accounts(&self.root, "group")?)
    }
}

/// Reads `/etc/passwd` or `/etc/group` with the ids that the layers give.
fn accounts(root: &Path, name: &str) -> Result<String> {
    let original = original_accounts(root, name);
    let bytes = match fs::read(&original) {
        Err(error) if error.kind() == ErrorKind::NotFound => read_accounts(root, name)?,
        bytes => bytes.map_err(io_error("read", original))?,
    };
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

pub(super) fn read_accounts(root: &Path, name: &str) -> Result<Vec<u8>> {
    Ok(read_inside(root, &format!("etc/{name}"), ACCOUNTS_BYTES)?.unwrap_or_default())
}

/// Returns where a tree keeps `passwd` or `group` if it has mapped large ids in it.
pub(super) fn original_accounts(root: &Path, name: &str) -> PathBuf {
    root.with_file_name(format!("original-{name}"))
}

/// An entry of the image that is not in the tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedEntry {
    /// The entry's escaped name.
    pub entry: String,
    pub why: String,
}

/// Contents of `image.json`.
#[derive(Serialize, Deserialize)]
struct TreeRecord {
    config: ImageConfig,
    skipped: Vec<SkippedEntry>,
}

impl Store {
    /// Unpacks the image unless it is unpacked already. Threads and processes can call this at the same time. Owners are preserved if this
    /// process runs as root.
    ///
    /// Needs only the blobs that [`Self::blobs_to_download`] names. After [`Error::MissingBlob`], ask that again: the tree that had a layer
    /// may have been removed or found damaged.
    pub fn unpack(&self, digest: &Digest) -> Result<Image> {
        if self.is_unpacked(digest)? {
            return self.read_tree(digest);
        }
        let _one_at_a_time = self.lock_tree(digest)?;
        let mut mode = ReuseMode::Link;
        while !self.is_unpacked(digest)? {
            match self.unpack_once(digest, mode) {
                Err(Error::DamagedTree { image, file, source }) => {
                    tracing::warn!(%image, file, error = %source, "an unpacked image is damaged; run `bellows image verify`");
                    self.stop_sharing(&image)?;
                }
                // The image's own hard links to a file leave no room for those of other trees.
                Err(Error::Io { source, .. })
                    if source.kind() == ErrorKind::TooManyLinks && mode == ReuseMode::Link =>
                {
                    mode = ReuseMode::Copy
                }
                result => result?,
            }
        }
        self.read_tree(digest)
    }

    fn read_tree(&self, digest: &Digest) -> Result<Image> {
        let folder = self.tree_path(digest);
        let path = folder.join("image.json");
        let bytes = fs::read(&path).map_err(io_error("read", &path))?;
        let record: TreeRecord =
            serde_json::from_slice(&bytes).map_err(|source| Error::DamagedStore { path, source })?;
        Ok(Image { digest: *digest, root: folder.join("rootfs"), config: record.config, skipped: record.skipped })
    }

    fn unpack_once(&self, digest: &Digest, mode: ReuseMode) -> Result<()> {
        let parsed = self.read_manifest(digest)?;
        let (configuration, diff_ids) = metadata::parse_config(
            &parsed,
            &self.read_metadata("config", &parsed.config)?,
            &[metadata::THIS_ARCHITECTURE],
        )?;
        let layers = wanted_layers(&parsed.layers, &diff_ids);
        let staging = self.staging()?;
        let folder = staging.path().join("tree");
        let mut tree = TreeAssembler::create(&folder, self.limits(), mode)?;
        let (unpacked, _new_layer) = self.lock_lowest_new_layer(&layers)?;
        for layer in &layers {
            match unpacked.get(&layer.key) {
                Some(source) => tree.add_unpacked(layer, source)?,
                None => tree.add_packed(layer, self.use_blob(&layer.blob.digest)?)?,
            }
        }
        drop(unpacked);
        let skipped = tree.finish()?;
        let root = folder.join("rootfs");
        let (passwd, group) = (accounts(&root, "passwd")?, accounts(&root, "group")?);
        let config = config::resolve(*digest, &configuration, &passwd, &group)?;
        let record =
            serde_json::to_vec_pretty(&TreeRecord { config, skipped }).expect("texts and numbers are always JSON");
        let path = folder.join("image.json");
        fs::write(&path, record).map_err(io_error("write", &path))?;
        self.publish_tree(&folder, digest)
    }

    /// Returns the layers that other trees have, and a lock on the lowest other one.
    ///
    /// Images with the same new base often arrive together. With the lock, one unpacks the base and the others link it.
    fn lock_lowest_new_layer(&self, layers: &[WantedLayer]) -> Result<(BTreeMap<Digest, UnpackedLayer>, Option<File>)> {
        loop {
            let unpacked = self.unpacked_layers(layers)?;
            let Some(lowest) = layers.iter().find(|layer| !unpacked.contains_key(&layer.key)) else {
                return Ok((unpacked, None));
            };
            drop(unpacked);
            let blob = self.open_blob(&lowest.blob.digest)?;
            staging::lock(&blob, FlockOperation::LockExclusive)
                .map_err(os_error("lock", self.blob_path(&lowest.blob.digest)))?;
            let unpacked = self.unpacked_layers(layers)?;
            if !unpacked.contains_key(&lowest.key) {
                return Ok((unpacked, Some(blob)));
            }
        }
    }

    fn use_blob(&self, digest: &Digest) -> Result<File> {
        set_last_use(&self.download_path(digest), SystemTime::now())?;
        self.open_blob(digest)
    }

    fn publish_tree(&self, tree: &Path, digest: &Digest) -> Result<()> {
        let written = File::open(tree).map_err(io_error("open the folder", tree))?;
        // One call for the whole file system is faster than one for each file.
        rustix::fs::syncfs(&written).map_err(os_error("sync", tree))?;
        let _lock = self.lock(FlockOperation::LockShared)?;
        match fs::rename(tree, self.tree_path(digest)) {
            // Another process was faster, which is possible after garbage collection removed the lock file. Both trees are equal.
            Err(error) if matches!(error.kind(), ErrorKind::DirectoryNotEmpty | ErrorKind::AlreadyExists) => Ok(()),
            result => {
                result.map_err(io_error("publish the tree", tree))?;
                sync_folder(&self.folder().join("trees"))
            }
        }
    }
}
