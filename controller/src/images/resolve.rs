//! Decides which manifests an app's image name means.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bellows_core::Core;
use bellows_core::input::{ImageFacts, Request};
use bellows_core::model::apply::nearest;
use bellows_core::model::disk_quota::PlannedImage;
use bellows_image::Digest;
use bellows_proto::types::RegistryEndpoint;
use bellows_registry::{ImageReference, RegistryError};
use bellows_types::image_name::NOT_BUILT;
use bellows_types::{AppSpec, Architecture, Bytes, ImageManifests, ManifestDigests, is_same_image};
use tokio::time::timeout;
use tonic::Status;

use super::registries::split_host;
use super::{ImageService, TenantImage, parse_digests, used_architectures};
use crate::auth::ApiCall;
use crate::status::status_of_registry;

/// Clients wait 30 s for an answer.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(25);
/// Limit of requests that only improve a message.
const HINT_TIMEOUT: Duration = Duration::from_secs(2);
/// A registry that is down must not delay each app of a large file.
const CHECK_PAUSE: Duration = Duration::from_secs(30);
const RESTORED: &str = "it keeps the image that a rollback has restored, until you load or build the image again";

/// What the cluster knows of a name.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum KnownImage {
    Loaded(ManifestDigests),
    /// A rollback has restored these manifests, and the name still means the loaded image that it has replaced.
    Restored(ManifestDigests),
    Pinned(ManifestDigests),
    Unknown,
}

/// What a registry has under a name.
pub(super) struct PulledImage {
    pub(super) manifests: ManifestDigests,
    /// The size with layers of each manifest that the controller stores.
    pub(super) sizes: BTreeMap<Digest, u64>,
}

/// How an app's spec names its image.
struct WantedImage {
    tenant: String,
    app: String,
    name: String,
    /// Empty unless the client has chosen one.
    digest: String,
    /// The request that a dry run stands for would store the image first, which ends the hold of a rollback.
    is_planned: bool,
}

impl WantedImage {
    fn of(spec: &AppSpec) -> Self {
        let AppSpec { tenant, name, .. } = spec;
        let bellows_types::app::ContainerTemplate { image, image_digest, .. } = &spec.template.main;
        Self {
            tenant: tenant.clone(),
            app: name.clone(),
            name: image.clone(),
            digest: image_digest.clone(),
            is_planned: false,
        }
    }
}

#[derive(Clone)]
pub(crate) struct ImageOfApp {
    manifests: ManifestDigests,
    /// For the operator.
    pub(crate) notice: Option<String>,
    /// `None` if no controller has its config.
    pub(crate) facts: Option<ImageFacts>,
    /// Set by a dry run if the real request would store the image.
    pub(crate) to_pull: Option<PlannedImage>,
}

impl ImageService {
    /// Sets the digests of the specs, and returns the image of each. `by` is `None` for a dry run.
    ///
    /// Apps often share an image, so each registry and each config is consulted once for a name.
    pub(crate) async fn resolve_all(
        &self,
        specs: Vec<&mut AppSpec>,
        pull: bool,
        is_planned: impl Fn(&AppSpec) -> bool,
        by: Option<&ApiCall>,
    ) -> Result<Vec<ImageOfApp>, Status> {
        let wanted = specs.iter().map(|spec| WantedImage { is_planned: is_planned(spec), ..WantedImage::of(spec) });
        let wanted: Vec<_> = wanted.collect();
        let look_up_all = move |core: &Core| wanted.iter().map(|one| look_up(core, one)).collect::<Vec<_>>();
        let mut resolved: BTreeMap<(TenantImage, KnownImage), ImageOfApp> = BTreeMap::new();
        let mut images = Vec::new();
        for (spec, known) in specs.into_iter().zip(self.driver.read(look_up_all).await?) {
            let image = match resolved.entry(known) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let image = self.resolve(&entry.key().0, &entry.key().1, pull, by).await?;
                    entry.insert(image)
                }
            };
            (spec.template.main.image_digest, spec.template.main.image_manifests) =
                ImageManifests::split(image.manifests.clone());
            // Only the first app of an image has `to_pull`.
            let to_pull = image.to_pull.take();
            images.push(ImageOfApp { to_pull, ..image.clone() });
        }
        Ok(images)
    }

    async fn resolve(
        &self,
        image: &TenantImage,
        known: &KnownImage,
        pull: bool,
        by: Option<&ApiCall>,
    ) -> Result<ImageOfApp, Status> {
        let name = image.name.as_str();
        let mut to_pull = None;
        let (manifests, notice) = match known {
            KnownImage::Restored(manifests) => (manifests.clone(), Some(RESTORED.to_owned())),
            KnownImage::Loaded(manifests) => {
                (manifests.clone(), (pull && !name.starts_with("sha256:")).then(|| was_loaded(name)))
            }
            KnownImage::Unknown if name == NOT_BUILT && by.is_none() => {
                (Architecture::ALL.map(|architecture| (architecture, name.to_owned())).into(), None)
            }
            KnownImage::Unknown if name.starts_with("sha256:") => {
                let image = image.clone();
                return Err(self.driver.read(move |core| image.unknown(core.model())).await?);
            }
            KnownImage::Pinned(manifests) if !pull || name.contains("sha256:") => {
                (manifests.clone(), self.moved_tag(image, manifests).await)
            }
            KnownImage::Pinned(_) | KnownImage::Unknown => {
                let PulledImage { manifests, sizes } = self.resolve_in_registry(image, by).await?;
                if by.is_none() {
                    let (key, size) = (self.name_for_pull(image).await?.key(), Bytes(sizes.values().sum()));
                    to_pull = Some(PlannedImage { key, digests: manifests.values().cloned().collect(), size });
                }
                (manifests, None)
            }
        };
        Ok(ImageOfApp { facts: self.facts(&manifests).await, manifests, notice, to_pull })
    }

    /// Reads the config of the first architecture that the controller has.
    pub(crate) async fn facts(&self, manifests: &ManifestDigests) -> Option<ImageFacts> {
        let Ok(digests) = parse_digests(manifests.values()) else { return Some(ImageFacts::default()) };
        let read = |digest: Digest| self.on_disk(move |store| super::config::read_config(store, &digest));
        for digest in digests.iter().copied() {
            if let Ok(config) = read(digest).await {
                return Some(super::config::read_facts(&config));
            }
        }

        // A new leader may not have the image yet. Its config arrives before the layers.
        for digest in digests {
            let copied = timeout(HINT_TIMEOUT, self.copy_image(digest)).await;
            match read(digest).await {
                Ok(config) => return Some(super::config::read_facts(&config)),
                Err(error) => tracing::warn!(%digest, %error, ?copied, "cannot read an image's config"),
            }
        }
        None
    }

    /// Fails if garbage collection has removed the image since it was resolved. The caller must hold `gc_lock`.
    pub(crate) async fn require_known(&self, spec: &AppSpec) -> Result<(), Status> {
        let (wanted, manifests) = (WantedImage::of(spec), parse_digests(spec.manifest_digests())?);
        let (_, known) = self.driver.read(move |core| look_up(core, &wanted)).await?;
        let is_stored = move |store: &bellows_image::Store| {
            manifests.iter().try_fold(false, |found, manifest| Ok(found || store.has_blob(manifest)?))
        };
        match known {
            KnownImage::Unknown if !self.on_disk(is_stored).await? => Err(Status::aborted(format!(
                "image {} was removed meanwhile; apply the file again",
                spec.template.main.image
            ))),
            _ => Ok(()),
        }
    }

    /// Asks the registry, stores manifests and configs for the cluster's architectures, and names the image unless `by` is `None`.
    pub(super) async fn resolve_in_registry(
        &self,
        wanted: &TenantImage,
        by: Option<&ApiCall>,
    ) -> Result<PulledImage, Status> {
        let reference = match ImageReference::parse(&wanted.name) {
            Ok(reference) => reference,
            Err(error) => return Err(self.not_pulled(wanted, error, &[]).await?),
        };
        let endpoints = self.endpoints(wanted.tenant.as_deref(), &reference.source).await?;
        let slow = |_| {
            Err(RegistryError::Unreachable {
                host: split_host(&reference.source).0.to_owned(),
                cause: "it answers too slowly".to_owned(),
            })
        };
        let used = self.driver.read(used_architectures).await?;
        let image = match timeout(RESOLVE_TIMEOUT, self.client.resolve(&endpoints, &reference.version, &used))
            .await
            .unwrap_or_else(slow)
        {
            Ok(image) => image,
            Err(error) => return Err(self.not_pulled(wanted, error, &endpoints).await?),
        };
        let _no_gc = self.gc_lock.read().await;
        let mut sizes = BTreeMap::new();
        for one in image.metadata.into_values() {
            sizes.insert(one.digest, self.on_disk(move |store| store.put_metadata(&one.manifest, &one.config)).await?);
        }
        if let Some(by) = by {
            for digest in sizes.keys() {
                self.protect(*digest).await?;
            }
            let name = self.name_for_pull(wanted).await?.key();
            let (digest, manifests) = ImageManifests::split(image.manifests.clone());
            let size = Bytes(sizes.values().sum());
            self.commit(by, Request::RegisterImage { name, digest, manifests, size, source: reference.source }).await?;
            self.incomplete.notify_one();
        }
        Ok(PulledImage { manifests: image.manifests, sizes })
    }

    /// Returns the spelling under which the name is registered. Fails for a loaded image.
    pub(super) async fn name_for_pull(&self, wanted: &TenantImage) -> Result<TenantImage, Status> {
        let wanted = wanted.clone();
        let find = move |core: &Core| match wanted
            .find(core.model())
            .map(|(key, image)| (core.model().split_owner(key).1, image))
        {
            Some((known, image)) if image.is_pulled() => Ok(TenantImage { name: known.to_owned(), ..wanted }),
            Some((known, _)) => Err(Status::failed_precondition(was_loaded(known))),
            None => Ok(wanted),
        };
        self.driver.read(find).await?
    }

    /// Explains a failed pull, with the most similar tag of the repository or name in the cluster.
    async fn not_pulled(
        &self,
        wanted: &TenantImage,
        error: RegistryError,
        endpoints: &[RegistryEndpoint],
    ) -> Result<Status, Status> {
        let name = wanted.name.as_str();
        let tags = match error {
            RegistryError::Store(_) | RegistryError::Invalid { .. } => return Ok(status_of_registry(error)),
            RegistryError::NotFound { .. } => {
                timeout(HINT_TIMEOUT, self.client.tags(endpoints)).await.ok().and_then(Result::ok)
            }
            _ => None,
        };
        let untagged =
            name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(untagged, _)| untagged);
        let tagged: Vec<String> =
            tags.into_iter().flatten().take(1_000).map(|tag| format!("{untagged}:{tag}")).collect();
        let similar_tag = nearest(name, tagged.iter());
        let TenantImage { tenant, name } = wanted.clone();
        self.driver.read(move |core| {
            if core.model().find_image(tenant.as_deref(), &name).is_some() {
                return Status::failed_precondition(format!("cannot pull {name} again, so it stays as it is: {error}"));
            }
            let similar = similar_tag.or_else(|| core.model().similar_image(tenant.as_deref(), &name));
            let hint = similar.map(|similar| format!(" (did you mean {similar:?}?)")).unwrap_or_default();
            if !error.is_missing_image() {
                return Status::failed_precondition(format!("cannot pull {name:?}{hint}: {error}"));
            }
            Status::not_found(format!("there is no image {name:?}{hint}, and it cannot be pulled: {error}. `bellows image load` adds an image from a file"))
        })
        .await
    }

    /// Returns a notice if the registry has another image under the tag, or none. An unreachable registry is no obstacle for `apply`.
    async fn moved_tag(&self, TenantImage { tenant, name }: &TenantImage, pinned: &ManifestDigests) -> Option<String> {
        let reference = ImageReference::parse(name).ok().filter(ImageReference::is_tag)?;
        let (host, _) = split_host(&reference.source);
        if self.failed_checks.lock().await.get(host).is_some_and(|failed| failed.elapsed() < CHECK_PAUSE) {
            return None;
        }
        let endpoints = self
            .endpoints(tenant.as_deref(), &reference.source)
            .await
            .ok()
            .filter(|endpoints| !endpoints.is_empty())?;
        let problem = match timeout(HINT_TIMEOUT, self.client.current_manifests(&endpoints, &reference.version)).await {
            Ok(Ok(current)) => {
                let used = self.driver.read(used_architectures).await.ok()?;
                return describe_move(name, pinned, &current, &used);
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => {
                self.failed_checks.lock().await.insert(host.to_owned(), Instant::now());
                format!("registry {host} answers too slowly")
            }
        };
        let pinned = pinned.values().next()?;
        Some(format!("the app keeps {pinned}; cannot check whether {name} has moved: {problem}"))
    }
}

/// Returns what `apply --pull` would change. A further architecture matters only if the cluster has it.
fn describe_move(
    name: &str,
    pinned: &ManifestDigests,
    current: &ManifestDigests,
    used: &BTreeSet<Architecture>,
) -> Option<String> {
    if let Some((architecture, kept)) =
        pinned.iter().find(|(architecture, kept)| current.get(architecture) != Some(kept))
    {
        let digest = current.get(architecture).or(current.values().next())?;
        return Some(format!(
            "{name} now means {digest}, but the app keeps {kept}; `bellows apply --pull` rolls out the new image"
        ));
    }
    let added =
        used.iter().find(|architecture| current.contains_key(architecture) && !pinned.contains_key(architecture))?;
    Some(format!(
        "the registry has {name} for {added} too; after `bellows apply --pull`, the app can run on {added} nodes"
    ))
}

/// The image of a rollback comes first, then a loaded image, then the manifests that this app has for the name, then those that the cluster has.
fn look_up(core: &Core, wanted: &WantedImage) -> (TenantImage, KnownImage) {
    let name = if wanted.digest.is_empty() { &wanted.name } else { &wanted.digest };
    let tenant = core.model().access.isolated(&wanted.tenant);
    let image = TenantImage { tenant: tenant.map(str::to_owned), name: name.clone() };
    let view = core.view();
    let app = view.find_app(&wanted.tenant, &wanted.app);
    let own = app
        .into_iter()
        .flat_map(|app| app.revisions())
        .map(|revision| &revision.spec)
        .find(|spec| is_same_image(&spec.template.main.image, name) || spec.template.main.image_digest == *name);
    // Two images can have the same digest, and differ in another architecture.
    let by_name = (!wanted.digest.is_empty()).then(|| core.model().find_image(tenant, &wanted.name)).flatten();
    let record = by_name.filter(|(_, image)| image.digest == wanted.digest).or_else(|| image.find(core.model()));
    if let Some(restored) = app.and_then(|app| core.model().restored_image(app, &wanted.name))
        && let Some((_, named)) = core.model().find_image(tenant, &wanted.name).filter(|(_, named)| !named.is_pulled())
        && named.digest != restored.image_digest
        && !wanted.is_planned
        // For an app with `build`, the client sends the digest that the name means, also if it has built nothing.
        && (wanted.digest.is_empty() || wanted.digest == named.digest)
    {
        return (image, KnownImage::Restored(restored.image_manifests.to_digests(&restored.image_digest)));
    }
    let known = match (record, own) {
        (Some((_, image)), _) if !image.is_pulled() => KnownImage::Loaded(image.manifests.to_digests(&image.digest)),
        (_, Some(spec)) => {
            KnownImage::Pinned(spec.template.main.image_manifests.to_digests(&spec.template.main.image_digest))
        }
        (Some((_, image)), None) => KnownImage::Pinned(image.manifests.to_digests(&image.digest)),
        (None, None) => KnownImage::Unknown,
    };
    (image, known)
}

fn was_loaded(name: &str) -> String {
    format!("{name} was loaded from a file and is not pulled; `bellows image rm {name}` frees the name")
}
