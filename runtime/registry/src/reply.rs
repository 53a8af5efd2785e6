//! Reads a response of a registry or its token service. Their texts are untrusted, and end up in terminals and logs.

use std::time::{Duration, SystemTime};

use bellows_types::error_chain;
use reqwest::Response;
use reqwest::header::{DATE, HeaderMap, RETRY_AFTER};
use serde_json::Value;

use crate::error::RegistryError;

const MAX_ERROR_BYTES: u64 = 16 << 10;
const MAX_REASON_CHARS: usize = 300;
/// Hiding shorter secrets would garble ordinary words.
const MIN_SECRET_BYTES: usize = 4;
const MIN_WAIT: Duration = Duration::from_secs(1);
/// Docker Hub counts pulls over six hours.
const MAX_WAIT: Duration = Duration::from_secs(6 * 3_600);

pub(crate) struct RegistryReply {
    pub(crate) response: Response,
    /// Names the sender in errors.
    pub(crate) host: String,
    /// A redirect led to another server, which got no authorization.
    pub(crate) is_foreign: bool,
    /// Credentials of the request. Some servers repeat them in their errors.
    pub(crate) secrets: Vec<String>,
}

impl RegistryReply {
    pub(crate) fn status(&self) -> u16 {
        self.response.status().as_u16()
    }

    pub(crate) async fn chunk(&mut self) -> Result<Option<impl AsRef<[u8]> + use<>>, RegistryError> {
        self.response.chunk().await.map_err(|error| unreachable(&self.host, error))
    }

    pub(crate) async fn body(&mut self, limit: u64) -> Result<Vec<u8>, RegistryError> {
        let mut body = Vec::new();
        while let Some(chunk) = self.chunk().await? {
            body.extend_from_slice(chunk.as_ref());
            if body.len() as u64 > limit {
                return Err(self.invalid(format!("it has more than {limit} bytes")));
            }
        }
        Ok(body)
    }

    /// Returns the server's explanation of a failure as one short line.
    pub(crate) async fn reason(&mut self) -> Option<String> {
        // The status is the error; the body only adds detail.
        let mut text = explanation(&self.body(MAX_ERROR_BYTES).await.ok()?);
        for secret in self.secrets.iter().filter(|secret| secret.len() >= MIN_SECRET_BYTES) {
            text = text.replace(secret, "***");
        }
        let words = text.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
        let line: String = words.collect::<Vec<_>>().join(" ").chars().take(MAX_REASON_CHARS).collect();
        (!line.is_empty()).then_some(line)
    }

    pub(crate) fn invalid(&self, problem: impl ToString) -> RegistryError {
        RegistryError::Invalid { host: self.host.clone(), problem: problem.to_string() }
    }
}

/// Leaves out the URL, because that of a redirect may contain a signature.
pub(crate) fn unreachable(host: &str, error: reqwest::Error) -> RegistryError {
    RegistryError::Unreachable { host: host.to_owned(), cause: error_chain(&error.without_url()) }
}

/// Reads the error formats of the distribution API, OAuth and Docker Hub, the title of a web page, or plain text.
fn explanation(body: &[u8]) -> String {
    let Ok(document) = serde_json::from_slice::<Value>(body) else {
        let text = String::from_utf8_lossy(body);
        let title = text.split_once("<title>").and_then(|(_, rest)| rest.split_once("</title>"));
        return title.map_or(&*text, |(title, _)| title).to_owned();
    };
    let errors = document["errors"].as_array().map_or(std::slice::from_ref(&document), Vec::as_slice);
    let describe = |error: &Value| {
        let fields = ["code", "error", "message", "error_description", "detail", "details"];
        fields.iter().filter_map(|field| error[field].as_str()).collect::<Vec<_>>().join(": ")
    };
    errors.iter().map(describe).collect::<Vec<_>>().join("; ")
}

/// Parses seconds or a date (RFC 9110, section 10.2.3). A date counts from the server's own time, if it sends that.
pub(crate) fn retry_after(fields: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = |name| fields.get(name)?.to_str().ok();
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    let wait = match text(RETRY_AFTER)?.parse::<f64>() {
        Ok(seconds) if seconds >= 0.0 => Duration::try_from_secs_f64(seconds).unwrap_or(MAX_WAIT),
        _ => date(RETRY_AFTER)?.duration_since(date(DATE).unwrap_or(now)).unwrap_or_default(),
    };
    Some(wait.clamp(MIN_WAIT, MAX_WAIT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_bounded_in_every_form() {
        for (text, seconds) in [
            ("7", Some(7)),
            ("0", Some(1)),
            ("2.5", Some(2)),
            ("99999999999999999999999", Some(21_600)),
            ("Sun, 06 Nov 1994 08:00:09 GMT", Some(9)),
            ("Sunday, 06-Nov-94 07:00:00 GMT", Some(1)),
            ("-1", None),
            ("NaN", None),
            ("soon", None),
        ] {
            let fields = [(RETRY_AFTER, text), (DATE, "Sun, 06 Nov 1994 08:00:00 GMT")];
            let fields = fields.into_iter().map(|(name, value)| (name, value.parse().expect("ASCII"))).collect();
            assert_eq!(retry_after(&fields, SystemTime::UNIX_EPOCH).map(|wait| wait.as_secs()), seconds, "{text}");
        }
    }
}
