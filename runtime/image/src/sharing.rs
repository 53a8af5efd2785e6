//! Finds layers in unpacked images, so that another image can link their files.
//!
//! ```text
//! trees/<hex>/layers/<position>-<key>/index      the layer's entries
//! trees/<hex>/layers/<position>-<key>/<number>   the file of an entry, if it is not at the entry's path in rootfs/
//! trees/<hex>/layers/checksums                   of these numbered files
//! ```
//! Each tree has all files of all its layers. So no tree depends on another, and they can be removed in any order.
//! Trees without `layers/` run as they are and share nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::FlockOperation;

use super::digest::Digest;
use super::error::{Error, Result, io_error, os_error};
use super::files::remove_if_exists;
use super::layer_index::{self, LayerIndex};
use super::metadata::{self, Blob, BlobKind, LayerBlob};
use super::staging;
use super::store::Store;

pub(super) const LAYERS: &str = "layers";
pub(super) const INDEX: &str = "index";

/// A layer of an image that is to be unpacked.
pub(super) struct WantedLayer {
    pub blob: LayerBlob,
    pub diff_id: Digest,
    pub key: Digest,
}

pub(super) fn wanted_layers(blobs: &[LayerBlob], diff_ids: &[Digest]) -> Vec<WantedLayer> {
    let wanted = |(blob, diff_id)| WantedLayer { key: layer_index::key(blob, diff_id), blob: *blob, diff_id: *diff_id };
    blobs.iter().zip(diff_ids).map(wanted).collect()
}

/// A layer of an unpacked image. Garbage collection skips that image until this is dropped.
pub(super) struct UnpackedLayer {
    pub image: Digest,
    pub root: PathBuf,
    pub folder: PathBuf,
    pub index: LayerIndex,
    _in_use: File,
}

impl UnpackedLayer {
    /// Returns the numbers of the entries whose files are in the layer's own folder.
    pub(super) fn displaced(&self) -> Result<BTreeSet<u64>> {
        Ok(names_in(&self.folder)?.iter().filter_map(|name| name.parse().ok()).collect())
    }
}

impl Store {
    /// Returns the blobs to download next. Call it again until none is left: each round can reveal more.
    ///
    /// A node leaves out the layers that it has unpacked. A controller needs them all.
    pub fn blobs_to_download(&self, manifest: &Digest) -> Result<Vec<Blob>> {
        let mut missing = self.missing_blobs(manifest)?;
        if !self.is_node || missing.is_empty() {
            return Ok(missing);
        }
        if missing[0].kind != BlobKind::Layer {
            missing.truncate(1);
            return Ok(missing);
        }
        let parsed = self.read_manifest(manifest)?;
        let config = match self.read_metadata("config", &parsed.config) {
            Err(Error::WrongDigest { .. }) if self.remove_if_damaged(&parsed.config)? => {
                return Ok(vec![parsed.blobs()[0]]);
            }
            config => config?,
        };
        let (_, diff_ids) = metadata::parse_config(&parsed, &config, &[metadata::THIS_ARCHITECTURE])?;
        let layers = wanted_layers(&parsed.layers, &diff_ids);
        let unpacked = self.unpacked_layers(&layers)?;
        missing.retain(|blob| {
            layers.iter().any(|layer| layer.blob.digest == blob.digest && !unpacked.contains_key(&layer.key))
        });
        Ok(missing)
    }

    /// Returns those of the layers that an unpacked image has, by their keys.
    pub(super) fn unpacked_layers(&self, wanted: &[WantedLayer]) -> Result<BTreeMap<Digest, UnpackedLayer>> {
        let _no_gc = self.lock(FlockOperation::LockShared)?;
        let mut images = Vec::from_iter(self.unpacked_images()?);
        // The newest tree has the copies of files that ran out of links. Trees without layers come last.
        images.sort_by_cached_key(|image| {
            Reverse(self.tree_path(image).join(LAYERS).metadata().and_then(|folder| folder.modified()).ok())
        });
        let mut found = BTreeMap::new();
        for image in images {
            let tree = self.tree_path(&image);
            for (key, folder) in layer_folders(&tree)? {
                if !found.contains_key(&key)
                    && wanted.iter().any(|layer| layer.key == key)
                    && let Some(index) = LayerIndex::open(&folder.join(INDEX))
                {
                    let in_use = File::open(&tree).map_err(io_error("open the folder", &tree))?;
                    staging::lock(&in_use, FlockOperation::LockShared).map_err(os_error("lock", &tree))?;
                    found.insert(
                        key,
                        UnpackedLayer { image, root: tree.join("rootfs"), folder, index, _in_use: in_use },
                    );
                }
            }
        }
        Ok(found)
    }

    /// Keeps the damage of an unpacked image out of new images. Its replicas are not affected.
    pub(super) fn stop_sharing(&self, image: &Digest) -> Result<()> {
        for (_, folder) in layer_folders(&self.tree_path(image))? {
            let index = folder.join(INDEX);
            remove_if_exists(&index).map_err(io_error("remove", index))?;
        }
        Ok(())
    }
}

/// Includes the position, because an image can have a layer twice.
pub(super) fn folder_name(position: usize, key: &Digest) -> String {
    format!("{position}-{}", key.hex())
}

fn layer_folders(tree: &Path) -> Result<Vec<(Digest, PathBuf)>> {
    let layers = tree.join(LAYERS);
    let with_key = |name: &String| Some((Digest::from_hex(name.split_once('-')?.1).ok()?, layers.join(name)));
    Ok(names_in(&layers)?.iter().filter_map(with_key).collect())
}

fn names_in(folder: &Path) -> Result<Vec<String>> {
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
    match fs::read_dir(folder).and_then(|entries| entries.map(name).collect()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        names => names.map_err(io_error("list", folder)),
    }
}

/// Returns whether programs may check that the file has one link, as cron, logrotate and mail servers do.
pub(super) fn needs_single_link(path: &[u8]) -> bool {
    const FOLDERS: [&[u8]; 5] = [b"var/spool/", b"var/log/", b"var/mail/", b"var/lib/postfix/", b"run/"];
    // Crontabs are often linked into /etc/cron.d from an app's folder, and cron checks the target.
    let is_checked = |name: &[u8]| {
        name == b"etc" || name.starts_with(b"cron") || name.ends_with(b"cron") || name.ends_with(b"crontab")
    };
    FOLDERS.iter().any(|folder| path.starts_with(folder))
        || path.ends_with(b".log")
        || path.split(|byte| *byte == b'/').any(is_checked)
}
