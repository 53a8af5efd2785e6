//! Fetches manifests and blobs. Each operation tries its endpoints in order: mirrors first, the registry last.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bellows_image::{BlobKind, Digest, Error as StoreError, ImageLimits, RemoteManifest};
use bellows_proto::types::RegistryEndpoint;
use reqwest::Method;

use crate::connection::RegistryConnection;
use crate::download::BlobDownload;
use crate::error::RegistryError;

type Result<T> = std::result::Result<T, RegistryError>;

/// Documents by host, repository and name. A retry continues after them, or it would reach the same rate limit again.
type FetchedDocuments = Mutex<BTreeMap<String, Vec<u8>>>;

/// An index, a nested index and a manifest.
const MAX_MANIFEST_DEPTH: usize = 3;
const MAX_KNOWN_INDEXES: usize = 10_000;
/// No retry starts later than this, so that the controller answers before its client times out.
const RETRY_TIME: Duration = Duration::from_secs(15);

/// Keeps connections, tokens and rate limits between pulls.
pub struct RegistryClient {
    stall_timeout: Duration,
    connections: Mutex<BTreeMap<String, Arc<RegistryConnection>>>,
    /// The manifest for this platform, by the digest of what a tag named.
    resolved: Mutex<BTreeMap<Digest, Digest>>,
}

/// The verified metadata of an image for this machine's platform.
#[derive(Debug)]
pub struct ResolvedImage {
    pub digest: Digest,
    pub manifest: Vec<u8>,
    pub config: Vec<u8>,
}

impl Default for RegistryClient {
    fn default() -> Self {
        Self::new(Duration::from_secs(15))
    }
}

impl RegistryClient {
    /// A request fails when no data arrives for `stall_timeout`.
    pub fn new(stall_timeout: Duration) -> Self {
        Self { stall_timeout, connections: Mutex::default(), resolved: Mutex::default() }
    }

    pub async fn check_login(&self, endpoint: RegistryEndpoint) -> Result<()> {
        let connection = RegistryConnection::new(endpoint, self.stall_timeout)?;
        with_retries(|| connection.check_login()).await
    }

    /// Resolves a tag or a digest. Waits for short rate limits, and retries after server errors.
    pub async fn resolve(&self, endpoints: &[RegistryEndpoint], version: &str) -> Result<ResolvedImage> {
        let fetched = &FetchedDocuments::default();
        with_retries(|| first_success(endpoints, move |endpoint| self.resolve_at(endpoint, version, fetched))).await
    }

    /// Returns the manifest that a tag means now. A known one costs a HEAD request, which registries do not count as a pull.
    pub async fn current_digest(&self, endpoints: &[RegistryEndpoint], tag: &str) -> Result<Digest> {
        first_success(endpoints, |endpoint| async move {
            let response = self
                .connect(endpoint)?
                .request(Method::HEAD, &endpoint.repository, &format!("manifests/{tag}"), 0)
                .await?
                .response;
            let named =
                response.headers().get("docker-content-digest").and_then(|value| value.to_str().ok()?.parse().ok());
            match named.and_then(|named: Digest| {
                self.resolved.lock().unwrap_or_else(PoisonError::into_inner).get(&named).copied()
            }) {
                Some(digest) => Ok(digest),
                None => Ok(self.resolve_at(endpoint, tag, &FetchedDocuments::default()).await?.digest),
            }
        })
        .await
    }

    /// Returns the first page of a repository's tags.
    pub async fn tags(&self, endpoints: &[RegistryEndpoint]) -> Result<Vec<String>> {
        first_success(endpoints, |endpoint| async move {
            let body = self.document(endpoint, "tags", "list").await?;
            let tags = serde_json::from_slice(&body)
                .and_then(|list: serde_json::Value| serde_json::from_value(list["tags"].clone()));
            tags.map_err(|error| RegistryError::Invalid { host: endpoint.host.clone(), problem: error.to_string() })
        })
        .await
    }

    /// Completes a download.
    pub async fn download(&self, endpoints: &[RegistryEndpoint], download: &mut BlobDownload) -> Result<()> {
        let mut last = RegistryError::Blocked;
        for endpoint in endpoints {
            match self.download_from(endpoint, download).await {
                result @ (Ok(()) | Err(RegistryError::Store(_))) => return result,
                Err(error) => last = last.followed_by(logged(error)),
            }
        }
        Err(last)
    }

    /// Continues after a broken connection as long as each attempt gets further.
    async fn download_from(&self, endpoint: &RegistryEndpoint, download: &mut BlobDownload) -> Result<()> {
        let connection = self.connect(endpoint)?;
        // Data from an earlier attempt may be the damaged part.
        let mut has_old_data = download.received() > 0;
        loop {
            let before = download.received();
            match transfer(&connection, &endpoint.repository, download).await {
                Err(RegistryError::Unreachable { .. }) if download.received() > before => {}
                Err(RegistryError::Status { status: 416, .. }) if std::mem::take(&mut has_old_data) => {
                    download.restart().await?
                }
                Err(RegistryError::Store(error)) if !matches!(error, StoreError::Io { .. }) => {
                    if !std::mem::take(&mut has_old_data) {
                        return Err(connection.invalid(error));
                    }
                }
                result => return result,
            }
        }
    }

    async fn resolve_at(
        &self,
        endpoint: &RegistryEndpoint,
        version: &str,
        fetched: &FetchedDocuments,
    ) -> Result<ResolvedImage> {
        let mut manifest = self.manifest(endpoint, version, fetched).await?;
        let named = Digest::of(&manifest);
        for _ in 0..MAX_MANIFEST_DEPTH {
            match RemoteManifest::parse(&manifest, &ImageLimits::default())? {
                RemoteManifest::Index(entry) => manifest = self.manifest(endpoint, &entry.to_string(), fetched).await?,
                RemoteManifest::Image { config } => {
                    let (digest, expected) = (Digest::of(&manifest), config.bytes);
                    let config = self.document(endpoint, "blobs", &config.digest.to_string()).await?;
                    if expected != Some(config.len() as u64) {
                        return Err(self.connect(endpoint)?.invalid("the manifest states a wrong size of the config"));
                    }
                    self.remember(named, digest);
                    return Ok(ResolvedImage { digest, manifest, config });
                }
            }
        }
        Err(self.connect(endpoint)?.invalid("its indexes are nested too deeply"))
    }

    async fn manifest(&self, endpoint: &RegistryEndpoint, name: &str, fetched: &FetchedDocuments) -> Result<Vec<u8>> {
        let key = format!("{}/{}/{name}", endpoint.host, endpoint.repository);
        if let Some(known) = fetched.lock().unwrap_or_else(PoisonError::into_inner).get(&key) {
            return Ok(known.clone());
        }
        let manifest = self.document(endpoint, "manifests", name).await?;
        fetched.lock().unwrap_or_else(PoisonError::into_inner).insert(key, manifest.clone());
        Ok(manifest)
    }

    fn remember(&self, named: Digest, manifest: Digest) {
        let mut resolved = self.resolved.lock().unwrap_or_else(PoisonError::into_inner);
        if resolved.len() >= MAX_KNOWN_INDEXES {
            resolved.pop_first();
        }
        resolved.insert(named, manifest);
    }

    /// Reads a small document. One that is named by a digest is verified.
    async fn document(&self, endpoint: &RegistryEndpoint, kind: &str, name: &str) -> Result<Vec<u8>> {
        let connection = self.connect(endpoint)?;
        let mut reply = connection.request(Method::GET, &endpoint.repository, &format!("{kind}/{name}"), 0).await?;
        let body = reply.body(ImageLimits::default().metadata_bytes).await?;
        match (name.parse(), Digest::of(&body)) {
            (Ok(expected), actual) if actual != expected => {
                Err(connection.invalid(StoreError::WrongDigest { expected, actual }))
            }
            _ => Ok(body),
        }
    }

    /// Changed settings or credentials get a new connection, without the old tokens and rate limit.
    fn connect(&self, endpoint: &RegistryEndpoint) -> Result<Arc<RegistryConnection>> {
        let endpoint = RegistryEndpoint { repository: String::new(), ..endpoint.clone() };
        let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = connections.get(&endpoint.host).filter(|known| known.endpoint == endpoint) {
            return Ok(known.clone());
        }
        let connection = Arc::new(RegistryConnection::new(endpoint, self.stall_timeout)?);
        connections.insert(connection.endpoint.host.clone(), connection.clone());
        Ok(connection)
    }
}

async fn transfer(connection: &RegistryConnection, repository: &str, download: &mut BlobDownload) -> Result<()> {
    let (blob, offset) = (download.blob, download.received());
    if blob.bytes.is_none_or(|bytes| offset < bytes) {
        let kind = if blob.kind == BlobKind::Manifest { "manifests" } else { "blobs" };
        let mut reply = connection.request(Method::GET, repository, &format!("{kind}/{}", blob.digest), offset).await?;
        // Support for ranges is optional.
        if offset > 0 && reply.status() != 206 {
            download.restart().await?;
        }
        while let Some(chunk) = reply.chunk().await? {
            download.append(chunk.as_ref()).await?;
        }
    }
    Ok(download.finish().await?)
}

async fn with_retries<T, F: Future<Output = Result<T>>>(attempt: impl Fn() -> F) -> Result<T> {
    let started = Instant::now();
    let mut retries = 0;
    loop {
        let result = attempt().await;
        match result.as_ref().err().and_then(|error| error.retry_delay(retries)) {
            Some(delay) if started.elapsed() + delay <= RETRY_TIME => tokio::time::sleep(delay).await,
            _ => return result,
        }
        retries += 1;
    }
}

async fn first_success<'a, T, F: Future<Output = Result<T>>>(
    endpoints: &'a [RegistryEndpoint],
    attempt: impl Fn(&'a RegistryEndpoint) -> F,
) -> Result<T> {
    let mut last = RegistryError::Blocked;
    for endpoint in endpoints {
        match attempt(endpoint).await {
            Ok(value) => return Ok(value),
            Err(error) => last = last.followed_by(logged(error)),
        }
    }
    Err(last)
}

/// A mirror's error appears nowhere else.
fn logged(error: RegistryError) -> RegistryError {
    tracing::info!(%error, "a request to a registry failed");
    error
}
