//! The manifests of an app's image, and of its packed files.

use super::AppSpec;
use crate::architecture::Architecture;

impl AppSpec {
    /// Returns whether its image has a manifest for nodes of this architecture.
    pub fn runs_on(&self, architecture: Architecture) -> bool {
        self.template.main.image_manifests.has(architecture)
    }

    /// Returns the digest of the manifest that a node of this architecture runs.
    pub fn manifest_for(&self, architecture: Architecture) -> Option<&str> {
        let mut all = self.template.main.image_manifests.with_digest(&self.template.main.image_digest);
        all.find_map(|(own, digest)| (own == architecture).then_some(digest))
    }

    /// Returns the digests of all manifests of its image.
    pub fn manifest_digests(&self) -> impl Iterator<Item = &str> + Clone {
        self.template.main.image_manifests.with_digest(&self.template.main.image_digest).map(|(_, digest)| digest)
    }

    /// Returns the digests of the images that have its large files. Each is for all architectures.
    pub fn packed_files(&self) -> impl Iterator<Item = &str> {
        self.template.main.mounts.files.iter().filter_map(|file| file.packed.as_deref())
    }

    /// Returns the digests of all manifests that its replicas need, on any node.
    pub fn needed_manifests(&self) -> impl Iterator<Item = &str> {
        self.manifest_digests().chain(self.packed_files())
    }

    /// Returns the digests of the manifests that a replica needs on a node of this architecture.
    pub fn needed_manifests_for(&self, architecture: Architecture) -> impl Iterator<Item = &str> {
        self.manifest_for(architecture).into_iter().chain(self.packed_files())
    }
}
