//! Loads images from files written by other tools. Nothing becomes visible before everything is checked.
//!
//! ```text
//! candidates → select → stage all blobs (digest, size) → parse manifest and config → verify all layers → publish blobs → register names
//! ```
//! Before "publish", everything is in a temporary folder. Manifests are published last, so an image is never visible in part.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use super::blobs::{copy_hashed, copy_verified};
use super::digest::Digest;
use super::docker;
use super::error::{Result, io_error};
use super::layer_cache::LayerCache;
use super::limits::ImageLimits;
use super::metadata::{self, ARCHITECTURES, Blob, LayerBlob, ParsedManifest, THIS_ARCHITECTURE};
use super::select::{self, ImageSelector, SelectedManifest, layout};
use super::source::ImageSource;
use super::staging::StagingFolder;
use super::store::{Store, check_name};
use super::verify::{ImageTotals, verify_layers};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadedImage {
    /// Digest of the manifest.
    pub digest: Digest,
    /// `amd64` or `arm64`.
    pub architecture: &'static str,
    /// The same image for further architectures. All other fields describe one architecture.
    pub others: Vec<LoadedImage>,
    /// Names under which it was registered. Empty if neither the caller nor the image gave a valid one.
    pub names: Vec<String>,
    pub layers: usize,
    /// Size of all stored blobs.
    pub bytes: u64,
    /// Size of all files of all layers.
    pub unpacked_bytes: u64,
    /// Files, directories and links of all layers.
    pub inodes: u64,
}

impl LoadedImage {
    /// Returns the image for each of its architectures.
    pub fn all(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.others)
    }
}

/// Checked images in a temporary store, which lacks the layers that an earlier upload has checked.
pub struct ImageUpload {
    pub images: Vec<LoadedImage>,
    pub store: Store,
    source: ImageSource,
    /// The source's member for each layer that was not read.
    unread: BTreeMap<Digest, String>,
}

impl ImageUpload {
    /// Makes sure that the store has these blobs, with checked digests.
    pub fn provide(&self, blobs: &[Blob]) -> Result<()> {
        for blob in blobs {
            if let Some(member) = self.unread.get(&blob.digest)
                && !self.store.has_blob(&blob.digest)?
            {
                self.store.put_blob(&blob.digest, &mut self.source.require(member)?.0)?;
            }
        }
        Ok(())
    }
}

impl Store {
    /// Loads an image from an OCI layout (folder or tar archive) or a `docker save` archive. Registers it under `name`, or else under its own names. `name` also
    /// selects the image if there are several. After an error nothing of it is in the store.
    pub fn load(&self, source: &Path, name: Option<&str>, limits: &ImageLimits) -> Result<LoadedImage> {
        let wanted = ImageSelector { name, ..ImageSelector::default() };
        Ok(self.load_wanted(source, &wanted, limits)?.pop().expect("one was chosen, or that was an error"))
    }

    /// Loads the selected images for this machine's architecture: all of them or, after an error, none.
    pub fn load_wanted(
        &self,
        source: &Path,
        wanted: &ImageSelector<'_>,
        limits: &ImageLimits,
    ) -> Result<Vec<LoadedImage>> {
        let loaded = self.import(source, wanted, &[THIS_ARCHITECTURE], limits, None)?.images;
        for image in &loaded {
            image.names.iter().try_for_each(|name| self.register(name, &image.digest))?;
        }
        Ok(loaded)
    }

    /// Checks the selected images like [`Self::load_wanted`], but for all architectures, and registers no names.
    ///
    /// The folder `cache` remembers checked layers.
    pub fn prepare_upload(
        &self,
        source: &Path,
        wanted: &ImageSelector<'_>,
        cache: Option<&Path>,
    ) -> Result<ImageUpload> {
        self.import(source, wanted, &ARCHITECTURES, self.limits(), cache)
    }

    fn import(
        &self,
        source: &Path,
        wanted: &ImageSelector<'_>,
        architectures: &[&'static str],
        limits: &ImageLimits,
        cache: Option<&Path>,
    ) -> Result<ImageUpload> {
        wanted.name.map_or(Ok(()), check_name)?;
        let staging = self.staging()?;
        let source = ImageSource::open(source, staging.path(), limits)?;
        let cache = cache.map(|folder| LayerCache::new(folder, staging.path()));
        let staged = StagedBlobs { folder: &staging, architectures, limits, cache, unread: RefCell::default() };
        let images = match layout_kind(&source, limits)? {
            LayoutKind::Oci => staged.stage_layout(&source, wanted)?,
            LayoutKind::Docker => docker::stage(&staged, &source, wanted)?,
        };
        let loaded = images.iter().map(|image| staged.check(&source, image, wanted)).collect::<Result<Vec<_>>>()?;
        select::no_name_twice(&source, &loaded)?;
        staged.publish(self, &images)?;
        Ok(ImageUpload { images: loaded, store: self.clone(), source, unread: staged.unread.into_inner() })
    }
}

enum LayoutKind {
    Oci,
    Docker,
}

/// Prefers the OCI layout, because newer `docker save` archives contain both formats, and it has more information.
fn layout_kind(source: &ImageSource, limits: &ImageLimits) -> Result<LayoutKind> {
    if let Some(bytes) = source.read_member("oci-layout", limits.metadata_bytes)? {
        let layout = oci_spec::image::OciLayout::from_reader(&bytes[..]);
        let layout = layout.map_err(|error| source.not_an_image(format!("its `oci-layout` is not valid ({error})")))?;
        let version = layout.image_layout_version();
        return match version.starts_with("1.") {
            true => Ok(LayoutKind::Oci),
            false => Err(source.not_an_image(format!("its layout has version {version}, known is 1"))),
        };
    }
    match source.open_member("manifest.json")? {
        Some(_) => Ok(LayoutKind::Docker),
        None => Err(source.not_an_image("it has neither `oci-layout` nor `manifest.json`".to_owned())),
    }
}

/// Blobs in the staging folder, in files named after their digest.
pub(super) struct StagedBlobs<'a> {
    pub folder: &'a StagingFolder,
    /// The accepted ones.
    architectures: &'a [&'static str],
    pub limits: &'a ImageLimits,
    cache: Option<LayerCache>,
    unread: RefCell<BTreeMap<Digest, String>>,
}

impl StagedBlobs<'_> {
    pub fn path(&self, digest: &Digest) -> PathBuf {
        self.folder.path().join(digest.hex())
    }

    pub fn open(&self, digest: &Digest) -> Result<File> {
        let path = self.path(digest);
        File::open(&path).map_err(io_error("open", path))
    }

    pub fn read(&self, digest: &Digest) -> Result<Vec<u8>> {
        let path = self.path(digest);
        fs::read(&path).map_err(io_error("read", path))
    }

    /// Leaves a layer in the source if the cache knows it. Returns whether it does.
    pub fn skip_if_known(&self, layer: &LayerBlob, diff_id: &Digest, member: &str) -> bool {
        let is_known = self.cache.as_ref().is_some_and(|cache| cache.find(layer, diff_id).is_some());
        if is_known {
            self.unread.borrow_mut().insert(layer.digest, member.to_owned());
        }
        is_known
    }

    fn stage_blob(&self, source: &ImageSource, digest: &Digest, bytes: u64) -> Result<()> {
        let path = self.path(digest);
        if path.exists() {
            return Ok(()); // A layer can occur twice.
        }
        let (mut reader, _) = source.require(&select::member(digest))?;
        copy_verified(&mut reader, &path, digest, Some(bytes), self.limits.blob_bytes).map(drop)
    }

    fn stage_layout(&self, source: &ImageSource, wanted: &ImageSelector<'_>) -> Result<Vec<SelectedManifest>> {
        let stage_all = |mut image: SelectedManifest| {
            let others = std::mem::take(&mut image.others);
            SelectedManifest::of_present([image].into_iter().chain(others).map(|one| self.stage_manifest(source, one)))
        };
        layout(source, wanted, self.architectures, self.limits)?.into_iter().map(stage_all).collect()
    }

    fn stage_manifest(&self, source: &ImageSource, image: SelectedManifest) -> Result<SelectedManifest> {
        let parsed = self.parse(&image)?;
        self.stage_blob(source, &parsed.config, parsed.config_bytes)?;
        let (_, diff_ids) = metadata::parse_config(&parsed, &self.read(&parsed.config)?, self.architectures)?;
        for (layer, diff_id) in parsed.layers.iter().zip(&diff_ids) {
            if !self.skip_if_known(layer, diff_id, &select::member(&layer.digest)) {
                self.stage_blob(source, &layer.digest, layer.bytes)?;
            }
        }
        // In archives with both formats, only `manifest.json` has the tags that users gave.
        let tags = docker::tags_of(source, &parsed.config, self.limits)?;
        Ok(if tags.is_empty() { image } else { SelectedManifest { names: tags, ..image } })
    }

    fn parse(&self, image: &SelectedManifest) -> Result<ParsedManifest> {
        metadata::parse_manifest(image.digest, &image.manifest, self.limits)
    }

    fn check(&self, source: &ImageSource, image: &SelectedManifest, wanted: &ImageSelector<'_>) -> Result<LoadedImage> {
        let parsed = self.parse(image)?;
        let config = self.read(&parsed.config)?;
        let (configuration, _) = metadata::parse_config(&parsed, &config, self.architectures)?;
        let architecture = metadata::architecture_of(image.digest, &configuration, self.architectures)?;
        let manifest_bytes = image.manifest.len() as u64;
        let verified = verify_layers(&parsed, manifest_bytes, &config, self.limits, self.cache.as_ref(), |layer| {
            self.open(layer)
        })?;
        let ImageTotals { layers, bytes, unpacked_bytes, inodes } = verified;
        let names = select::names(source, image, wanted);
        let others: Vec<_> =
            image.others.iter().map(|other| self.check(source, other, wanted)).collect::<Result<_>>()?;
        if others.iter().any(|other| other.architecture == architecture) {
            return Err(
                source.not_an_image(format!("its index lists an image for {architecture} under another platform"))
            );
        }
        Ok(LoadedImage { digest: image.digest, architecture, others, names, layers, bytes, unpacked_bytes, inodes })
    }

    /// Publishes the blobs of all images at once, because they may share some. Manifests come last.
    fn publish(&self, store: &Store, images: &[SelectedManifest]) -> Result<()> {
        let mut blobs = BTreeMap::new();
        let mut manifests = BTreeMap::new();
        for image in images.iter().flat_map(SelectedManifest::all) {
            let path = self.folder.path().join(format!("manifest-{}", image.digest.hex()));
            if manifests.insert(image.digest, path.clone()).is_none() {
                copy_hashed(&mut &image.manifest[..], &path, "manifest", self.limits.metadata_bytes)?;
            }
            blobs.extend(self.parse(image)?.blobs().iter().map(|blob| (blob.digest, self.path(&blob.digest))));
        }
        blobs.retain(|digest, _| !self.unread.borrow().contains_key(digest));
        store.publish_blobs(blobs.into_iter().chain(manifests))
    }

    /// Stages a member with an unknown digest and returns digest and size.
    pub fn stage_member(&self, source: &ImageSource, member: &str, limit: u64) -> Result<(Digest, u64)> {
        let (mut reader, announced) = source.require(member)?;
        let incoming = self.folder.path().join("incoming");
        let (digest, bytes) = copy_hashed(&mut reader, &incoming, member, limit)?;
        if bytes != announced {
            return Err(super::error::Error::WrongSize { digest, expected: announced, actual: bytes });
        }
        let path = self.path(&digest);
        fs::rename(&incoming, &path).map_err(io_error("stage", path))?;
        Ok((digest, bytes))
    }
}
