//! Checks everything that unpacking would check, without writing: digests, names, links, limits, config and user.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;

use oci_spec::image::ImageConfiguration;

use super::config;
use super::decode::{self, UnpackedTotals, VisitError};
use super::digest::Digest;
use super::entry::LayerEntry;
use super::error::{Error, Result};
use super::layer_cache::LayerCache;
use super::limits::{ACCOUNTS_BYTES, ImageLimits};
use super::metadata::{self, ParsedManifest};
use super::plan::{TreePlan, TreeStep};
use super::store::Store;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageTotals {
    pub layers: usize,
    /// Size of all stored blobs.
    pub bytes: u64,
    /// Size of all files of all layers.
    pub unpacked_bytes: u64,
    /// Files, directories and links of all layers.
    pub inodes: u64,
}

impl Store {
    /// Checks an image whose blobs arrived one by one. If it passes, the image can be unpacked.
    pub fn verify(&self, manifest: &Digest) -> Result<ImageTotals> {
        let parsed = self.read_manifest(manifest)?;
        for blob in parsed.blobs() {
            let (expected, actual) = (blob.bytes.unwrap_or(0), self.blob_bytes(&blob.digest)?);
            if expected != actual {
                return Err(Error::WrongSize { digest: blob.digest, expected, actual });
            }
        }
        let config = self.read_metadata("config", &parsed.config)?;
        verify_layers(&parsed, self.blob_bytes(manifest)?, &config, self.limits(), None, |layer| self.open_blob(layer))
    }
}

pub(super) fn verify_layers(
    parsed: &ParsedManifest,
    manifest_bytes: u64,
    config: &[u8],
    limits: &ImageLimits,
    cache: Option<&LayerCache>,
    open: impl Fn(&Digest) -> Result<File>,
) -> Result<ImageTotals> {
    let (configuration, diff_ids) = metadata::parse_config(parsed, config, &metadata::ARCHITECTURES)?;
    let mut plan = TreePlan::new(limits);
    let mut used = UnpackedTotals::default();
    let mut accounts = AccountFiles::default();
    for (layer, diff_id) in parsed.layers.iter().zip(&diff_ids) {
        plan.begin_layer();
        let mut follow = |entry: &LayerEntry, content: &mut dyn Read| {
            plan.add(entry)?.iter().try_for_each(|step| accounts.follow(step, content))
        };
        if let Some(index) = cache.and_then(|cache| cache.find(layer, diff_id)) {
            index.replay(layer, limits, &mut used, |known| follow(&known.entry, &mut &known.accounts[..]))?;
        } else {
            let mut index = cache.map_or(Ok(None), |cache| cache.begin(layer))?;
            decode::walk(open(&layer.digest)?, layer, diff_id, limits, &mut used, &mut |entry, content, shown| {
                match &mut index {
                    Some(index) => index.add(entry, shown, content, |content| follow(entry, content)).map(drop),
                    None => follow(entry, content),
                }
            })?;
            if let (Some(cache), Some(index)) = (cache, index) {
                cache.keep(index, layer, diff_id)?;
            }
        }
        plan.end_layer();
    }
    accounts.check(parsed.digest, configuration)?;
    let bytes = manifest_bytes + parsed.blobs().iter().filter_map(|blob| blob.bytes).sum::<u64>();
    Ok(ImageTotals { layers: parsed.layers.len(), bytes, unpacked_bytes: used.bytes, inodes: plan.inodes() })
}

const PASSWD: &[u8] = b"etc/passwd";
const GROUP: &[u8] = b"etc/group";

/// `/etc/passwd` and `/etc/group`, as long as they are regular files at these paths.
#[derive(Default)]
struct AccountFiles {
    content: BTreeMap<Vec<u8>, Vec<u8>>,
    /// A symbolic or hard link is involved. Then only the unpacked tree shows the contents.
    linked: bool,
}

impl AccountFiles {
    fn follow(&mut self, step: &TreeStep, content: &mut dyn Read) -> std::result::Result<(), VisitError> {
        let ours = |path: &[u8]| path == PASSWD || path == GROUP;
        match step {
            TreeStep::Remove(path) => {
                let below = [path, &b"/"[..]].concat();
                self.content.retain(|known, _| known != path && !known.starts_with(&below));
            }
            TreeStep::MakeFile(path) if ours(path) => {
                let mut bytes = Vec::new();
                content.take(ACCOUNTS_BYTES).read_to_end(&mut bytes).map_err(VisitError::Unreadable)?;
                self.content.insert(path.clone(), bytes);
            }
            TreeStep::MakeHardLink { path, .. } | TreeStep::MakeSymbolicLink { path, .. } => {
                self.linked |= ours(path) || path == b"etc";
            }
            _ => {}
        }
        Ok(())
    }

    fn check(&self, image: Digest, mut configuration: ImageConfiguration) -> Result<()> {
        if self.linked
            && let Some(mut given) = configuration.config().clone()
        {
            given.set_user(None);
            configuration.set_config(Some(given));
        }
        let text =
            |path: &[u8]| String::from_utf8_lossy(self.content.get(path).map_or(&[], Vec::as_slice)).into_owned();
        config::resolve(image, &configuration, &text(PASSWD), &text(GROUP)).map(|_| ())
    }
}
