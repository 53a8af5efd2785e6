//! Keeps images on all members. A majority has an image's blobs before its name is committed; the others fetch them afterwards.

use bellows_image::Digest;
use bellows_proto::member::{BlobList, BlobName};
use bellows_proto::types::BlobChunk;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt};
use tonic::{Code, Status};

use super::{ImageService, blobs, parse_digest};
use crate::status::ResponseStream;

impl ImageService {
    /// Waits until a majority of the voters has the blobs that this member has of an image's manifests.
    pub(super) async fn replicate(&self, manifests: Vec<Digest>) -> Result<(), Status> {
        let voters: Vec<u64> = self.peers.group().votes().filter_map(|(id, votes)| votes.then_some(id)).collect();
        let mut digests = Vec::new();
        for manifest in manifests {
            digests.extend(self.stored_blobs(manifest).await?.iter().map(ToString::to_string));
        }
        digests.sort_unstable();
        digests.dedup();
        let mut copies = FuturesUnordered::new();
        for (id, mut client) in self.peers.clients().into_iter().filter(|(id, _)| voters.contains(id)) {
            let list = BlobList { digests: digests.clone() };
            // A task, so that slower members continue when the majority has answered.
            copies.push(tokio::spawn(async move {
                client.store_blobs(list).await.map_err(|status| format!("m{id}: {}", status.message()))
            }));
        }
        let (mut needed, mut cause) = (voters.len() / 2, "they do not answer".to_owned());
        while needed > 0 {
            match copies.next().await.map(|joined| joined.unwrap_or_else(|panic| Err(panic.to_string()))) {
                Some(Ok(_)) => needed -= 1,
                Some(Err(error)) => cause = error,
                None => {
                    return Err(Status::unavailable(format!(
                        "too few controllers can store the image ({cause}); see `bellows member ls`"
                    )));
                }
            }
        }
        Ok(())
    }

    /// A pulled image may have only its manifest and config so far, and nothing for an architecture that the cluster lacks.
    pub(crate) async fn stored_blobs(&self, image: Digest) -> Result<Vec<Digest>, Status> {
        self.on_disk(move |store| {
            if !store.has_blob(&image)? {
                return Ok(Vec::new());
            }
            Ok(store.referenced_blobs(&image)?.into_iter().filter(|blob| store.blob_bytes(blob).is_ok()).collect())
        })
        .await
    }

    /// Fetches those of the blobs from other members that this one lacks.
    pub(crate) async fn copy_blobs(&self, digests: Vec<String>) -> Result<(), Status> {
        let _one_at_a_time = self.copy_lock.lock().await;
        for digest in blobs::missing(self.store.clone(), digests).await? {
            let chunks = self.read_from_member(&digest).await?.map_ok(|chunk| chunk.data);
            blobs::store_chunks(self.store.clone(), parse_digest(&digest)?, chunks).await?;
        }
        Ok(())
    }

    pub(super) async fn copy_image(&self, image: Digest) -> Result<(), Status> {
        // The manifest comes first, and reveals the other blobs.
        for _ in 0..2 {
            let missing = self.on_disk(move |store| store.missing_blobs(&image)).await?;
            self.copy_blobs(missing.iter().map(|blob| blob.digest.to_string()).collect()).await?;
        }
        self.protect(image).await
    }

    /// Streams a blob for an agent. A new leader may not have it yet.
    pub(crate) async fn read_blob(&self, digest: &str) -> Result<ResponseStream<BlobChunk>, Status> {
        match blobs::fetch(self.store.clone(), digest).await {
            Err(status) if status.code() == Code::NotFound => self.read_from_member(digest).await.map_err(|_| status),
            fetched => fetched,
        }
    }

    async fn read_from_member(&self, digest: &str) -> Result<ResponseStream<BlobChunk>, Status> {
        let mut error = Status::not_found(format!("no other controller has blob {digest}"));
        for mut client in self.peers.clients().into_values() {
            match client.read_blob(BlobName { digest: digest.to_owned() }).await {
                Ok(response) => return Ok(Box::pin(response.into_inner())),
                Err(status) => error = status,
            }
        }
        Err(error)
    }
}
