//! Keeps buildah and podman from compressing and writing an unchanged layer in each export.
//!
//! They skip a layer if the layout has a file named after its uncompressed digest, and then list that file in the manifest.
//! So each layer of an earlier export gets an empty file, and afterwards its earlier entry in the manifest.
//! The load does not read such a layer if it has checked it before and the cluster has it.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::output;
use bellows_image::Digest;
use serde_json::Value;

/// Exporting a smaller layer takes little time, and the load does not remember very small ones.
const MIN_LAYER_BYTES: u64 = 512 << 10;
const MAX_AGE: Duration = Duration::from_secs(30 * 24 * 3_600);
const BLOBS: &str = "blobs/sha256";

/// A cache that only saves time, so its errors are warnings.
pub struct ExportedLayers {
    /// Has one file for each layer.
    folder: Option<PathBuf>,
    /// Each layer's entry in a manifest, by its uncompressed digest.
    descriptors: BTreeMap<Digest, Value>,
}

impl ExportedLayers {
    pub fn read(folder: Option<PathBuf>) -> Self {
        let mut descriptors = BTreeMap::new();
        if let Some(folder) = folder.as_ref().filter(|folder| folder.exists()) {
            match read_descriptors(folder) {
                Ok(found) => descriptors = found,
                Err(error) => output::message!("warning: cannot read the cache {}: {error}", folder.display()),
            }
        }
        Self { folder, descriptors }
    }

    pub fn is_empty(&self) -> bool {
        self.descriptors.is_empty()
    }

    /// Makes the next export complete.
    pub fn clear(&mut self) {
        self.descriptors.clear();
    }

    pub fn add_placeholders(&self, layout: &Path) -> io::Result<()> {
        fs::create_dir_all(layout.join(BLOBS))?;
        self.descriptors.keys().try_for_each(|diff_id| fs::write(blob(layout, diff_id), ""))
    }

    /// Replaces the placeholders, and remembers the layers. Also rewrites a manifest without placeholders, so that both have one digest.
    pub fn complete_manifest(&self, layout: &Path) -> io::Result<()> {
        let index_path = layout.join("index.json");
        let mut index = read_json(&index_path)?;
        let entry = index.pointer_mut("/manifests/0").ok_or_else(|| io::Error::other("it lists no image"))?;
        let mut manifest = read_json(&blob(layout, &digest(&entry["digest"])?))?;
        let config = read_json(&blob(layout, &digest(&manifest["config"]["digest"])?))?;
        for (position, layer) in manifest["layers"].as_array_mut().into_iter().flatten().enumerate() {
            if let Some(earlier) = self.descriptors.get(&digest(&layer["digest"])?) {
                layer.clone_from(earlier);
            }
            self.remember(&digest(&config["rootfs"]["diff_ids"][position])?, layer);
        }
        self.descriptors.keys().try_for_each(|diff_id| fs::remove_file(blob(layout, diff_id)))?;
        let text = manifest.to_string();
        let manifest_digest = Digest::of(text.as_bytes());
        entry["digest"] = manifest_digest.to_string().into();
        entry["size"] = text.len().into();
        fs::write(blob(layout, &manifest_digest), text)?;
        fs::write(index_path, index.to_string())
    }

    fn remember(&self, diff_id: &Digest, layer: &Value) {
        let Some(folder) = self.folder.as_ref().filter(|_| layer["size"].as_u64() >= Some(MIN_LAYER_BYTES)) else {
            return;
        };
        let written =
            fs::create_dir_all(folder).and_then(|()| fs::write(folder.join(diff_id.hex()), layer.to_string()));
        if let Err(error) = written {
            output::message!("warning: cannot update the cache {}: {error}", folder.display());
        }
    }
}

/// Removes old files. Skips one that is not JSON, because another build may be writing it.
fn read_descriptors(folder: &Path) -> io::Result<BTreeMap<Digest, Value>> {
    let mut descriptors = BTreeMap::new();
    for entry in folder.read_dir()? {
        let entry = entry?;
        let Ok(diff_id) = Digest::from_hex(&entry.file_name().to_string_lossy()) else { continue };
        if entry.metadata()?.modified()?.elapsed().is_ok_and(|age| age > MAX_AGE) {
            fs::remove_file(entry.path())?;
        } else if let Ok(descriptor) = serde_json::from_slice(&fs::read(entry.path())?) {
            descriptors.insert(diff_id, descriptor);
        }
    }
    Ok(descriptors)
}

fn blob(layout: &Path, digest: &Digest) -> PathBuf {
    layout.join(BLOBS).join(digest.hex())
}

fn digest(text: &Value) -> io::Result<Digest> {
    text.as_str().unwrap_or_default().parse().map_err(io::Error::other)
}

fn read_json(path: &Path) -> io::Result<Value> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}
