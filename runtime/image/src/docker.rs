//! Archives written by `docker save`. `manifest.json` lists the images with the archive members of their config and layers. Each gets an OCI manifest.
//!
//! Older archives contain `<config digest>.json` and `<id>/layer.tar`, which may be links to each other. Newer ones also contain an OCI layout.
//! Layers are uncompressed, so their digests are the config's diff ids, which are checked as for any image.

use oci_spec::image::{Descriptor, ImageManifest, ImageManifestBuilder, MediaType, SCHEMA_VERSION, Sha256Digest};
use serde::Deserialize;

use super::digest::Digest;
use super::encoding::ArchiveEncoding;
use super::error::{Error, Result, io_error};
use super::limits::ImageLimits;
use super::load::StagedBlobs;
use super::metadata::LayerBlob;
use super::select::{ImageCandidate, ImageSelector, SelectedManifest, select};
use super::source::ImageSource;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerImage {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

/// Copies the selected images into the staging folder.
pub(super) fn stage(
    staged: &StagedBlobs<'_>,
    source: &ImageSource,
    wanted: &ImageSelector<'_>,
) -> Result<Vec<SelectedManifest>> {
    let offers = list(source, staged.limits)?.into_iter().map(offer).collect();
    select(source, offers, wanted)?.into_iter().map(|offer| stage_one(staged, source, offer)).collect()
}

/// Returns the tags that `manifest.json` gives to the image with this config.
pub(super) fn tags_of(source: &ImageSource, config: &Digest, limits: &ImageLimits) -> Result<Vec<String>> {
    let images = list(source, limits)?.into_iter();
    let own = images.filter(|image| promised_config(&image.config) == Some(*config));
    Ok(own.flat_map(|image| image.repo_tags.unwrap_or_default()).collect())
}

fn list(source: &ImageSource, limits: &ImageLimits) -> Result<Vec<DockerImage>> {
    let Some(bytes) = source.read_member("manifest.json", limits.metadata_bytes)? else { return Ok(Vec::new()) };
    serde_json::from_slice(&bytes)
        .map_err(|error| source.not_an_image(format!("its `manifest.json` is not valid ({error})")))
}

fn offer(image: DockerImage) -> ImageCandidate<DockerImage> {
    let names = image.repo_tags.clone().unwrap_or_default();
    let label = names.first().unwrap_or(&image.config).clone();
    ImageCandidate { called: names.clone(), names, label, what: image }
}

/// Creates an OCI manifest for one image.
fn stage_one(
    staged: &StagedBlobs<'_>,
    source: &ImageSource,
    offer: ImageCandidate<DockerImage>,
) -> Result<SelectedManifest> {
    let (image, limits) = (offer.what, staged.limits);
    if image.layers.len() > limits.layers {
        let (found, limit) = (image.layers.len(), limits.layers);
        return Err(source.not_an_image(format!("it has {found} layers, {limit} are allowed; squash it")));
    }
    let (config, config_bytes) = staged.stage_member(source, &image.config, limits.metadata_bytes)?;
    kept(promised_config(&image.config), config)?;
    let mut layers = Vec::new();
    // An invalid config is reported when the image is checked.
    let settings: serde_json::Value = serde_json::from_slice(&staged.read(&config)?).unwrap_or_default();
    for (position, member) in image.layers.iter().enumerate() {
        if let Some(digest) = settings["rootfs"]["diff_ids"][position].as_str().and_then(|text| text.parse().ok()) {
            let (_, bytes) = source.require(member)?;
            if staged.skip_if_known(&LayerBlob { digest, bytes, declared: ArchiveEncoding::Plain }, &digest, member) {
                layers.push(descriptor(MediaType::ImageLayer, &digest, bytes));
                continue;
            }
        }
        let (digest, bytes) = staged.stage_member(source, member, limits.blob_bytes)?;
        kept(promised_blob(member), digest)?;
        layers.push(descriptor(layer_type(staged, &digest)?, &digest, bytes));
    }
    let manifest = manifest(descriptor(MediaType::ImageConfig, &config, config_bytes), layers);
    Ok(SelectedManifest { digest: Digest::of(&manifest), manifest, names: offer.names, others: Vec::new() })
}

/// Checks the digest of a member whose name contains one.
fn kept(promised: Option<Digest>, actual: Digest) -> Result<()> {
    match promised {
        Some(expected) if expected != actual => Err(Error::WrongDigest { expected, actual }),
        _ => Ok(()),
    }
}

/// Returns the digest in `<digits>.json` or in a blob's path.
fn promised_config(member: &str) -> Option<Digest> {
    let old = member.strip_suffix(".json").and_then(|digits| Digest::from_hex(digits).ok());
    old.or_else(|| promised_blob(member))
}

fn promised_blob(member: &str) -> Option<Digest> {
    Digest::from_hex(member.strip_prefix("blobs/sha256/")?).ok()
}

/// Detects the compression by the first bytes, because `docker save` does not record it.
fn layer_type(staged: &StagedBlobs<'_>, digest: &Digest) -> Result<MediaType> {
    Ok(match ArchiveEncoding::detect(&staged.open(digest)?).map_err(io_error("read", staged.path(digest)))? {
        ArchiveEncoding::Plain => MediaType::ImageLayer,
        ArchiveEncoding::Gzip => MediaType::ImageLayerGzip,
        ArchiveEncoding::Zstd => MediaType::ImageLayerZstd,
    })
}

pub(super) fn descriptor(media_type: MediaType, digest: &Digest, bytes: u64) -> Descriptor {
    let digest: Sha256Digest = digest.hex().parse().expect("64 hexadecimal digits are a sha256");
    Descriptor::new(media_type, bytes, digest)
}

/// Serializes a manifest. Equal parts give equal bytes.
pub(super) fn manifest(config: Descriptor, layers: Vec<Descriptor>) -> Vec<u8> {
    let manifest: ImageManifest = ImageManifestBuilder::default()
        .schema_version(SCHEMA_VERSION)
        .media_type(MediaType::ImageManifest)
        .config(config)
        .layers(layers)
        .build()
        .expect("all required fields are set above");
    serde_json::to_vec(&manifest).expect("a manifest is always JSON")
}
