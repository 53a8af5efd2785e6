//! The images of this node: pinned, fetched (`fetch`), unpacked, reported to the leader, and removed when unused (`maintenance`).

mod error;
mod fetch;
mod maintenance;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bellows_image::{Digest, Image, Pins, Store};
use bellows_proto::node::NodeImages;
use bellows_registry::{DownloadProgress, RegistryClient, blocking};
use bellows_types::{Bytes, error_chain};
use tokio::sync::{Notify, mpsc, watch};
use tonic::transport::Channel;

pub(crate) use error::ImageError;

use crate::event::DriverEvent;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// An open store, and this node's part in it.
pub(crate) struct NodeStore {
    pub(crate) store: Store,
    pub(crate) pins: Pins,
    /// The store is at its default place, so no controller collects its blobs.
    pub(crate) is_private: bool,
    pub(crate) max_age: Duration,
}

pub(crate) struct Images {
    local: NodeStore,
    controller: watch::Receiver<Option<Channel>>,
    events: mpsc::Sender<DriverEvent>,
    registries: RegistryClient,
    ready: Mutex<BTreeMap<Digest, Arc<Image>>>,
    /// Held from asking the driver what is in use until the pins agree, so that no new pin is lost.
    pinning: tokio::sync::Mutex<()>,
    /// What the leader wants ready for starts from zero.
    kept: watch::Sender<BTreeSet<Digest>>,
    /// A leader has named images to keep. Until then, a controller that shares this store may not have pinned its blobs.
    leader_sets_pins: AtomicBool,
    report: watch::Sender<NodeImages>,
    /// Starts a garbage collection before its time.
    disk_full: Notify,
}

impl Images {
    pub(crate) fn new(
        local: NodeStore,
        controller: watch::Receiver<Option<Channel>>,
        events: mpsc::Sender<DriverEvent>,
    ) -> Self {
        Self {
            local,
            controller,
            events,
            registries: RegistryClient::default(),
            ready: Mutex::default(),
            pinning: tokio::sync::Mutex::default(),
            kept: watch::Sender::default(),
            leader_sets_pins: AtomicBool::new(false),
            report: watch::Sender::default(),
            disk_full: Notify::new(),
        }
    }

    /// Returns the report for the leader, and its changes.
    pub(crate) fn report(&self) -> watch::Receiver<NodeImages> {
        self.report.subscribe()
    }

    pub(crate) fn keep(&self, digests: &[String]) {
        self.leader_sets_pins.store(true, Ordering::Relaxed);
        self.kept.send_replace(digests.iter().filter_map(|digest| digest.parse().ok()).collect());
    }

    /// Pins an image, fetches its missing blobs and unpacks it. Progress and errors appear in the report.
    pub(crate) async fn pull(self: &Arc<Self>, image: &str) -> Result<(), ImageError> {
        let progress = DownloadProgress::default();
        let mut pull = Box::pin(self.provide(image.parse()?, &progress));
        let result = loop {
            match (tokio::time::timeout(PROGRESS_INTERVAL, &mut pull).await, progress.missing_bytes()) {
                (Ok(result), _) => break result,
                (_, 0) => self.report_pull(image, "unpacking".to_owned()),
                (_, bytes) => self.report_pull(image, format!("{} left to download", Bytes(bytes))),
            }
        };
        match &result {
            Ok(()) => self.report_ready(image.to_owned()),
            Err(error) => self.report_pull(image, error_chain(error)),
        }
        if matches!(&result, Err(ImageError::Store(error)) if error.is_disk_full()) {
            self.disk_full.notify_one();
        }
        result
    }

    async fn provide(self: &Arc<Self>, digest: Digest, progress: &DownloadProgress) -> Result<(), ImageError> {
        let pinning = self.pinning.lock().await;
        let is_unpacked = self
            .on_disk(move |images| {
                images.local.pins.add(&digest).and_then(|()| images.local.store.is_unpacked(&digest))
            })
            .await?;
        drop(pinning);
        if !is_unpacked {
            self.fetch(digest, progress).await?;
        }
        self.on_disk(move |images| {
            images.unpack(digest).map(drop).or_else(|error| images.find_damage(digest).and(Err(error)))
        })
        .await
    }

    /// Returns an image for a launch. Blocks until it is unpacked, which it usually is.
    pub(crate) fn ready(&self, image: &str) -> Result<Arc<Image>, ImageError> {
        let digest: Digest = image.parse()?;
        let ready = self.ready.lock().unwrap_or_else(PoisonError::into_inner).get(&digest).cloned();
        ready.map_or_else(|| self.unpack(digest), Ok)
    }

    fn unpack(&self, digest: Digest) -> Result<Arc<Image>, ImageError> {
        let image = Arc::new(self.local.store.unpack(&digest)?);
        self.ready.lock().unwrap_or_else(PoisonError::into_inner).insert(digest, image.clone());
        Ok(image)
    }

    /// Fails if a downloaded blob has changed on disk, after removing it.
    fn find_damage(&self, image: Digest) -> Result<(), ImageError> {
        for blob in self.local.store.referenced_blobs(&image).unwrap_or_else(|_| [image].into()) {
            if self.local.store.remove_if_damaged(&blob)? {
                return Err(ImageError::Damaged(blob));
            }
        }
        Ok(())
    }

    fn report_pull(&self, image: &str, text: String) {
        self.report.send_if_modified(|report| report.pulls.insert(image.to_owned(), text.clone()) != Some(text));
    }

    fn report_ready(&self, image: String) {
        self.report.send_if_modified(|report| {
            let (was_pulling, is_new) = (report.pulls.remove(&image).is_some(), !report.ready.contains(&image));
            report.ready.extend(is_new.then_some(image));
            was_pulling || is_new
        });
    }

    async fn on_disk<T: Send + 'static>(self: &Arc<Self>, work: impl FnOnce(&Self) -> T + Send + 'static) -> T {
        let images = self.clone();
        blocking(move || work(&images)).await
    }
}
