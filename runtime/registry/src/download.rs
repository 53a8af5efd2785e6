//! Writes a blob from an asynchronous source into the store, with bounded memory.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use bellows_image::{Blob, Digest, PartialBlob, Result, Store};
use futures_util::{StreamExt, TryStreamExt, stream};

/// Layers of one image that are downloaded at once, as in Docker.
const PARALLEL_DOWNLOADS: usize = 3;

const BATCH_BYTES: usize = 512 << 10;

/// Calls `fetch` for each blob of an image that the store needs, several at once. `fetch` must finish the download or fail.
pub async fn download_image<E, F>(
    store: &Store,
    image: Digest,
    progress: &DownloadProgress,
    fetch: impl Fn(BlobDownload) -> F,
) -> std::result::Result<(), E>
where
    E: From<bellows_image::Error>,
    F: Future<Output = std::result::Result<(), E>>,
{
    let fetch = &fetch;
    let fetch_once = |blob| async move {
        match BlobDownload::begin(store, blob, progress).await? {
            Some(download) => fetch(download).await,
            None => Ok(()),
        }
    };
    // The manifest comes first, and reveals the other blobs.
    loop {
        let store = store.clone();
        let missing = blocking(move || store.blobs_to_download(&image)).await?;
        if missing.is_empty() {
            return Ok(());
        }
        missing.iter().for_each(|blob| progress.set(*blob, 0));
        stream::iter(missing).map(Ok).try_for_each_concurrent(PARALLEL_DOWNLOADS, fetch_once).await?;
    }
}

/// Runs disk work outside the asynchronous threads.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    // With trait objects, all callers share one copy of tokio's code for tasks.
    let result = run_blocking(Box::new(|| Box::new(work()))).await;
    *result.downcast().expect("the work returns this type")
}

async fn run_blocking(work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>) -> Box<dyn Any + Send> {
    match tokio::task::spawn_blocking(work).await.map_err(|error| error.try_into_panic()) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime shuts down and drops the caller too.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Counts the bytes that are missing of an image's blobs.
#[derive(Debug, Clone, Default)]
pub struct DownloadProgress(Arc<Mutex<BTreeMap<Digest, u64>>>);

impl DownloadProgress {
    fn set(&self, blob: Blob, received: u64) {
        let missing = blob.bytes.unwrap_or(0).saturating_sub(received);
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(blob.digest, missing);
    }

    pub fn missing_bytes(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).values().sum()
    }
}

pub struct BlobDownload {
    pub blob: Blob,
    partial: Arc<Mutex<PartialBlob>>,
    batch: Vec<u8>,
    progress: DownloadProgress,
}

impl BlobDownload {
    /// Waits for other downloads of the blob. Returns `None` if the store has it then.
    async fn begin(store: &Store, blob: Blob, progress: &DownloadProgress) -> Result<Option<Self>> {
        let store = store.clone();
        let partial = blocking(move || store.begin_download(blob)).await?;
        progress.set(blob, partial.as_ref().map_or(u64::MAX, PartialBlob::received));
        Ok(partial.map(|partial| Self {
            blob,
            partial: Arc::new(Mutex::new(partial)),
            batch: Vec::new(),
            progress: progress.clone(),
        }))
    }

    pub fn received(&self) -> u64 {
        self.partial.lock().unwrap_or_else(PoisonError::into_inner).received() + self.batch.len() as u64
    }

    pub async fn restart(&mut self) -> Result<()> {
        self.batch.clear();
        self.flush_then(PartialBlob::restart).await
    }

    pub async fn append(&mut self, data: &[u8]) -> Result<()> {
        self.batch.extend_from_slice(data);
        if self.batch.len() < BATCH_BYTES { Ok(()) } else { self.flush_then(|_| Ok(())).await }
    }

    /// Verifies the blob and makes it visible.
    pub async fn finish(&mut self) -> Result<()> {
        self.flush_then(PartialBlob::finish).await
    }

    async fn flush_then(&mut self, next: fn(&mut PartialBlob) -> Result<()>) -> Result<()> {
        let (partial, mut batch) = (self.partial.clone(), std::mem::take(&mut self.batch));
        let write = move || {
            let mut partial = partial.lock().unwrap_or_else(PoisonError::into_inner);
            partial.append(&batch)?;
            batch.clear();
            next(&mut partial).map(|()| batch)
        };
        self.batch = blocking(write).await?;
        self.progress.set(self.blob, self.received());
        Ok(())
    }
}
