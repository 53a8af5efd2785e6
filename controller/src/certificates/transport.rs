//! HTTPS for the ACME client. It honours `$HTTPS_PROXY`, and notes `Retry-After`, which the client's errors leave out.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use bellows_core::model::acme::AcmeSettings;
use bytes::Bytes;
use http::header::RETRY_AFTER;
use http_body_util::{BodyExt, Limited};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use reqwest::{Certificate, Client};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// The longest window of Let's Encrypt's limits. A wrong header must not stop renewals for good.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(7 * 86_400);

#[derive(Clone)]
pub(super) struct AcmeTransport {
    client: Client,
    /// Of the last response, if that was an error.
    retry_after: Arc<Mutex<Option<Duration>>>,
}

impl AcmeTransport {
    pub(super) fn new(settings: &AcmeSettings) -> Result<Self, reqwest::Error> {
        // An error means that the provider is already set.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let roots = Certificate::from_pem_bundle(settings.ca_pem.as_deref().unwrap_or_default().as_bytes())?;
        let builder = || Client::builder().timeout(REQUEST_TIMEOUT).https_only(true);
        // The first fails on a server without system certificates.
        let client =
            builder().tls_certs_merge(roots.clone()).build().or_else(|_| builder().tls_certs_only(roots).build())?;
        Ok(Self { client, retry_after: Arc::default() })
    }

    pub(super) fn retry_after(&self) -> Option<Duration> {
        *self.retry_after.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn send(self, request: http::Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Error> {
        let (parts, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        let request = self.client.request(parts.method, parts.uri.to_string()).headers(parts.headers);
        let response = request.body(body.to_bytes()).send().await.map_err(|error| Error::Other(error.into()))?;
        let header = response.headers().get(RETRY_AFTER).filter(|_| !response.status().is_success());
        let wait = header.and_then(|value| parse_retry_after(value.to_str().ok()?, SystemTime::now()));
        *self.retry_after.lock().unwrap_or_else(PoisonError::into_inner) = wait;
        Ok(http::Response::from(response).map(|body| Limited::new(body, MAX_RESPONSE_BYTES)).into())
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
