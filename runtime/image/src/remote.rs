//! Reads what a registry returns for a tag or a digest.

use oci_spec::image::Descriptor;

use super::digest::Digest;
use super::error::Result;
use super::limits::ImageLimits;
use super::metadata::{self, Blob, DOCKER_INDEX, DOCKER_MANIFEST, this_architecture, unusable};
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
    /// An index, with its entry for this machine's platform.
    Index(Digest),
    Image {
        config: Blob,
    },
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
            Some(_) => select_platform(digest, bytes).map(Self::Index),
            None => Ok(Self::Image { config: metadata::parse_manifest(digest, bytes, limits)?.blobs()[0] }),
        }
    }
}

fn select_platform(digest: Digest, bytes: &[u8]) -> Result<Digest> {
    let index = metadata::parse_index(digest, bytes)?;
    let images: Vec<&Descriptor> = index.manifests().iter().filter(|entry| is_image(entry)).collect();
    if let Some(image) = preferred(&images) {
        return metadata::digest_of(image);
    }
    let offered: Vec<String> = images.into_iter().map(platform).take(20).collect();
    Err(unusable(digest, format!("it offers [{}]; build it for linux/{}", offered.join(", "), this_architecture())))
}

impl Store {
    /// Stores the manifest and the config of an image that can run here. Returns the size of the image with its layers.
    pub fn put_metadata(&self, manifest: &[u8], config: &[u8]) -> Result<u64> {
        let parsed = metadata::parse_manifest(Digest::of(manifest), manifest, self.limits())?;
        metadata::parse_config(&parsed, config)?;
        for (digest, mut bytes) in [(parsed.config, config), (parsed.digest, manifest)] {
            if !self.has_blob(&digest)? {
                self.put_blob(&digest, &mut bytes)?;
            }
        }
        Ok(manifest.len() as u64 + parsed.blobs().iter().filter_map(|blob| blob.bytes).sum::<u64>())
    }
}
