//! Which image a name means, where it comes from, and which images apps use.

use std::collections::BTreeSet;

use bellows_types::is_same_image;
use serde::{Deserialize, Serialize};

use super::{App, ImageRecord, Model, Revision, SealedSecret};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistrySettings {
    pub plain_http: bool,
    /// Certificate authorities in addition to the system's.
    pub ca_pem: String,
    /// Hosts with an optional path prefix, tried before the registry itself.
    pub mirrors: Vec<String>,
    /// Only its mirrors are used.
    pub blocked: bool,
    /// Empty: not logged in.
    pub username: String,
    pub password: SealedSecret,
}

impl ImageRecord {
    pub fn is_pulled(&self) -> bool {
        !self.source.is_empty()
    }
}

impl App {
    /// Returns the revisions that may run again, the current one first.
    pub fn revisions(&self) -> impl Iterator<Item = &Revision> {
        [Some(&self.current), self.last_good.as_ref(), self.previous.as_ref()].into_iter().flatten()
    }

    pub fn uses_image(&self, digest: &str) -> bool {
        self.revisions().any(|revision| revision.spec.image_digest == digest)
    }
}

impl Model {
    /// Finds an image by a spelling of its name, or by its digest. A loaded image wins over a pulled one.
    pub fn find_image(&self, name: &str) -> Option<(&String, &ImageRecord)> {
        let matching = self.images.iter().filter(|(known, image)| is_same_image(known, name) || image.digest == name);
        let loaded = self.images.get_key_value(name).filter(|(_, image)| !image.is_pulled());
        loaded.or_else(|| matching.min_by_key(|(known, image)| (image.is_pulled(), *known != name)))
    }

    /// Returns the repository of a pulled image, also if its tag means another image by now.
    pub fn image_source(&self, digest: &str) -> Option<&str> {
        let by_revision = || {
            let revision =
                self.apps.values().flat_map(App::revisions).find(|revision| revision.spec.image_digest == digest)?;
            self.find_image(&revision.spec.image)
        };
        let (_, image) = self.find_image(digest).or_else(by_revision)?;
        image.is_pulled().then_some(&image.source)
    }

    /// Returns the digests of all revisions that may run again.
    pub fn used_images(&self) -> BTreeSet<&String> {
        self.apps.values().flat_map(App::revisions).map(|revision| &revision.spec.image_digest).collect()
    }
}
