//! Requests to one registry: TLS, time limits, authorization and rate limits.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use bellows_proto::types::RegistryEndpoint;
use bellows_types::error_chain;
use reqwest::header::{ACCEPT, RANGE, RETRY_AFTER};
use reqwest::{Certificate, Client, Method, Response, StatusCode};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::auth::Authorization;
use crate::error::RegistryError;
use crate::name::{DOCKER_HUB, DOCKER_HUB_API};

pub(crate) const USER_AGENT: &str = concat!("bellows/", env!("CARGO_PKG_VERSION"));
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The wait after status 429 without `Retry-After`.
const DEFAULT_WAIT: Duration = Duration::from_secs(30);
/// Docker Hub counts pulls over six hours.
const MAX_WAIT: Duration = Duration::from_secs(6 * 3_600);
const MAX_ERROR_BYTES: u64 = 16 << 10;

pub(crate) struct RegistryConnection {
    /// Without a repository.
    pub(crate) endpoint: RegistryEndpoint,
    pub(crate) http: Client,
    pub(crate) stall_timeout: Duration,
    /// By repository, because a token is valid for one.
    authorizations: Mutex<BTreeMap<String, Authorization>>,
    limited_until: Mutex<Instant>,
}

/// Checks a file of certificate authorities.
pub fn check_certificates(pem: &str) -> Result<(), RegistryError> {
    let mut roots = rustls::RootCertStore::empty();
    let all_valid =
        CertificateDer::pem_slice_iter(pem.as_bytes()).all(|der| der.is_ok_and(|der| roots.add(der).is_ok()));
    (all_valid && !roots.is_empty() && !pem.contains("PRIVATE KEY"))
        .then_some(())
        .ok_or(RegistryError::InvalidCertificates)
}

impl RegistryConnection {
    /// Uses the proxies of `$HTTPS_PROXY`, `$HTTP_PROXY` and `$NO_PROXY`. Redirects to other hosts lose the authorization.
    pub(crate) fn new(endpoint: RegistryEndpoint, stall_timeout: Duration) -> Result<Self, RegistryError> {
        // An error means that the provider is already set.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let roots =
            Certificate::from_pem_bundle(endpoint.ca_pem.as_bytes()).map_err(|_| RegistryError::InvalidCertificates)?;
        let builder = || {
            let limited = Client::builder().connect_timeout(CONNECT_TIMEOUT).read_timeout(stall_timeout);
            limited.user_agent(USER_AGENT).https_only(!endpoint.plain_http)
        };
        // The first fails on a server without system certificates.
        let http =
            builder().tls_certs_merge(roots.clone()).build().or_else(|_| builder().tls_certs_only(roots).build());
        let http = http
            .map_err(|error| RegistryError::Unreachable { host: endpoint.host.clone(), cause: error_chain(&error) })?;
        Ok(Self {
            endpoint,
            http,
            stall_timeout,
            authorizations: Mutex::default(),
            limited_until: Mutex::new(Instant::now()),
        })
    }

    pub(crate) fn api_host(&self) -> &str {
        if self.endpoint.host == DOCKER_HUB { DOCKER_HUB_API } else { &self.endpoint.host }
    }

    pub(crate) fn url(&self, path: &str) -> String {
        format!("{}://{}/v2/{path}", if self.endpoint.plain_http { "http" } else { "https" }, self.api_host())
    }

    /// Requests `path` below a repository, from byte `offset` on. A missing or expired token is replaced once.
    pub(crate) async fn request(
        &self,
        method: Method,
        repository: &str,
        path: &str,
        offset: u64,
    ) -> Result<Response, RegistryError> {
        let wait =
            self.limited_until.lock().unwrap_or_else(PoisonError::into_inner).saturating_duration_since(Instant::now());
        if !wait.is_zero() {
            return Err(RegistryError::RateLimited { host: self.endpoint.host.clone(), wait });
        }
        let object = format!("{repository}/{path}");
        let send = |authorization: &Authorization| {
            let accept = bellows_image::MANIFEST_TYPES.join(", ") + ", */*";
            let request = self.http.request(method.clone(), self.url(&object)).header(ACCEPT, accept);
            let request = if offset > 0 { request.header(RANGE, format!("bytes={offset}-")) } else { request };
            authorization.apply(request, &self.endpoint).send()
        };
        let known = self.authorizations.lock().unwrap_or_else(PoisonError::into_inner).get(repository).cloned();
        let mut response =
            send(&known.unwrap_or(Authorization::Anonymous)).await.map_err(|error| self.unreachable(error))?;
        if response.status() == StatusCode::UNAUTHORIZED {
            let renewed = self.authorize(&response, repository).await?;
            response = send(&renewed).await.map_err(|error| self.unreachable(error))?;
            self.authorizations.lock().unwrap_or_else(PoisonError::into_inner).insert(repository.to_owned(), renewed);
        }
        self.check_status(response, &object).await
    }

    pub(crate) async fn check_status(&self, response: Response, object: &str) -> Result<Response, RegistryError> {
        let host = self.endpoint.host.clone();
        Err(match response.status().as_u16() {
            200 | 206 => return Ok(response),
            401 | 403 => self.denied(),
            404 => RegistryError::NotFound { host, object: object.to_owned() },
            429 => {
                let wait = retry_after(&response).unwrap_or(DEFAULT_WAIT).clamp(Duration::from_secs(1), MAX_WAIT);
                *self.limited_until.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now() + wait;
                RegistryError::RateLimited { host, wait }
            }
            status => {
                // The status is the error; the body only adds detail.
                let body = self.read_body(response, MAX_ERROR_BYTES).await.unwrap_or_default();
                RegistryError::Status {
                    host,
                    status,
                    message: String::from_utf8_lossy(&body).trim().chars().take(200).collect(),
                }
            }
        })
    }

    pub(crate) async fn read_body(&self, mut response: Response, limit: u64) -> Result<Vec<u8>, RegistryError> {
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| self.unreachable(error))? {
            body.extend_from_slice(&chunk);
            if body.len() as u64 > limit {
                return Err(self.invalid(format!("it has more than {limit} bytes")));
            }
        }
        Ok(body)
    }

    /// Leaves out the URL, because that of a redirect may contain a signature.
    pub(crate) fn unreachable(&self, error: reqwest::Error) -> RegistryError {
        RegistryError::Unreachable { host: self.endpoint.host.clone(), cause: error_chain(&error.without_url()) }
    }

    pub(crate) fn denied(&self) -> RegistryError {
        RegistryError::Denied { host: self.endpoint.host.clone(), username: self.endpoint.username.clone() }
    }

    pub(crate) fn invalid(&self, problem: impl ToString) -> RegistryError {
        RegistryError::Invalid { host: self.endpoint.host.clone(), problem: problem.to_string() }
    }
}

/// Parses seconds or a date (RFC 9110, section 10.2.3).
fn retry_after(response: &Response) -> Option<Duration> {
    let text = response.headers().get(RETRY_AFTER)?.to_str().ok()?;
    let date = || Some(httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::now()).unwrap_or_default());
    text.parse().ok().map(Duration::from_secs).or_else(date)
}
