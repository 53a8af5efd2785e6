//! Downloads the layers of pulled images into the controller's store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bellows_core::Core;
use bellows_image::Digest;
use bellows_proto::operator::PullProgress;
use bellows_proto::types::RegistryEndpoint;
use bellows_registry::{DownloadProgress, RegistryError, download_image};
use bellows_types::ImageManifests;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tonic::Status;

use super::{ImageService, TenantImage};
use crate::auth::ApiCall;
use crate::status::{ResponseStream, status_of_registry};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// A client waits for rate limits and server errors this long in total. After that the controller continues in the background.
const MAX_WAIT: Duration = Duration::from_secs(120);

type ProgressSender = watch::Sender<Result<PullProgress, Status>>;

impl ImageService {
    /// Resolves a name again, and streams the progress until the image is stored.
    pub(crate) async fn pull(
        self: Arc<Self>,
        by: &ApiCall,
        image: TenantImage,
    ) -> Result<ResponseStream<PullProgress>, Status> {
        let pulled = self.resolve_in_registry(&self.name_for_pull(&image).await?, Some(by)).await?;
        let (digest, _) = ImageManifests::split(pulled.manifests);
        let endpoints = self.endpoints_for(digest.clone(), |_, _| [image.tenant].into()).await?;
        let first = PullProgress { digest, size_bytes: pulled.sizes.values().sum(), ..PullProgress::default() };
        let (sender, receiver) = watch::channel(Ok(first.clone()));
        tokio::spawn(async move {
            tokio::select! {
                result = self.pull_each(pulled.sizes, endpoints, first, &sender) => drop(sender.send_replace(result)),
                () = sender.closed() => {}
            }
        });
        Ok(Box::pin(WatchStream::new(receiver)))
    }

    /// Pulls one architecture after the other.
    async fn pull_each(
        &self,
        sizes: BTreeMap<Digest, u64>,
        endpoints: Vec<RegistryEndpoint>,
        mut progress: PullProgress,
        sender: &ProgressSender,
    ) -> Result<PullProgress, Status> {
        for (digest, bytes) in sizes {
            progress.stored_bytes += bytes;
            self.pull_with_progress(digest, &endpoints, &progress, sender).await?;
        }
        Ok(progress)
    }

    /// `done` is the progress when this manifest is complete.
    async fn pull_with_progress(
        &self,
        digest: Digest,
        endpoints: &[RegistryEndpoint],
        done: &PullProgress,
        sender: &ProgressSender,
    ) -> Result<(), Status> {
        let (progress, mut wait_left) = (DownloadProgress::default(), MAX_WAIT);
        let message = |waiting| PullProgress {
            stored_bytes: done.stored_bytes.saturating_sub(progress.missing_bytes()),
            waiting,
            ..done.clone()
        };
        let mut retries = 0;
        loop {
            let mut download = Box::pin(self.download(digest, endpoints, &progress));
            let result = loop {
                match tokio::time::timeout(PROGRESS_INTERVAL, &mut download).await {
                    Ok(result) => break result,
                    Err(_) => drop(sender.send_replace(Ok(message(String::new())))),
                }
            };
            match result {
                Ok(()) => return self.protect(digest).await,
                Err(error) => {
                    let Some(wait) = error.retry_delay(retries).filter(|wait| *wait <= wait_left) else {
                        return Err(status_of_registry(error));
                    };
                    drop(sender.send_replace(Ok(message(error.to_string()))));
                    wait_left -= wait;
                    retries += 1;
                    tokio::time::sleep(wait).await;
                }
            }
        }
    }

    /// Stores the missing blobs of an image, from other members or from its registry.
    pub(crate) async fn complete(&self, digest: Digest) -> Result<(), Status> {
        if self.on_disk(move |store| store.missing_blobs(&digest)).await?.is_empty()
            || self.copy_image(digest).await.is_ok()
        {
            return Ok(());
        }
        let endpoints = self.endpoints_for(digest.to_string(), tenants_with).await?;
        if endpoints.is_empty() {
            return Err(Status::failed_precondition(format!(
                "blobs of image {digest} are missing, and no registry has them; load the image again"
            )));
        }
        self.download(digest, &endpoints, &DownloadProgress::default()).await.map_err(status_of_registry)?;
        self.protect(digest).await
    }

    async fn download(
        &self,
        digest: Digest,
        endpoints: &[RegistryEndpoint],
        progress: &DownloadProgress,
    ) -> Result<(), RegistryError> {
        download_image(&self.store, digest, progress, |mut blob| async move {
            self.client.download(endpoints, &mut blob).await
        })
        .await
    }
}

/// Returns the tenants that have pulled an image or that run it.
fn tenants_with(core: &Core, digest: &str) -> BTreeSet<Option<String>> {
    let model = core.model();
    let owners =
        model.images.iter().filter(|(_, image)| image.has_manifest(digest)).map(|(key, _)| model.split_owner(key).0);
    let users = model
        .apps
        .values()
        .filter(|app| app.uses_image(digest))
        .map(|app| model.access.isolated(&app.current.spec.tenant));
    owners.chain(users).map(|tenant| tenant.map(str::to_owned)).collect()
}
