//! The cluster's images: names in the model, data in the controller's store, and the registries behind them.
//!
//! `apply` only resolves a name (`resolve`), and nodes pull the layers from the registry themselves. The controller then stores them too (`pull`),
//! so that a revision still starts when its registry is down or its tag is deleted.
//!
//! An image has one manifest for each of its architectures. The store and the nodes treat each manifest as an image of its own.

pub(crate) mod blobs;
pub(crate) mod config;
mod maintenance;
mod pull;
mod registries;
mod replicate;
mod resolve;
mod upload_space;
mod uploads;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use bellows_core::input::Request;
use bellows_core::model::{ImageRecord, Model, owned_key, stored_manifests};
use bellows_image::{Digest, Pins, Store};
use bellows_proto::operator::InspectImageResponse;
use bellows_registry::{RegistryClient, blocking};
use bellows_types::wire::{InvalidField, check_count};
use bellows_types::{Architecture, Bytes, ImageManifests, ManifestDigests};
pub(crate) use config::MAX_FOLDERS;
pub(crate) use maintenance::{needed_images, used_architectures};
use tokio::sync::{Mutex, Notify, RwLock};
use tonic::Status;

use crate::auth::ApiCall;
use crate::clock::Clock;
use crate::convert::images::image_to_wire;
use crate::driver::Handle;
use crate::identity::MemberIdentity;
use crate::peers::Peers;
use crate::status::{accepted, status_of_refusal, status_of_store};

/// The name or digest of an image, as a tenant means it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TenantImage {
    /// `None` unless the tenant has its own images.
    pub(crate) tenant: Option<String>,
    pub(crate) name: String,
}

impl TenantImage {
    pub(crate) fn key(&self) -> String {
        owned_key(self.tenant.as_deref(), &self.name)
    }

    fn find<'m>(&self, model: &'m Model) -> Option<(&'m String, &'m ImageRecord)> {
        model.find_image(self.tenant.as_deref(), &self.name)
    }

    fn unknown(&self, model: &Model) -> Status {
        status_of_refusal(&model.unknown_image(self.tenant.as_deref(), &self.name))
    }
}

pub(crate) struct ImageService {
    pub(crate) store: Store,
    pins: Pins,
    identity: Arc<MemberIdentity>,
    peers: Arc<Peers>,
    /// Held while blobs are copied from other members, so that none is fetched twice.
    copy_lock: Mutex<()>,
    driver: Handle,
    clock: Clock,
    client: RegistryClient,
    /// Shared from finding an image until the change that uses it is committed. Garbage collection holds it exclusively.
    pub(crate) gc_lock: RwLock<()>,
    /// Held while a registry's settings are read, changed and committed.
    settings_lock: Mutex<()>,
    /// When a registry last failed to answer whether a tag has moved.
    failed_checks: Mutex<BTreeMap<String, Instant>>,
    /// Signals images whose layers are not stored.
    incomplete: Notify,
    /// When which tenant has sent which blob, oldest first.
    uploaded: Mutex<VecDeque<(Instant, String, Digest)>>,
    upload_space: upload_space::UploadSpace,
}

impl ImageService {
    pub(crate) fn new(
        store: Store,
        pins: Pins,
        identity: Arc<MemberIdentity>,
        peers: Arc<Peers>,
        driver: Handle,
        clock: Clock,
    ) -> Self {
        Self {
            store,
            pins,
            identity,
            peers,
            copy_lock: Mutex::default(),
            driver,
            clock,
            client: RegistryClient::default(),
            gc_lock: RwLock::default(),
            settings_lock: Mutex::default(),
            failed_checks: Mutex::default(),
            incomplete: Notify::new(),
            uploaded: Mutex::default(),
            upload_space: Default::default(),
        }
    }

    /// Names an uploaded image, which has one manifest for each architecture. Fails if one of its blobs is missing.
    pub(crate) async fn register(&self, by: &ApiCall, image: &TenantImage, digests: Vec<String>) -> Result<(), Status> {
        check_count("other_digests", digests.len() - 1, Architecture::ALL.len() - 1)?;
        let parsed = parse_digests(&digests)?;
        let _no_gc = self.gc_lock.read().await;
        by.notes.detail(digests.join(", "));
        let (mut all, mut blobs) = (ManifestDigests::new(), BTreeSet::new());
        for digest in parsed.iter().copied() {
            if let Some(tenant) = by.account.tenant() {
                self.require_own_blobs(tenant, digest).await?;
            }
            blobs.extend(self.on_disk(move |store| store.referenced_blobs(&digest)).await?);
            let architecture = self.on_disk(move |store| config::read_architecture(store, &digest)).await?;
            if all.insert(architecture, digest.to_string()).is_some() {
                return Err(
                    InvalidField::new("other_digests", format!("names a second manifest for {architecture}")).into()
                );
            }
        }

        let measured = blobs.clone();
        let size = self.on_disk(move |store| measured.iter().map(|blob| store.blob_bytes(blob)).sum()).await?;
        // Admission checks this too, but only after the image was copied to the other controllers.
        self.check_space(image, digests, Bytes(size)).await?;
        for digest in parsed {
            self.protect(digest).await?;
        }
        let (digest, manifests) = ImageManifests::split(all);
        let request =
            Request::RegisterImage { name: image.key(), digest, manifests, size: Bytes(size), source: String::new() };
        self.commit(by, request).await?;
        if let Some(tenant) = by.account.tenant() {
            self.upload_space.release(tenant, &blobs);
        }
        Ok(())
    }

    /// Fails if the image would exceed its tenant's disk quota.
    pub(crate) async fn check_space(
        &self,
        image: &TenantImage,
        digests: Vec<String>,
        size: Bytes,
    ) -> Result<(), Status> {
        let (key, now) = (image.key(), self.clock.now());
        let check = move |core: &bellows_core::Core| {
            core.model().check_image_space(&key, digests.iter().map(String::as_str).collect(), size, now)
        };
        let checked = self.driver.read(check).await?;
        checked.map_err(|refusal| status_of_refusal(&refusal))
    }

    pub(crate) async fn remove(&self, by: &ApiCall, wanted: TenantImage) -> Result<(), Status> {
        let registered = move |core: &bellows_core::Core| {
            let found = wanted.find(core.model()).filter(|(_, image)| !image.has_manifest(&wanted.name));
            found.map_or_else(|| wanted.key(), |(key, _)| key.clone())
        };
        self.commit(by, Request::RemoveImage { name: self.driver.read(registered).await? }).await
    }

    pub(crate) async fn inspect(&self, wanted: TenantImage) -> Result<InspectImageResponse, Status> {
        let described = self.driver.read(move |core| {
            let tenant = wanted.tenant.as_deref();
            let (key, record) = wanted.find(core.model()).ok_or_else(|| wanted.unknown(core.model()))?;
            let image = image_to_wire(core.model(), tenant, (key, record));
            let used = record.is_pulled().then(|| used_architectures(core));
            let to_store = parse_digests(stored_manifests(&record.digest, &record.manifests, used.as_ref()))?;
            let users = core
                .model()
                .declared_apps()
                .filter(|app| app.uses_image(&image.digest) && tenant.is_none_or(|own| own == app.current.spec.tenant));
            let apps = users.map(|app| format!("{}/{}", app.current.spec.tenant, app.current.spec.name)).collect();
            let all = parse_digests(record.manifest_digests())?;
            Ok::<_, Status>((core.view().image_holders(record.manifest_digests()), apps, image, to_store, all))
        });
        let (nodes, apps, image, to_store, all) = described.await??;
        self.on_disk(move |store| {
            let digest =
                to_store.iter().chain(&all).copied().find(|one| store.blob_bytes(one).is_ok()).unwrap_or(all[0]);
            let text = |what, digest| {
                store.read_metadata(what, &digest).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            };
            let (manifest_json, config_json) =
                (text("manifest", digest)?, text("config", store.manifest_blobs(&digest)?[1].digest)?);
            let missing: Vec<_> = to_store.iter().map(|one| store.missing_blobs(one)).collect::<Result<_, _>>()?;
            let stored = missing.iter().all(Vec::is_empty);
            Ok(InspectImageResponse { image: Some(image), manifest_json, config_json, stored, nodes, apps })
        })
        .await
    }

    /// Protects an image's blobs by a pin instead of by their age. The next garbage collection keeps the pin if the model has the image.
    async fn protect(&self, digest: Digest) -> Result<(), Status> {
        let pins = self.pins.clone();
        self.on_disk(move |store| pins.add(&digest).and_then(|()| store.end_grace(&digest))).await
    }

    async fn commit(&self, by: &ApiCall, request: Request) -> Result<(), Status> {
        if let Request::RegisterImage { digest, manifests, .. } = &request {
            self.replicate(parse_digests(manifests.to_digests(digest).values())?).await?;
        }
        accepted(self.driver.request(by.requester.clone(), "", request).await?).map(drop)
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> bellows_image::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        let store = self.store.clone();
        blocking(move || work(&store)).await.map_err(status_of_store)
    }
}

fn parse_digest(text: &str) -> Result<Digest, Status> {
    text.parse::<Digest>().map_err(|error| InvalidField::new("digest", error.to_string()).into())
}

fn parse_digests(texts: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Vec<Digest>, Status> {
    texts.into_iter().map(|text| parse_digest(text.as_ref())).collect()
}
