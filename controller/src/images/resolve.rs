//! Decides which digest an app's image name means.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::{Duration, Instant};

use bellows_core::Core;
use bellows_core::input::{ImageFacts, Request};
use bellows_core::model::apply::nearest;
use bellows_image::Digest;
use bellows_proto::types::RegistryEndpoint;
use bellows_registry::{ImageReference, RegistryError};
use bellows_types::image_name::NOT_BUILT;
use bellows_types::{AppSpec, Bytes, is_same_image};
use tokio::time::timeout;
use tonic::Status;

use super::registries::split_host;
use super::{ImageService, TenantImage, parse_digest};
use crate::auth::ApiCall;
use crate::status::status_of_registry;

/// Clients wait 30 s for an answer.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(25);
/// Limit of requests that only improve a message.
const HINT_TIMEOUT: Duration = Duration::from_secs(2);
/// A registry that is down must not delay each app of a large file.
const CHECK_PAUSE: Duration = Duration::from_secs(30);

/// What the cluster knows of a name.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum KnownImage {
    Loaded(String),
    Pinned(String),
    Unknown,
}

#[derive(Clone)]
pub(crate) struct ImageOfApp {
    digest: String,
    /// For the operator.
    pub(crate) notice: Option<String>,
    /// `None` if no controller has its config.
    pub(crate) facts: Option<ImageFacts>,
}

impl ImageService {
    /// Sets the digests of the specs, and returns the image of each. `by` is `None` for a dry run.
    ///
    /// Apps often share an image, so each registry and each config is consulted once for a name.
    pub(crate) async fn resolve_all(
        &self,
        specs: Vec<&mut AppSpec>,
        pull: bool,
        by: Option<&ApiCall>,
    ) -> Result<Vec<ImageOfApp>, Status> {
        let name_of =
            |spec: &AppSpec| if spec.image_digest.is_empty() { spec.image.clone() } else { spec.image_digest.clone() };
        let keys: Vec<_> = specs.iter().map(|spec| (spec.tenant.clone(), spec.name.clone(), name_of(spec))).collect();
        let look_up_all = move |core: &Core| {
            keys.iter().map(|(tenant, app, name)| look_up(core, tenant, app, name)).collect::<Vec<_>>()
        };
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
            spec.image_digest.clone_from(&image.digest);
            images.push(image.clone());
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
        let (digest, notice) = match known {
            KnownImage::Loaded(digest) => (digest.clone(), (pull && name != digest).then(|| was_loaded(name))),
            KnownImage::Unknown if name == NOT_BUILT && by.is_none() => (name.to_owned(), None),
            KnownImage::Unknown if name.starts_with("sha256:") => {
                let image = image.clone();
                return Err(self.driver.read(move |core| image.unknown(core.model())).await?);
            }
            KnownImage::Pinned(digest) if !pull || name.contains("sha256:") => {
                (digest.clone(), self.moved_tag(image, digest).await)
            }
            KnownImage::Pinned(_) | KnownImage::Unknown => {
                (self.resolve_in_registry(image, by).await?.0.to_string(), None)
            }
        };
        Ok(ImageOfApp { facts: self.facts(&digest).await, digest, notice })
    }

    pub(crate) async fn facts(&self, digest: &str) -> Option<ImageFacts> {
        let Ok(digest) = parse_digest(digest) else { return Some(ImageFacts::default()) };
        let read =
            || self.on_disk(move |store| store.read_metadata("config", &store.manifest_blobs(&digest)?[1].digest));
        let config = match read().await {
            Ok(config) => config,
            // A new leader may not have the image yet. Its config arrives before the layers.
            Err(_) => {
                let copied = timeout(HINT_TIMEOUT, self.copy_image(digest)).await;
                read()
                    .await
                    .inspect_err(|error| tracing::warn!(%digest, %error, ?copied, "cannot read an image's config"))
                    .ok()?
            }
        };
        Some(super::config::read_facts(&config))
    }

    /// Fails if garbage collection has removed the image since it was resolved. The caller must hold `gc_lock`.
    pub(crate) async fn require_known(&self, spec: &AppSpec) -> Result<(), Status> {
        let (tenant, app, digest) = (spec.tenant.clone(), spec.name.clone(), spec.image_digest.clone());
        let manifest = parse_digest(&digest)?;
        let (_, known) = self.driver.read(move |core| look_up(core, &tenant, &app, &digest)).await?;
        match known {
            KnownImage::Unknown if !self.on_disk(move |store| store.has_blob(&manifest)).await? => {
                Err(Status::aborted(format!("image {} was removed meanwhile; apply the file again", spec.image)))
            }
            _ => Ok(()),
        }
    }

    /// Asks the registry, stores manifest and config, and names the image unless `by` is `None`. Returns its digest and size.
    pub(super) async fn resolve_in_registry(
        &self,
        wanted: &TenantImage,
        by: Option<&ApiCall>,
    ) -> Result<(Digest, u64), Status> {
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
        let image = match timeout(RESOLVE_TIMEOUT, self.client.resolve(&endpoints, &reference.version))
            .await
            .unwrap_or_else(slow)
        {
            Ok(image) => image,
            Err(error) => return Err(self.not_pulled(wanted, error, &endpoints).await?),
        };
        let _no_gc = self.gc_lock.read().await;
        let (digest, size) =
            (image.digest, self.on_disk(move |store| store.put_metadata(&image.manifest, &image.config)).await?);
        if let Some(by) = by {
            self.protect(digest).await?;
            let name = self.name_for_pull(wanted).await?.key();
            self.commit(
                by,
                Request::RegisterImage {
                    name,
                    digest: digest.to_string(),
                    size: Bytes(size),
                    source: reference.source,
                },
            )
            .await?;
            self.incomplete.notify_one();
        }
        Ok((digest, size))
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
    async fn moved_tag(&self, TenantImage { tenant, name }: &TenantImage, pinned: &str) -> Option<String> {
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
        let problem = match timeout(HINT_TIMEOUT, self.client.current_digest(&endpoints, &reference.version)).await {
            Ok(Ok(digest)) if digest.to_string() == pinned => return None,
            Ok(Ok(digest)) => {
                return Some(format!(
                    "{name} now means {digest}, but the app keeps {pinned}; `bellows apply --pull` rolls out the new image"
                ));
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => {
                self.failed_checks.lock().await.insert(host.to_owned(), Instant::now());
                format!("registry {host} answers too slowly")
            }
        };
        Some(format!("the app keeps {pinned}; cannot check whether {name} has moved: {problem}"))
    }
}

/// A loaded image comes first, then the digest that this app has for the name, then the one that the cluster has.
fn look_up(core: &Core, tenant: &str, app: &str, name: &str) -> (TenantImage, KnownImage) {
    let image = TenantImage { tenant: core.model().access.isolated(tenant).map(str::to_owned), name: name.to_owned() };
    let view = core.view();
    let mut specs =
        view.find_app(tenant, app).into_iter().flat_map(|app| app.revisions()).map(|revision| &revision.spec);
    let own = specs.find(|spec| is_same_image(&spec.image, name) || spec.image_digest == name);
    let known = match (image.find(core.model()), own) {
        (Some((_, image)), _) if !image.is_pulled() => KnownImage::Loaded(image.digest.clone()),
        (_, Some(spec)) => KnownImage::Pinned(spec.image_digest.clone()),
        (Some((_, image)), None) => KnownImage::Pinned(image.digest.clone()),
        (None, None) => KnownImage::Unknown,
    };
    (image, known)
}

fn was_loaded(name: &str) -> String {
    format!("{name} was loaded from a file and is not pulled; `bellows image rm {name}` frees the name")
}
