//! Parses manifests, indexes and configs, and checks that the image can run on Linux.

use std::collections::BTreeSet;

use oci_spec::image::{Descriptor, ImageConfiguration, ImageIndex, ImageManifest, MediaType};

use super::digest::Digest;
use super::encoding::ArchiveEncoding;
use super::error::{Error, Result};
use super::limits::ImageLimits;

/// The architectures that nodes can have, as named in images.
pub(super) const ARCHITECTURES: [&str; 2] = ["amd64", "arm64"];
pub(super) const THIS_ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

pub(super) const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
pub(super) const DOCKER_INDEX: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";
const DOCKER_LAYER: &str = "application/vnd.docker.image.rootfs.diff.tar";
const DOCKER_LAYER_GZIP: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";
const DOCKER_LAYER_ZSTD: &str = "application/vnd.docker.image.rootfs.diff.tar.zstd";
const DOCKER_FOREIGN_GZIP: &str = "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlobKind {
    Manifest,
    Config,
    Layer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Blob {
    pub digest: Digest,
    /// `None` if only the digest is known.
    pub bytes: Option<u64>,
    pub kind: BlobKind,
}

/// Returns `None` for a media type that is no layer's.
fn declared_encoding(media_type: &MediaType) -> Option<ArchiveEncoding> {
    match media_type {
        MediaType::ImageLayer | MediaType::ImageLayerNonDistributable => Some(ArchiveEncoding::Plain),
        MediaType::ImageLayerGzip | MediaType::ImageLayerNonDistributableGzip => Some(ArchiveEncoding::Gzip),
        MediaType::ImageLayerZstd | MediaType::ImageLayerNonDistributableZstd => Some(ArchiveEncoding::Zstd),
        MediaType::Other(text) => match text.as_str() {
            DOCKER_LAYER => Some(ArchiveEncoding::Plain),
            DOCKER_LAYER_GZIP | DOCKER_FOREIGN_GZIP => Some(ArchiveEncoding::Gzip),
            DOCKER_LAYER_ZSTD => Some(ArchiveEncoding::Zstd),
            _ => None,
        },
        _ => None,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LayerBlob {
    pub digest: Digest,
    pub bytes: u64,
    /// What the media type says. It only names the layer's index: the content decides how the layer is read.
    pub declared: ArchiveEncoding,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ParsedManifest {
    pub digest: Digest,
    pub config: Digest,
    pub config_bytes: u64,
    pub layers: Vec<LayerBlob>,
}

impl ParsedManifest {
    /// Config and layers, in the order to fetch them.
    pub(super) fn blobs(&self) -> Vec<Blob> {
        let config = Blob { digest: self.config, bytes: Some(self.config_bytes), kind: BlobKind::Config };
        let layer = |layer: &LayerBlob| Blob { digest: layer.digest, bytes: Some(layer.bytes), kind: BlobKind::Layer };
        std::iter::once(config).chain(self.layers.iter().map(layer)).collect()
    }
}

pub(super) fn digest_of(descriptor: &Descriptor) -> Result<Digest> {
    Ok(descriptor.digest().as_ref().parse::<Digest>()?)
}

/// Returns true for a manifest, false for an index, and `None` for other artifacts.
pub(super) fn is_manifest(descriptor: &Descriptor) -> Option<bool> {
    match descriptor.media_type() {
        MediaType::ImageManifest => Some(true),
        MediaType::ImageIndex => Some(false),
        MediaType::Other(text) if text == DOCKER_MANIFEST => Some(true),
        MediaType::Other(text) if text == DOCKER_INDEX => Some(false),
        _ => None,
    }
}

pub(super) fn parse_index(digest: Digest, bytes: &[u8]) -> Result<ImageIndex> {
    let index = ImageIndex::from_reader(bytes).map_err(|source| Error::Metadata { what: "index", digest, source })?;
    match index.schema_version() {
        2 => Ok(index),
        version => Err(unusable(
            digest,
            format!("its index has schema version {version}, only 2 is known; save it with a current tool"),
        )),
    }
}

pub(super) fn parse_manifest(digest: Digest, bytes: &[u8], limits: &ImageLimits) -> Result<ParsedManifest> {
    let manifest =
        ImageManifest::from_reader(bytes).map_err(|source| Error::Metadata { what: "manifest", digest, source })?;
    let layers = manifest.layers();
    check_outline(digest, manifest.schema_version(), layers.len(), limits)?;
    check_config_type(digest, manifest.config())?;
    let layers = layers.iter().map(|layer| layer_blob(digest, layer, limits)).collect::<Result<Vec<_>>>()?;
    let config_bytes = bounded("config", manifest.config(), limits.metadata_bytes)?;
    Ok(ParsedManifest { digest, config: digest_of(manifest.config())?, config_bytes, layers })
}

/// Reads only the digests of a manifest, and adds its own.
pub(super) fn references(digest: Digest, bytes: &[u8], limits: &ImageLimits) -> Result<BTreeSet<Digest>> {
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Outline {
        schema_version: u32,
        config: Link,
        layers: Vec<Link>,
    }
    #[derive(serde::Deserialize)]
    struct Link {
        digest: Digest,
    }
    let outline: Outline = serde_json::from_slice(bytes).map_err(|error| {
        unusable(
            digest,
            format!("it is not an image manifest ({error}); an index must be resolved to one platform first"),
        )
    })?;
    check_outline(digest, outline.schema_version, outline.layers.len(), limits)?;
    Ok(outline.layers.iter().map(|layer| layer.digest).chain([outline.config.digest, digest]).collect())
}

pub(super) fn check_outline(digest: Digest, version: u32, layers: usize, limits: &ImageLimits) -> Result<()> {
    if version != 2 {
        return Err(unusable(
            digest,
            format!("its manifest has schema version {version}, only 2 is known; save it with a current tool"),
        ));
    }
    if layers > limits.layers {
        return Err(unusable(digest, format!("it has {layers} layers, {} are allowed; squash it", limits.layers)));
    }
    Ok(())
}

fn check_config_type(digest: Digest, config: &Descriptor) -> Result<()> {
    match config.media_type() {
        MediaType::ImageConfig => Ok(()),
        MediaType::Other(text) if text == DOCKER_CONFIG => Ok(()),
        other => Err(unusable(
            digest,
            format!("its config has the media type {other}: it is an artifact, not a container image"),
        )),
    }
}

fn layer_blob(image: Digest, layer: &Descriptor, limits: &ImageLimits) -> Result<LayerBlob> {
    let digest = digest_of(layer)?;
    let Some(declared) = declared_encoding(layer.media_type()) else {
        let media_type = layer.media_type();
        let why = format!(
            "layer {digest} has the media type {media_type}; known are tar, tar+gzip and tar+zstd, convert it with `skopeo copy`"
        );
        return Err(unusable(image, why));
    };
    Ok(LayerBlob { digest, bytes: bounded("layer", layer, limits.blob_bytes)?, declared })
}

fn bounded(what: &str, descriptor: &Descriptor, limit: u64) -> Result<u64> {
    match descriptor.size() {
        bytes if bytes <= limit => Ok(bytes),
        _ => Err(Error::TooLarge { what: format!("{what} {}", descriptor.digest()), limit }),
    }
}

/// Returns which of the `accepted` architectures a config has.
pub(super) fn architecture_of(
    image: Digest,
    config: &ImageConfiguration,
    accepted: &[&'static str],
) -> Result<&'static str> {
    let (os, architecture) = (config.os().to_string(), config.architecture().to_string());
    let is_for_all = config.get_config_annotation(FILES_LABEL).is_some();
    let found = accepted.iter().find(|name| is_for_all || (os == "linux" && **name == architecture));
    found.copied().ok_or_else(|| {
        unusable(image, format!("it is for {os}/{architecture}; build or save it for {}", platforms(accepted)))
    })
}

/// Marks an image that has only the files of a mount.
pub(super) const FILES_LABEL: &str = "bellows.packed-files";

/// Returns `linux/amd64 or linux/arm64`.
pub(super) fn platforms(architectures: &[&str]) -> String {
    architectures.iter().map(|name| format!("linux/{name}")).collect::<Vec<_>>().join(" or ")
}

/// Parses the config. It must have an `accepted` architecture, and one diff id for each layer.
pub(super) fn parse_config(
    image: &ParsedManifest,
    bytes: &[u8],
    accepted: &[&'static str],
) -> Result<(ImageConfiguration, Vec<Digest>)> {
    let invalid = |source| Error::Metadata { what: "config", digest: image.config, source };
    let config = ImageConfiguration::from_reader(bytes).map_err(invalid)?;
    architecture_of(image.digest, &config, accepted)?;
    if config.rootfs().typ() != "layers" {
        return Err(unusable(
            image.digest,
            format!("its root file system is of type `{}`, only `layers` is known", config.rootfs().typ()),
        ));
    }
    let diff_ids = config.rootfs().diff_ids();
    if diff_ids.len() != image.layers.len() {
        let (layers, listed) = (image.layers.len(), diff_ids.len());
        return Err(unusable(
            image.digest,
            format!("its manifest has {layers} layers and its config {listed}; build it again"),
        ));
    }
    let diff_ids = diff_ids.iter().map(|text| Ok(text.parse::<Digest>()?)).collect::<Result<Vec<_>>>()?;
    Ok((config, diff_ids))
}

pub(super) fn unusable(digest: Digest, why: String) -> Error {
    Error::Unusable { digest, why }
}
