//! Reads what a registry returns for a tag or a digest.

use oci_spec::image::Descriptor;

use super::digest::Digest;
use super::error::Result;
use super::limits::ImageLimits;
use super::metadata::{self, ARCHITECTURES, Blob, DOCKER_INDEX, DOCKER_MANIFEST, unusable};
use super::select::{is_image, platform, preferred};
use super::store::Store;

/// The media types that [`RemoteManifest::parse`] reads.
pub const MANIFEST_TYPES: [&str; 4] = [
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.oci.image.manifest.v1+json",
    DOCKER_INDEX,
    DOCKER_MANIFEST,
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemoteManifest {
    /// An index, with its best entry for each architecture that nodes can have. There is at least one.
    Index(Vec<IndexEntry>),
    Image {
        config: Blob,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexEntry {
    pub digest: Digest,
    /// `None` if only the entry's content tells it: for a nested index, and without a platform.
    pub architecture: Option<&'static str>,
}

impl RemoteManifest {
    /// Decides by the content, because registries and proxies do not always send the media type.
    pub fn parse(bytes: &[u8], limits: &ImageLimits) -> Result<Self> {
        #[derive(serde::Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Outline {
            schema_version: u32,
            manifests: Option<serde::de::IgnoredAny>,
        }
        let digest = Digest::of(bytes);
        let outline: Outline = serde_json::from_slice(bytes)
            .map_err(|error| unusable(digest, format!("it is not a manifest ({error})")))?;
        metadata::check_outline(digest, outline.schema_version, 0, limits)?;
        match outline.manifests {
            Some(_) => select_platforms(digest, bytes).map(Self::Index),
            None => Ok(Self::Image { config: metadata::parse_manifest(digest, bytes, limits)?.blobs()[0] }),
        }
    }

    /// Returns the architecture of an image. Fails if no node could run it.
    pub fn architecture(manifest: &[u8], config: &[u8], limits: &ImageLimits) -> Result<&'static str> {
        let parsed = metadata::parse_manifest(Digest::of(manifest), manifest, limits)?;
        let (configuration, _) = metadata::parse_config(&parsed, config, &ARCHITECTURES)?;
        metadata::architecture_of(parsed.digest, &configuration, &ARCHITECTURES)
    }
}

fn select_platforms(digest: Digest, bytes: &[u8]) -> Result<Vec<IndexEntry>> {
    let index = metadata::parse_index(digest, bytes)?;
    let images: Vec<&Descriptor> = index.manifests().iter().filter(|entry| is_image(entry)).collect();
    let mut entries = Vec::new();
    for architecture in ARCHITECTURES {
        let Some(image) = preferred(&images, architecture) else { continue };
        let is_named = image.platform().is_some() && metadata::is_manifest(image) == Some(true);
        entries
            .push(IndexEntry { digest: metadata::digest_of(image)?, architecture: is_named.then_some(architecture) });
    }
    entries.dedup();
    if !entries.is_empty() {
        return Ok(entries);
    }
    let offered: Vec<String> = images.into_iter().map(platform).take(20).collect();
    Err(unusable(
        digest,
        format!("it offers [{}]; build it for {}", offered.join(", "), metadata::platforms(&ARCHITECTURES)),
    ))
}

impl Store {
    /// Stores the manifest and the config of an image that nodes can run. Returns the size of the image with its layers.
    pub fn put_metadata(&self, manifest: &[u8], config: &[u8]) -> Result<u64> {
        let parsed = metadata::parse_manifest(Digest::of(manifest), manifest, self.limits())?;
        metadata::parse_config(&parsed, config, &ARCHITECTURES)?;
        for (digest, mut bytes) in [(parsed.config, config), (parsed.digest, manifest)] {
            if !self.has_blob(&digest)? {
                self.put_blob(&digest, &mut bytes)?;
            }
        }
        Ok(manifest.len() as u64 + parsed.blobs().iter().filter_map(|blob| blob.bytes).sum::<u64>())
    }
}
