//! HTTPS for the ACME client. It honours `$HTTPS_PROXY`, and repeats a request that a busy authority has postponed.
//!
//! It also notes the status and `Retry-After` of the last response, which the client's errors leave out.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use bellows_core::model::acme::AcmeSettings;
use bellows_registry::http_client_builder;
use bytes::Bytes;
use http::StatusCode;
use http::header::RETRY_AFTER;
use http_body_util::{BodyExt, Limited};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use reqwest::{Certificate, Client};

/// Includes the name lookup, which takes 10 s with two silent name servers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// The longest window of Let's Encrypt's limits. A wrong header must not stop renewals for good.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(7 * 86_400);
/// A longer `Retry-After` is a rate limit. It fails the request, so that users see it and other hosts get their turn.
const LONGEST_BUSY_WAIT: Duration = Duration::from_secs(120);
const SHORTEST_BUSY_WAIT: Duration = Duration::from_secs(1);
const BUSY_RETRIES: usize = 10;

#[derive(Clone, Copy)]
struct ErrorResponse {
    status: StatusCode,
    retry_after: Option<Duration>,
}

impl ErrorResponse {
    fn of(response: &reqwest::Response) -> Option<Self> {
        let (status, header) = (response.status(), response.headers().get(RETRY_AFTER));
        let retry_after = header.and_then(|value| parse_retry_after(value.to_str().ok()?, SystemTime::now()));
        (!status.is_success()).then_some(Self { status, retry_after })
    }

    /// Returns how long to wait before the same request is sent again.
    fn busy_wait(self) -> Option<Duration> {
        let is_busy = [StatusCode::SERVICE_UNAVAILABLE, StatusCode::TOO_MANY_REQUESTS].contains(&self.status);
        self.retry_after.filter(|wait| is_busy && *wait <= LONGEST_BUSY_WAIT).map(|wait| wait.max(SHORTEST_BUSY_WAIT))
    }
}

#[derive(Clone)]
pub(super) struct AcmeTransport {
    client: Client,
    /// `None` if the last request succeeded, or got no response.
    last_error: Arc<Mutex<Option<ErrorResponse>>>,
}

impl AcmeTransport {
    pub(super) fn new(settings: &AcmeSettings) -> Result<Self, reqwest::Error> {
        // An error means that the provider is already set.
        let _ = bellows_client::crypto_provider().install_default();
        let roots = Certificate::from_pem_bundle(settings.ca_pem.as_deref().unwrap_or_default().as_bytes())?;
        let builder = || http_client_builder().timeout(REQUEST_TIMEOUT).https_only(true);
        // The first fails on a server without system certificates.
        let client =
            builder().tls_certs_merge(roots.clone()).build().or_else(|_| builder().tls_certs_only(roots).build())?;
        Ok(Self { client, last_error: Arc::default() })
    }

    pub(super) fn retry_after(&self) -> Option<Duration> {
        self.last_error().as_ref()?.retry_after
    }

    /// Returns the status of the last response, if that was an error.
    pub(super) fn error_status(&self) -> Option<StatusCode> {
        self.last_error().map(|error| error.status)
    }

    fn last_error(&self) -> MutexGuard<'_, Option<ErrorResponse>> {
        self.last_error.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// If the busy authority has used up the request's nonce, it rejects the repetition. The client then signs it again.
    async fn send(self, request: http::Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Error> {
        let (parts, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        let (body, mut retries) = (body.to_bytes(), 0..BUSY_RETRIES);
        loop {
            let request = self.client.request(parts.method.clone(), parts.uri.to_string());
            let response = request.headers(parts.headers.clone()).body(body.clone()).send().await;
            let error = response.as_ref().ok().and_then(ErrorResponse::of);
            *self.last_error() = error;
            let response = response.map_err(|error| Error::Other(error.into()))?;
            let Some(wait) = error.and_then(ErrorResponse::busy_wait).filter(|_| retries.next().is_some()) else {
                return Ok(http::Response::from(response).map(|body| Limited::new(body, MAX_RESPONSE_BYTES)).into());
            };
            tokio::time::sleep(wait).await;
        }
    }
}

impl HttpClient for AcmeTransport {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        Box::pin(self.clone().send(request))
    }
}

/// The header has seconds or a date (RFC 9110, section 10.2.3).
fn parse_retry_after(text: &str, now: SystemTime) -> Option<Duration> {
    let until_date = || httpdate::parse_http_date(text).ok()?.duration_since(now).ok();
    text.parse().ok().map(Duration::from_secs).or_else(until_date).map(|wait| wait.min(MAX_RETRY_AFTER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_has_seconds_or_a_date() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(60);
        let cases = [
            ("120", Some(120)),
            ("Thu, 01 Jan 1970 01:00:00 GMT", Some(3_540)),
            ("Thu, 01 Jan 1970 00:00:01 GMT", None),
            ("99999999999", Some(MAX_RETRY_AFTER.as_secs())),
            ("soon", None),
        ];
        for (text, seconds) in cases {
            assert_eq!(parse_retry_after(text, now), seconds.map(Duration::from_secs), "{text}");
        }
    }
}
