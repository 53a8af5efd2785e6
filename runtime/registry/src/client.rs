//! Fetches manifests and blobs. Each operation tries its endpoints in order: mirrors first, the registry last.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bellows_image::{BlobKind, Digest, Error as StoreError, ImageLimits, IndexEntry, RemoteManifest};
use bellows_proto::types::RegistryEndpoint;
use bellows_types::{Architecture, ManifestDigests};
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
    /// The manifests, by the digest of what a tag named.
    resolved: Mutex<BTreeMap<Digest, ManifestDigests>>,
}

/// What a tag or a digest means.
#[derive(Debug, Default)]
pub struct ResolvedImage {
    pub manifests: ManifestDigests,
    /// For the architectures of [`Architecture::to_download`].
    pub metadata: BTreeMap<Architecture, ImageMetadata>,
}

/// The verified manifest and config for one architecture.
#[derive(Debug)]
pub struct ImageMetadata {
    pub digest: Digest,
    pub manifest: Vec<u8>,
    pub config: Vec<u8>,
}

/// What one document of a registry is.
enum Document {
    Index(Vec<IndexEntry>),
    Image(Architecture, ImageMetadata),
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
    ///
    /// Fetches only the manifests for the `used` architectures, because registries count each one as a pull.
    pub async fn resolve(
        &self,
        endpoints: &[RegistryEndpoint],
        version: &str,
        used: &BTreeSet<Architecture>,
    ) -> Result<ResolvedImage> {
        let fetched = &FetchedDocuments::default();
        with_retries(|| first_success(endpoints, move |endpoint| self.resolve_at(endpoint, version, used, fetched)))
            .await
    }

    /// Returns the manifests that a tag means now. A known one costs a HEAD request, which registries do not count as a pull.
    pub async fn current_manifests(&self, endpoints: &[RegistryEndpoint], tag: &str) -> Result<ManifestDigests> {
        first_success(endpoints, |endpoint| async move {
            let response = self
                .connect(endpoint)?
                .request(Method::HEAD, &endpoint.repository, &format!("manifests/{tag}"), 0)
                .await?
                .response;
            let named =
                response.headers().get("docker-content-digest").and_then(|value| value.to_str().ok()?.parse().ok());
            match named.and_then(|named: Digest| {
                self.resolved.lock().unwrap_or_else(PoisonError::into_inner).get(&named).cloned()
            }) {
                Some(manifests) => Ok(manifests),
                None => {
                    Ok(self.resolve_at(endpoint, tag, &BTreeSet::new(), &FetchedDocuments::default()).await?.manifests)
                }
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
        used: &BTreeSet<Architecture>,
        fetched: &FetchedDocuments,
    ) -> Result<ResolvedImage> {
        // An index names the architectures of most entries. Only the others have to be read to list all manifests.
        let (mut image, mut unread) = (ResolvedImage::default(), vec![(version.to_owned(), 1)]);
        let named = Digest::of(&self.manifest(endpoint, version, fetched).await?);
        while let Some((name, depth)) = unread.pop() {
            match self.read(endpoint, &name, fetched).await? {
                Document::Image(architecture, metadata) => {
                    image.manifests.insert(architecture, metadata.digest.to_string());
                    image.metadata.insert(architecture, metadata);
                }
                Document::Index(_) if depth == MAX_MANIFEST_DEPTH => {
                    return Err(self.connect(endpoint)?.invalid("its indexes are nested too deeply"));
                }
                Document::Index(entries) => {
                    for IndexEntry { digest, architecture } in entries {
                        match architecture.and_then(|name| name.parse().ok()) {
                            Some(architecture) => drop(image.manifests.insert(architecture, digest.to_string())),
                            None => unread.push((digest.to_string(), depth + 1)),
                        }
                    }
                }
            }
        }

        let wanted = Architecture::to_download(image.manifests.keys().copied(), used);
        let is_listed =
            |architecture: &Architecture, digest: Digest| image.manifests[architecture] == digest.to_string();
        image
            .metadata
            .retain(|architecture, read| wanted.contains(architecture) && is_listed(architecture, read.digest));
        for architecture in wanted {
            if image.metadata.contains_key(&architecture) {
                continue;
            }
            match self.read(endpoint, &image.manifests[&architecture], fetched).await? {
                Document::Image(found, metadata) if found == architecture => image.metadata.insert(found, metadata),
                _ => {
                    let problem =
                        format!("the entry for linux/{architecture} in its index is no image for that platform");
                    return Err(self.connect(endpoint)?.invalid(problem));
                }
            };
        }
        self.remember(named, image.manifests.clone());
        Ok(image)
    }

    /// Reads an index, or a manifest with its config.
    async fn read(&self, endpoint: &RegistryEndpoint, name: &str, fetched: &FetchedDocuments) -> Result<Document> {
        let (manifest, limits) = (self.manifest(endpoint, name, fetched).await?, ImageLimits::default());
        let expected = match RemoteManifest::parse(&manifest, &limits)? {
            RemoteManifest::Index(entries) => return Ok(Document::Index(entries)),
            RemoteManifest::Image { config } => config,
        };
        let config = self.document(endpoint, "blobs", &expected.digest.to_string()).await?;
        let connection = self.connect(endpoint)?;
        if expected.bytes != Some(config.len() as u64) {
            return Err(connection.invalid("the manifest states a wrong size of the config"));
        }
        let name = RemoteManifest::architecture(&manifest, &config, &limits)?;
        let architecture = name.parse().map_err(|problem| connection.invalid(format!("{name} {problem}")))?;
        Ok(Document::Image(architecture, ImageMetadata { digest: Digest::of(&manifest), manifest, config }))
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

    fn remember(&self, named: Digest, manifests: ManifestDigests) {
        let mut resolved = self.resolved.lock().unwrap_or_else(PoisonError::into_inner);
        if resolved.len() >= MAX_KNOWN_INDEXES {
            resolved.pop_first();
        }
        resolved.insert(named, manifests);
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
