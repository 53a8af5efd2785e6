//! Fetches layers from the image's registry, or from the controller when that fails. Manifest and config come from the controller.

use std::sync::atomic::{AtomicBool, Ordering};

use bellows_image::{BlobKind, Digest};
use bellows_proto::node::nodes_client::NodesClient;
use bellows_proto::node::{FetchBlobRequest, LocateImageRequest};
use bellows_proto::types::RegistryEndpoint;
use bellows_registry::{BlobDownload, DownloadProgress, RegistryError, download_image};
use tonic::transport::Channel;

use super::{ImageError, Images};

impl Images {
    pub(super) async fn fetch(&self, image: Digest, progress: &DownloadProgress) -> Result<(), ImageError> {
        // After one failure the controller is asked first, so that each further layer does not wait for a timeout.
        let registry_failed = &AtomicBool::new(false);
        download_image(&self.local.store, image, progress, |mut download| async move {
            let controller_first = download.blob.kind != BlobKind::Layer || registry_failed.load(Ordering::Relaxed);
            if controller_first && self.fetch_from_controller(&mut download).await.is_ok() {
                return Ok(());
            }
            let failure = match self.fetch_from_registry(image, &mut download).await {
                Ok(()) => return Ok(()),
                Err(ImageError::Registry(RegistryError::Store(error))) => return Err(error.into()),
                Err(ImageError::Registry(RegistryError::Blocked)) => None,
                Err(error) => Some(error),
            };
            registry_failed.store(true, Ordering::Relaxed);
            self.fetch_from_controller(&mut download).await.map_err(|error| match error {
                ImageError::Store(_) => error,
                _ => failure.unwrap_or(error),
            })
        })
        .await
    }

    async fn fetch_from_registry(&self, image: Digest, download: &mut BlobDownload) -> Result<(), ImageError> {
        Ok(self.registries.download(&self.locate(image).await?, download).await?)
    }

    /// Returns no endpoints for a loaded image. The credentials are never written to disk.
    async fn locate(&self, digest: Digest) -> Result<Vec<RegistryEndpoint>, ImageError> {
        let located = self.client(digest)?.locate_image(LocateImageRequest { digest: digest.to_string() }).await;
        Ok(located.map_err(|source| ImageError::Fetch { digest, source: Box::new(source) })?.into_inner().endpoints)
    }

    async fn fetch_from_controller(&self, download: &mut BlobDownload) -> Result<(), ImageError> {
        let digest = download.blob.digest;
        let failed = |source| ImageError::Fetch { digest, source: Box::new(source) };
        let request = FetchBlobRequest { digest: digest.to_string() };
        let mut stream = self.client(digest)?.fetch_blob(request).await.map_err(failed)?.into_inner();
        download.restart().await?;
        while let Some(chunk) = stream.message().await.map_err(failed)? {
            download.append(&chunk.data).await?;
        }
        Ok(download.finish().await?)
    }

    fn client(&self, digest: Digest) -> Result<NodesClient<Channel>, ImageError> {
        self.controller.borrow().clone().map(NodesClient::new).ok_or(ImageError::NotConnected(digest))
    }
}
