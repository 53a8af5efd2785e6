//! Responses that the ingress itself sends instead of an app: a status, a reason, and when to retry.

use bellows_agent_core::traffic::Unavailable;

use super::date::write_date;
use crate::http1::request::{InvalidRequest, MethodKind};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ErrorResponse {
    pub(crate) status: u16,
    /// Seconds.
    pub(crate) retry_after: Option<u32>,
    location: Option<String>,
    /// One sentence without a full stop.
    pub(crate) reason: String,
}

impl ErrorResponse {
    pub(crate) fn call_loop(hops: usize) -> Self {
        Self::new(
            508,
            format!(
                "X-Forwarded-For has more than {hops} entries: apps call each other in a loop; check where they send this request"
            ),
        )
    }

    fn new(status: u16, reason: impl Into<String>) -> Self {
        Self { status, retry_after: None, location: None, reason: reason.into() }
    }

    pub(crate) fn invalid(error: InvalidRequest) -> Self {
        Self::new(error.status, error.reason)
    }

    pub(crate) fn header_timeout() -> Self {
        Self::new(408, "the header of the request did not arrive in time")
    }

    pub(crate) fn body_timeout() -> Self {
        Self::new(408, "the body of the request did not arrive in time")
    }

    pub(crate) fn body_too_large(limit: u64) -> Self {
        Self::new(413, format!("the request body is larger than {limit} bytes, the limit of this route"))
    }

    pub(crate) fn no_route(host: &str, path: &str) -> Self {
        let path = path.split('?').next().unwrap_or_default();
        Self::new(404, format!("no app has a route for host {host:?} and path {path:?} on this port"))
    }

    /// Browsers repeat the request on a new connection (RFC 9110, section 15.5.20).
    pub(crate) fn misdirected(host: &str, server_name: &str) -> Self {
        Self::new(421, format!("this connection was opened for {server_name:?}; open a new one for host {host:?}"))
    }

    pub(crate) fn unavailable(reason: &Unavailable) -> Self {
        match reason {
            Unavailable::Asleep => Self::new(200, reason.to_string()),
            _ => Self { retry_after: Some(reason.retry_after()), ..Self::new(503, reason.to_string()) },
        }
    }

    pub(crate) fn redirect(location: String) -> Self {
        Self { location: Some(location), ..Self::new(308, "this route is served only over HTTPS") }
    }

    /// The authority ignores the line end after it (RFC 8555, section 8.3).
    pub(crate) fn key_authorization(text: &str) -> Self {
        Self::new(200, text)
    }

    pub(crate) fn unknown_challenge() -> Self {
        Self::new(404, "this node has no such ACME challenge")
    }

    /// The replica may have received a part of the request.
    pub(crate) fn replica_failed(what: &str) -> Self {
        Self::new(502, format!("the app's replica failed: {what}"))
    }

    pub(crate) fn replica_timeout() -> Self {
        Self::new(504, "the app's replica did not respond in time")
    }

    /// Encodes the response for HTTP/1.1. The connection is closed after it.
    pub(crate) fn to_http1(&self, method: MethodKind) -> Vec<u8> {
        let Self { status, retry_after, location, reason } = self;
        let mut text = format!("HTTP/1.1 {status} {}\r\n", reason_phrase(*status)).into_bytes();
        write_date(&mut text);
        if *status == 405 {
            text.extend_from_slice(ALLOW);
        }
        if let Some(seconds) = retry_after {
            text.extend_from_slice(format!("Retry-After: {seconds}\r\n").as_bytes());
        }
        if let Some(location) = location {
            text.extend_from_slice(format!("Location: {location}\r\n").as_bytes());
        }
        let length = reason.len() + 1;
        let rest =
            format!("Content-Type: text/plain; charset=utf-8\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n");
        text.extend_from_slice(rest.as_bytes());
        if method != MethodKind::Head {
            text.extend_from_slice(reason.as_bytes());
            text.push(b'\n');
        }
        text
    }

    /// Encodes the response for a gRPC client, which reads the status from `grpc-status`.
    pub(crate) fn to_grpc(&self) -> Vec<u8> {
        let mut text = b"HTTP/1.1 200 OK\r\n".to_vec();
        write_date(&mut text);
        let status = self.grpc_status();
        let fields = format!(
            "Content-Type: application/grpc\r\nContent-Length: 0\r\nConnection: close\r\ngrpc-status: {status}\r\ngrpc-message: "
        );
        text.extend_from_slice(fields.as_bytes());
        for byte in self.reason.bytes() {
            match byte {
                b' '..=b'~' if byte != b'%' => text.push(byte),
                _ => text.extend_from_slice(format!("%{byte:02X}").as_bytes()),
            }
        }
        text.extend_from_slice(b"\r\n\r\n");
        text
    }

    /// Follows gRPC's table for responses of proxies, so that clients know what they may retry.
    fn grpc_status(&self) -> u8 {
        match self.status {
            400 | 431 => 13,             // internal
            404 | 405 => 12,             // unimplemented
            413 => 8,                    // resource exhausted
            408 | 502 | 503 | 504 => 14, // unavailable
            _ => 2,                      // unknown
        }
    }
}

/// Only CONNECT is rejected; which other methods a path supports is up to its app.
const ALLOW: &[u8] = b"Allow: GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS\r\n";

fn reason_phrase(status: u16) -> &'static str {
    match status {
        200 => "OK",
        308 => "Permanent Redirect",
        400 => "Bad Request",
        404 => "Not Found",
        405 => "Method Not Allowed",
        408 => "Request Timeout",
        413 => "Content Too Large",
        421 => "Misdirected Request",
        431 => "Request Header Fields Too Large",
        501 => "Not Implemented",
        502 => "Bad Gateway",
        503 => "Service Unavailable",
        504 => "Gateway Timeout",
        505 => "HTTP Version Not Supported",
        508 => "Loop Detected",
        _ => "Error",
    }
}
