//! Pulls the images that the leader wants ready, removes unused ones, and checks the store.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bellows_image::{Digest, GcPolicy};
use bellows_proto::types::StoreReport;
use bellows_types::error_chain;
use tokio::sync::oneshot;

use super::{ImageError, Images};
use crate::event::DriverEvent;

const MIN_INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(60);
/// Packed layers are not needed after unpacking. They stay this long for a controller in the same store, and for interrupted pulls.
const LAYER_CACHE_TIME: Duration = Duration::from_secs(3_600);

impl Images {
    /// Runs until the agent shuts down.
    pub(crate) async fn maintain(self: Arc<Self>) {
        tokio::select! {
            () = self.events.closed() => {}
            () = self.prefetch() => {}
            () = self.collect_regularly() => {}
        }
    }

    async fn prefetch(self: &Arc<Self>) {
        let (mut kept, mut delay) = (self.kept.subscribe(), MIN_INTERVAL);
        loop {
            let (images, mut failed) = (kept.borrow_and_update().clone(), false);
            for image in images {
                if let Err(error) = self.pull(&image.to_string()).await {
                    tracing::warn!(%image, error = error_chain(&error), "cannot pull an image for cold starts");
                    failed = true;
                }
            }
            delay = if failed { (delay * 2).min(INTERVAL * 10) } else { MIN_INTERVAL };
            tokio::select! {
                _ = kept.changed() => {}
                () = tokio::time::sleep(delay), if failed => {}
            }
        }
    }

    /// The first round only pins, because the leader has not named the images to keep yet.
    async fn collect_regularly(self: &Arc<Self>) {
        let mut result = async { self.update_report(self.pin_used().await?).await }.await;
        loop {
            if let Err(error) = result {
                tracing::warn!(error = error_chain(&error), "cannot collect unused images");
            }
            tokio::select! {
                () = tokio::time::sleep(self.local.max_age.clamp(MIN_INTERVAL, INTERVAL)) => {}
                () = self.disk_full.notified() => {}
            }
            result = self.collect(self.local.max_age).await.map(drop);
        }
    }

    /// Removes images that have been unused for this long, and more under disk pressure.
    pub(crate) async fn collect(self: &Arc<Self>, max_age: Duration) -> Result<StoreReport, ImageError> {
        let used = self.pin_used().await?;
        let downloads = max_age.min(LAYER_CACHE_TIME);
        // No controller collects the stored blobs of a private store.
        let collects_blobs = self.local.is_private && self.leader_sets_pins.load(Ordering::Relaxed);
        let policy = GcPolicy { trees: Some(max_age), downloads, blobs: collects_blobs.then_some(downloads) };
        let removed = self.on_disk(move |images| images.local.store.collect_garbage(policy)).await?;
        if removed.trees > 0 {
            tracing::info!(images = removed.trees, bytes = removed.bytes, "removed unused images");
        }
        self.update_report(used).await?;
        Ok(StoreReport {
            blobs: removed.blobs,
            images: removed.trees,
            freed_bytes: removed.bytes,
            ..StoreReport::default()
        })
    }

    pub(crate) async fn verify(self: &Arc<Self>) -> Result<StoreReport, ImageError> {
        let checked = self.on_disk(|images| images.local.store.check_integrity()).await?;
        let blobs =
            checked.damaged_blobs.iter().map(|blob| format!("downloaded blob {blob} was damaged and is removed"));
        let trees = checked.damaged_trees.iter().map(|(image, problem)| {
            format!("image {image} is damaged: {problem}. Drain the node, run `bellows image prune`, and uncordon it")
        });
        Ok(StoreReport {
            blobs: checked.blobs,
            images: checked.trees,
            unchecked_images: checked.unchecked_trees,
            problems: blobs.chain(trees).collect(),
            ..StoreReport::default()
        })
    }

    /// Pins exactly the images that are in use, and returns them.
    async fn pin_used(self: &Arc<Self>) -> Result<BTreeSet<Digest>, ImageError> {
        // A task of its own keeps the lock until the pins are written, even if a caller disconnects.
        let images = self.clone();
        tokio::spawn(async move {
            let _pinning = images.pinning.lock().await;
            let (reply, used) = oneshot::channel();
            images.events.send(DriverEvent::ReleaseUnusedImages(reply)).await.map_err(|_| ImageError::Interrupted)?;
            let used = used.await.map_err(|_| ImageError::Interrupted)?;
            let mut used: BTreeSet<Digest> = used.iter().filter_map(|image| image.parse().ok()).collect();
            used.extend(images.kept.borrow().iter());
            images.ready.lock().unwrap_or_else(PoisonError::into_inner).retain(|image, _| used.contains(image));
            Ok(images.on_disk(move |images| images.local.pins.replace(&used).map(|()| used)).await?)
        })
        .await
        .map_err(|_| ImageError::Interrupted)?
    }

    /// Reports what the store has now, and drops the errors of pulls that are no longer needed.
    async fn update_report(self: &Arc<Self>, used: BTreeSet<Digest>) -> Result<(), ImageError> {
        let unpacked = self.on_disk(|images| images.local.store.unpacked_images()).await?;
        self.report.send_if_modified(|report| {
            let before = report.clone();
            report.ready = unpacked.iter().map(Digest::to_string).collect();
            report.pulls.retain(|image, _| image.parse().is_ok_and(|image| used.contains(&image)));
            *report != before
        });
        Ok(())
    }
}
