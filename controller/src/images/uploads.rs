//! Uploads of images. All tenants share one store, but a tenant can use only the blobs that it has sent, or that its images have.
//! Otherwise the digest of another tenant's image would be enough to get it.

use std::collections::BTreeSet;
use std::time::Instant;

use bellows_core::Core;
use bellows_image::{Digest, Error as StoreError};
use bellows_proto::operator::PutBlobRequest;
use tonic::{Status, Streaming};

use super::maintenance::UPLOAD_GRACE;
use super::upload_space::CountedBlob;
use super::{ImageService, blobs};

impl ImageService {
    /// Returns those of the blobs that the caller has to send.
    pub(crate) async fn missing_blobs(
        &self,
        tenant: Option<String>,
        mut digests: Vec<String>,
    ) -> Result<Vec<String>, Status> {
        let missing = blobs::missing(self.store.clone(), digests.clone()).await?;
        let Some(tenant) = tenant else { return Ok(missing) };
        let own = self.blobs_of(&tenant).await?;
        digests.retain(|text| missing.contains(text) || !text.parse().is_ok_and(|digest| own.contains(&digest)));
        Ok(digests)
    }

    pub(crate) async fn put_blob(
        &self,
        tenant: Option<String>,
        stream: Streaming<PutBlobRequest>,
    ) -> Result<(), Status> {
        let mut counted = self.count_upload(tenant.as_deref()).await?;
        let count = |bytes| counted.as_mut().map_or(Ok(()), |blob| blob.add(bytes));
        let digest = blobs::put(self.store.clone(), stream, count).await?;
        if let Some(blob) = counted {
            self.upload_space.keep(digest, blob);
        }

        let mut uploaded = self.uploaded.lock().await;
        while uploaded.front().is_some_and(|(at, ..)| at.elapsed() > UPLOAD_GRACE) {
            uploaded.pop_front();
        }
        uploaded.extend(tenant.map(|tenant| (Instant::now(), tenant, digest)));
        Ok(())
    }

    /// Returns `None` if the sender has no disk quota.
    async fn count_upload(&self, tenant: Option<&str>) -> Result<Option<CountedBlob>, Status> {
        let Some(tenant) = tenant else { return Ok(None) };
        let name = tenant.to_owned();
        let limit = self.driver.read(move |core| core.model().upload_limit(&name)).await?;
        Ok(limit.map(|limit| self.upload_space.begin(tenant, limit)))
    }

    pub(super) async fn require_own_blobs(&self, tenant: &str, image: Digest) -> Result<(), Status> {
        let own = self.blobs_of(tenant).await?;
        let needed = if own.contains(&image) {
            self.on_disk(move |store| store.referenced_blobs(&image)).await?
        } else {
            [image].into()
        };
        needed.iter().find(|blob| !own.contains(blob)).map_or(Ok(()), |blob| {
            Err(Status::failed_precondition(format!("blob {blob} was not sent to this leader; load the image again")))
        })
    }

    async fn blobs_of(&self, tenant: &str) -> Result<BTreeSet<Digest>, Status> {
        let mut own: BTreeSet<_> = self
            .uploaded
            .lock()
            .await
            .iter()
            .filter(|(_, sender, _)| sender == tenant)
            .map(|(.., blob)| *blob)
            .collect();
        let tenant = tenant.to_owned();
        let read = move |core: &Core| {
            core.model()
                .listed_images(Some(&tenant))
                .into_iter()
                .flat_map(|(.., image)| image.manifest_digests().filter_map(|digest| digest.parse().ok()))
                .collect()
        };
        let images: BTreeSet<Digest> = self.driver.read(read).await?;
        self.on_disk(move |store| {
            for image in images {
                match store.referenced_blobs(&image) {
                    // A new leader may still be copying it, and a pulled image is not stored for all architectures.
                    Err(StoreError::MissingBlob { .. }) => {}
                    blobs => own.extend(blobs?),
                }
            }
            Ok(own)
        })
        .await
    }
}
