//! Which image a name means, where it comes from, and which images apps use.

use std::collections::BTreeSet;

use bellows_types::image_name::{BUILT_PREFIX, NOT_BUILT, short_name};
use bellows_types::{AppSpec, Architecture, ImageManifests, is_same_image};
use serde::{Deserialize, Serialize};

use super::command::Refusal;
use super::disk_quota::PlannedImage;
use super::name_match::nearest;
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

    pub fn manifest_digests(&self) -> impl Iterator<Item = &str> + Clone {
        self.manifests.with_digest(&self.digest).map(|(_, digest)| digest)
    }

    pub fn has_manifest(&self, digest: &str) -> bool {
        self.manifest_digests().any(|own| own == digest)
    }
}

impl App {
    /// Returns the revisions that may run again, the current one first.
    pub fn revisions(&self) -> impl Iterator<Item = &Revision> + Clone {
        [Some(&self.current), self.last_good.as_ref(), self.previous.as_ref()].into_iter().flatten()
    }

    pub fn uses_image(&self, digest: &str) -> bool {
        self.revisions().any(|revision| revision.spec.needed_manifests().any(|own| own == digest))
    }
}

/// Returns the key of an image's name or of a registry's host: `@TENANT/NAME` if a tenant owns it. No registry accepts such a name.
pub fn owned_key(owner: Option<&str>, name: &str) -> String {
    match owner {
        Some(tenant) if built_for(name) != owner => format!("@{tenant}/{name}"),
        _ => name.to_owned(),
    }
}

/// Splits `@TENANT/NAME`.
pub(crate) fn split_tenant_prefix(key: &str) -> Option<(&str, &str)> {
    key.strip_prefix('@')?.split_once('/')
}

/// Returns the tenant in the default name of a built image, which needs no further prefix.
fn built_for(name: &str) -> Option<&str> {
    Some(name.strip_prefix(BUILT_PREFIX)?.split_once('/')?.0)
}

/// Returns the tenant whose disk quota an image counts for. Shared images have none.
pub fn key_tenant(key: &str) -> Option<&str> {
    split_tenant_prefix(key).map(|(tenant, _)| tenant).or(built_for(key))
}

/// `tenant` is an isolated tenant, which sees its own images and the shared ones. `None` sees each image under its key.
impl Model {
    /// Reverses [`owned_key`].
    pub fn split_owner<'k>(&self, key: &'k str) -> (Option<&'k str>, &'k str) {
        let owned = split_tenant_prefix(key).or(built_for(key).zip(Some(key)));
        owned.and_then(|(tenant, name)| Some((Some(self.access.isolated(tenant)?), name))).unwrap_or((None, key))
    }

    /// Returns the images whose [`key_tenant`] is this one. It does not visit those of other tenants.
    pub fn own_images(&self, tenant: &str) -> impl Iterator<Item = (&String, &ImageRecord)> {
        [format!("@{tenant}/"), format!("{BUILT_PREFIX}{tenant}/")]
            .into_iter()
            .flat_map(|prefix| self.images.range(prefix.clone()..).take_while(move |(key, _)| key.starts_with(&prefix)))
    }

    /// Returns a tenant's images and those without an owner, each with its name there and its key.
    fn images_of<'m>(&'m self, tenant: Option<&str>) -> impl Iterator<Item = (&'m str, &'m String, &'m ImageRecord)> {
        self.images.iter().filter_map(move |(key, image)| match self.split_owner(key) {
            _ if tenant.is_none() => Some((key.as_str(), key, image)),
            (owner, name) => [tenant, None].contains(&owner.or(built_for(key))).then_some((name, key, image)),
        })
    }

    /// A pulled image without an owner may be private, and from a time without accounts. Other tenants must ask the registry themselves.
    fn is_only_for_its_users(&self, tenant: Option<&str>, key: &str, image: &ImageRecord) -> bool {
        tenant.is_some() && image.is_pulled() && self.split_owner(key).0.is_none()
    }

    /// Returns the images that a tenant may use, as `images_of` does.
    pub fn listed_images(&self, tenant: Option<&str>) -> Vec<(&str, &String, &ImageRecord)> {
        let revisions = tenant.into_iter().flat_map(|tenant| self.apps_of(tenant)).flat_map(App::revisions);
        let used: BTreeSet<_> = revisions.map(|revision| &revision.spec.template.main.image_digest).collect();

        self.images_of(tenant)
            .filter(|(_, key, image)| !self.is_only_for_its_users(tenant, key, image) || used.contains(&image.digest))
            .collect()
    }

    /// Finds an image by a spelling of its name, or by its digest, and returns its key. The tenant's own comes first, then a loaded one.
    pub fn find_image(&self, tenant: Option<&str>, name: &str) -> Option<(&String, &ImageRecord)> {
        let exact = self.images.get_key_value(&owned_key(tenant, name)).filter(|(_, image)| !image.is_pulled());
        exact.or_else(|| {
            let matching = self
                .images_of(tenant)
                .filter(|(known, _, image)| is_same_image(known, name) || image.has_manifest(name));
            let is_used = |digest| tenant.is_some_and(|tenant| self.apps_of(tenant).any(|app| app.uses_image(digest)));
            let usable = matching
                .filter(|(_, key, image)| !self.is_only_for_its_users(tenant, key, image) || is_used(&image.digest));
            let best = usable.min_by_key(|(known, key, image)| {
                (self.split_owner(key).0 != tenant, image.is_pulled(), *known != name)
            });
            best.map(|(_, key, image)| (key, image))
        })
    }

    pub fn similar_image(&self, tenant: Option<&str>, name: &str) -> Option<String> {
        let names: Vec<String> = self.listed_images(tenant).into_iter().map(|(known, ..)| known.to_owned()).collect();
        nearest(name, names.iter())
    }

    pub fn unknown_image(&self, tenant: Option<&str>, name: &str) -> Refusal {
        Refusal::UnknownImage { name: name.to_owned(), nearest: self.similar_image(tenant, name) }
    }

    /// Returns the repository of a pulled image, also if its tag means another image by now.
    pub fn image_source(&self, tenant: Option<&str>, digest: &str) -> Option<&str> {
        let by_revision = || {
            let mut specs = self.apps.values().flat_map(App::revisions).map(|revision| &revision.spec);
            let spec = specs.find(|spec| {
                spec.manifest_digests().any(|own| own == digest) && tenant.is_none_or(|own| own == spec.tenant)
            })?;
            self.find_image(self.access.isolated(&spec.tenant), &spec.template.main.image)
        };
        let (_, image) = self.find_image(tenant, digest).or_else(by_revision)?;
        image.is_pulled().then_some(&image.source)
    }

    /// Returns the settings of a registry with the tenant's own password, or else the shared one, and the key of that password.
    pub fn registry_for(&self, tenant: Option<&str>, host: &str) -> (String, RegistrySettings) {
        let shared = self.registries.get(host).cloned().unwrap_or_default();
        match self.registries.get_key_value(&owned_key(tenant, host)) {
            Some((key, own)) => (
                key.clone(),
                RegistrySettings { username: own.username.clone(), password: own.password.clone(), ..shared },
            ),
            None => (host.to_owned(), shared),
        }
    }

    /// Returns the path of a mount whose packed files the app's tenant does not have, unless they are `planned`.
    pub fn lacks_packed_files<'s>(&self, spec: &'s AppSpec, planned: &[PlannedImage]) -> Option<&'s str> {
        let is_known = |digest: &String| {
            let stored = self.find_image(self.access.isolated(&spec.tenant), digest);
            digest == NOT_BUILT
                || stored.is_some_and(|(_, image)| image.digest == *digest)
                || self.app_named(spec).is_some_and(|app| app.uses_image(digest))
                || planned.iter().any(|image| image.digests.contains(digest))
        };
        let mut files = spec.template.main.mounts.files.iter();
        files.find(|file| !file.packed.as_ref().is_none_or(is_known)).map(|file| &*file.path)
    }

    /// Returns the manifest digests of all revisions that may run again.
    pub fn used_images(&self) -> BTreeSet<&str> {
        self.apps.values().flat_map(App::revisions).flat_map(|revision| revision.spec.needed_manifests()).collect()
    }

    /// Returns the manifests whose layers the controllers store.
    ///
    /// A loaded image may exist nowhere else, so they store all of it. Of a pulled image they store the `used` architectures.
    pub fn manifests_to_store(&self, used: &BTreeSet<Architecture>) -> BTreeSet<&str> {
        let pulled = self.images.iter().filter(|(_, image)| image.is_pulled());
        let pulled_names: BTreeSet<&str> = pulled.map(|(key, _)| short_name(self.split_owner(key).1)).collect();
        let named = self.images.values().map(|image| (&image.digest, &image.manifests, image.is_pulled()));
        let specs = self.apps.values().flat_map(App::revisions).map(|revision| &revision.spec);
        let running = specs.clone().map(|spec| {
            (
                &spec.template.main.image_digest,
                &spec.template.main.image_manifests,
                pulled_names.contains(short_name(&spec.template.main.image)),
            )
        });

        let mut stored: BTreeSet<&str> = specs.flat_map(|spec| spec.packed_files()).collect();
        for (digest, manifests, is_pulled) in named.chain(running) {
            stored.extend(stored_manifests(digest, manifests, is_pulled.then_some(used)));
        }
        stored
    }
}

/// Returns the manifests of one image that the controllers store. `used` is `None` for a loaded image.
pub fn stored_manifests<'a>(
    digest: &'a str,
    manifests: &'a ImageManifests,
    used: Option<&BTreeSet<Architecture>>,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let wanted = used.map(|used| Architecture::to_download(manifests.architectures(), used));
    let is_wanted = move |architecture| wanted.as_ref().is_none_or(|wanted| wanted.contains(&architecture));
    manifests.with_digest(digest).filter_map(move |(architecture, digest)| is_wanted(architecture).then_some(digest))
}
