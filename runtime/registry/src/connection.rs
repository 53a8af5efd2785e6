//! Requests to one registry: TLS, time limits, authorization and rate limits.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use bellows_client::retry_after_slow_lookup;
use bellows_proto::types::RegistryEndpoint;
use bellows_types::error_chain;
use reqwest::header::{ACCEPT, AUTHORIZATION, RANGE};
use reqwest::{Client, Method, RequestBuilder};

use crate::auth::Authorization;
use crate::error::RegistryError;
use crate::http_client::http_client_builder;
use crate::name::{DOCKER_HUB, DOCKER_HUB_API};
use crate::reply::{RegistryReply, retry_after, unreachable};
use crate::tls;

const USER_AGENT: &str = concat!("bellows/", env!("CARGO_PKG_VERSION"));
/// A slow name lookup does not count: `send` repeats the request after it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The wait after status 429 without `Retry-After` doubles between these. Many limits count requests per second.
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

pub(crate) struct RegistryConnection {
    /// Without a repository.
    pub(crate) endpoint: RegistryEndpoint,
    pub(crate) http: Client,
    pub(crate) stall_timeout: Duration,
    /// By repository, because a token is valid for one.
    authorizations: Mutex<BTreeMap<String, Authorization>>,
    pause: Mutex<Option<RegistryPause>>,
}

/// The last reply with status 429.
struct RegistryPause {
    since: Instant,
    wait: Duration,
    host: String,
    reason: Option<String>,
}

impl RegistryPause {
    fn left(&self, now: Instant) -> Duration {
        (self.since + self.wait).saturating_duration_since(now)
    }

    fn error(&self, now: Instant) -> RegistryError {
        RegistryError::RateLimited { host: self.host.clone(), wait: self.left(now), reason: self.reason.clone() }
    }

    fn next_backoff(&self, now: Instant) -> Duration {
        match now.checked_duration_since(self.since + self.wait) {
            // The request was sent before this pause began.
            None => self.left(now).max(FIRST_BACKOFF),
            Some(calm) if calm < MAX_BACKOFF => (self.wait * 2).min(MAX_BACKOFF),
            Some(_) => FIRST_BACKOFF,
        }
    }
}

impl RegistryConnection {
    /// Uses the proxies of `$HTTPS_PROXY`, `$HTTP_PROXY` and `$NO_PROXY`. Redirects to other hosts lose the authorization.
    pub(crate) fn new(endpoint: RegistryEndpoint, stall_timeout: Duration) -> Result<Self, RegistryError> {
        let http = http_client_builder()
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(stall_timeout)
            .user_agent(USER_AGENT)
            .https_only(!endpoint.plain_http)
            .tls_backend_preconfigured(tls::client_config(&endpoint.ca_pem)?)
            .build()
            .map_err(|error| unreachable(&endpoint.host, error))?;
        Ok(Self { endpoint, http, stall_timeout, authorizations: Mutex::default(), pause: Mutex::default() })
    }

    fn api_host(&self) -> &str {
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
    ) -> Result<RegistryReply, RegistryError> {
        self.check_pause(Instant::now())?;
        let object = format!("{repository}/{path}");
        let send = |authorization: &Authorization| {
            let accept = bellows_image::MANIFEST_TYPES.join(", ") + ", */*";
            let request = self.http.request(method.clone(), self.url(&object)).header(ACCEPT, accept);
            let request = if offset > 0 { request.header(RANGE, format!("bytes={offset}-")) } else { request };
            self.send(authorization.apply(request, &self.endpoint), &self.endpoint.host)
        };
        let known = self.authorizations().get(repository).filter(|known| !known.has_expired(Instant::now())).cloned();
        if let Some(known) = known {
            let reply = send(&known).await?;
            // Some registries refuse an old token with 400 or 403. Only an anonymous request gets their challenge.
            if reply.is_foreign || !matches!(reply.status(), 400 | 401 | 403) {
                return self.check_status(reply, &object).await;
            }
            self.authorizations().remove(repository);
        }
        let mut reply = send(&Authorization::Anonymous).await?;
        if let Some(renewed) = self.authorize(&reply, repository).await? {
            reply = send(&renewed).await?;
            let mut authorizations = self.authorizations();
            authorizations.retain(|_, known| !known.has_expired(Instant::now()));
            authorizations.insert(repository.to_owned(), renewed);
        }
        self.check_status(reply, &object).await
    }

    fn authorizations(&self) -> MutexGuard<'_, BTreeMap<String, Authorization>> {
        self.authorizations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn check_pause(&self, now: Instant) -> Result<(), RegistryError> {
        match &*self.pause.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(pause) if !pause.left(now).is_zero() => Err(pause.error(now)),
            _ => Ok(()),
        }
    }

    /// Sends a request and follows redirects. `host` names the server in errors.
    pub(crate) async fn send(&self, request: RequestBuilder, host: &str) -> Result<RegistryReply, RegistryError> {
        let request = request.build().map_err(|error| unreachable(host, error))?;
        let credentials = request.headers().get(AUTHORIZATION).and_then(|field| field.to_str().ok()?.split_once(' '));
        let secrets = credentials.map(|(_, secret)| vec![secret.to_owned(), self.endpoint.password.clone()]);
        let asked = request.url().origin();
        let attempt = || self.http.execute(request.try_clone().expect("requests to registries have no body"));
        let response = retry_after_slow_lookup(attempt)
            .await
            .map_err(|error| RegistryError::Unreachable { host: host.to_owned(), cause: error_chain(&error) })?
            .map_err(|error| unreachable(host, error))?;
        let sender = response.url().origin();
        let is_foreign = sender != asked;
        let host = match is_foreign {
            true => format!("{host} (redirected to {:.300})", sender.ascii_serialization()),
            false => host.to_owned(),
        };
        Ok(RegistryReply { response, host, is_foreign, secrets: secrets.unwrap_or_default() })
    }

    pub(crate) async fn check_status(
        &self,
        mut reply: RegistryReply,
        object: &str,
    ) -> Result<RegistryReply, RegistryError> {
        match reply.status() {
            200 | 203 | 206 => Ok(reply),
            404 => Err(RegistryError::NotFound {
                reason: reply.reason().await,
                host: reply.host,
                object: object.to_owned(),
            }),
            _ => Err(self.failure(reply).await),
        }
    }

    /// Returns the error for a reply that is no success. Status 429 also pauses all requests.
    pub(crate) async fn failure(&self, mut reply: RegistryReply) -> RegistryError {
        let wait = retry_after(reply.response.headers(), SystemTime::now());
        let reason = reply.reason().await;
        match reply.status() {
            status @ (401 | 403) if !reply.is_foreign => RegistryError::Denied {
                host: self.endpoint.host.clone(),
                username: self.endpoint.username.clone(),
                status,
                reason,
            },
            429 => {
                let now = Instant::now();
                let mut pause = self.pause.lock().unwrap_or_else(PoisonError::into_inner);
                let wait = wait.or(pause.as_ref().map(|last| last.next_backoff(now))).unwrap_or(FIRST_BACKOFF);
                pause.insert(RegistryPause { since: now, wait, host: reply.host, reason }).error(now)
            }
            status => RegistryError::Status { host: reply.host, status, wait, reason },
        }
    }

    pub(crate) fn invalid(&self, problem: impl ToString) -> RegistryError {
        RegistryError::Invalid { host: self.endpoint.host.clone(), problem: problem.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_only_while_the_limit_lasts() {
        let since = Instant::now();
        for (wait, elapsed, next) in [(1, 0, 1), (1, 1, 2), (16, 17, 30), (900, 1, 899), (30, 60, 1)] {
            let pause = RegistryPause { since, wait: Duration::from_secs(wait), host: "r".to_owned(), reason: None };
            assert_eq!(pause.next_backoff(since + Duration::from_secs(elapsed)).as_secs(), next);
        }
    }
}
