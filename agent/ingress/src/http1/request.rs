//! The header of a request: parsed strictly, and rewritten for the app.
//!
//! Whatever two readers could understand differently is rejected: repeated lengths, a length beside chunks, folded lines, bare line feeds,
//! spaces before a colon, lists of encodings. Fields that belong to the client's connection are not forwarded.

use std::fmt;
use std::mem::MaybeUninit;
use std::net::{IpAddr, Ipv6Addr};
use std::ops::Range;

use super::forwarded::{ForwardedFields, SenderTrust, is_forwarded_field};
use super::framing::BodyFraming;
use super::hop_by_hop::{ConnectionOptions, is_hop_by_hop};
use crate::calls::callers::CallerIdentity;

/// Largest header of a request or response.
pub(crate) const MAX_HEADER_SIZE: usize = 32 << 10;
const MAX_FIELDS: usize = 128;

/// Why a request is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InvalidRequest {
    pub(crate) status: u16,
    pub(crate) reason: &'static str,
}

/// A part of the received header.
type Span = Range<u32>;

/// A parsed header. Its spans refer to the bytes that it was parsed from.
#[derive(Debug)]
pub(crate) struct RequestHeader {
    /// Size in bytes.
    pub(crate) length: usize,
    pub(crate) body: BodyFraming,
    /// Another request may follow on this connection.
    pub(crate) persistent: bool,
    /// The protocol that the client asks for.
    pub(crate) upgrade: Option<Span>,
    pub(crate) method_kind: MethodKind,
    http10: bool,
    method: Span,
    target: Target,
    host: Span,
    chunked: bool,
    connection: ConnectionOptions,
    fields: Vec<(Span, Span)>,
}

/// Path and query of the request.
#[derive(Debug)]
struct Target {
    span: Span,
    /// Written before the span: the slash that may be missing in a URL, or `*` for OPTIONS of a whole server (RFC 9112, section 3.2.4).
    prefix: &'static [u8],
}

/// The part of the method that affects the body of the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MethodKind {
    Head,
    Other,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientInfo {
    pub(crate) address: IpAddr,
    pub(crate) tls: bool,
    /// The client speaks gRPC and expects errors in its form.
    pub(crate) grpc: bool,
    pub(crate) trust: SenderTrust,
}

impl RequestHeader {
    /// Parses the header at the start of `bytes`. Returns `None` if it is incomplete.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Option<Self>, InvalidRequest> {
        let mut fields = [const { MaybeUninit::uninit() }; MAX_FIELDS];
        let mut parsed = httparse::Request::new(&mut []);
        let length = match parsed.parse_with_uninit_headers(bytes, &mut fields) {
            Ok(httparse::Status::Complete(length)) => length,
            Ok(httparse::Status::Partial) if bytes.len() >= MAX_HEADER_SIZE => return Err(TOO_LARGE),
            Ok(httparse::Status::Partial) => return Ok(None),
            Err(httparse::Error::TooManyHeaders) => return Err(TOO_LARGE),
            Err(httparse::Error::Version) => {
                return Err(invalid(505, "this version of HTTP is not supported"));
            }
            Err(_) => return Err(invalid(400, "the header of the request is malformed")),
        };
        if length > MAX_HEADER_SIZE {
            return Err(TOO_LARGE);
        }
        check_line_ends(&bytes[..length])?;
        HeaderParser { bytes, http10: parsed.version == Some(0) }.parse(&parsed, length).map(Some)
    }

    /// Appends the header as the app receives it: without the fields of the client's connection, and with the client's address.
    pub(crate) fn write(&self, bytes: &[u8], client: ClientInfo, caller: Option<&CallerIdentity>, into: &mut Vec<u8>) {
        let at = |span: &Span| &bytes[span.start as usize..span.end as usize];
        let (method, path, host) = (at(&self.method), at(&self.target.span), at(&self.host));
        // HTTP/1.0 needs no host, but many servers reject HTTP/1.1 with an empty one.
        let sent_host: &[u8] = if self.http10 && host.is_empty() { b"localhost" } else { host };
        for part in [method, b" ", self.target.prefix, path, b" HTTP/1.1\r\nHost: ", sent_host, b"\r\n"] {
            into.extend_from_slice(part);
        }
        let fields = self.fields.iter().map(|(name, value)| (at(name), at(value)));
        for (name, value) in fields.clone() {
            if !self.is_dropped(name) && !is_hop_by_hop(name) && !self.connection.names(name, bytes) {
                for part in [name, b": ", value, b"\r\n"] {
                    into.extend_from_slice(part);
                }
            }
        }
        if self.chunked {
            into.extend_from_slice(b"Transfer-Encoding: chunked\r\n");
        }
        if let Some(protocol) = &self.upgrade {
            for part in [b"Connection: Upgrade\r\nUpgrade: ", at(protocol), b"\r\n"] {
                into.extend_from_slice(part);
            }
        }
        ForwardedFields { received: fields, host, client }.write(caller, into);
        into.extend_from_slice(b"\r\n");
    }

    /// Tells whether the client has used TLS: with this node, or with a trusted proxy that says so.
    pub(crate) fn is_https(&self, bytes: &[u8], client: ClientInfo) -> bool {
        let at = |span: &Span| &bytes[span.start as usize..span.end as usize];
        let received = self.fields.iter().map(|(name, value)| (at(name), at(value)));
        let fields = ForwardedFields { received, host: at(&self.host), client };
        // Some proxies name the scheme of a WebSocket.
        client.tls || [&b"https"[..], b"wss"].iter().any(|scheme| fields.origin().proto.eq_ignore_ascii_case(scheme))
    }

    /// Tells whether the ingress writes its own value of this field, or none.
    fn is_dropped(&self, name: &[u8]) -> bool {
        match name.len() {
            4 => name.eq_ignore_ascii_case(b"host"),
            // It has no meaning in HTTP/1.0, and would get one in HTTP/1.1 (RFC 9110, section 10.1.1).
            6 => self.http10 && name.eq_ignore_ascii_case(b"expect"),
            _ => is_forwarded_field(name),
        }
    }

    /// Returns the path with its query. Empty if the client sent a URL without a path.
    pub(crate) fn method<'b>(&self, bytes: &'b [u8]) -> &'b str {
        text(bytes, &self.method)
    }

    pub(crate) fn path<'b>(&self, bytes: &'b [u8]) -> &'b str {
        text(bytes, &self.target.span)
    }

    pub(crate) fn host<'b>(&self, bytes: &'b [u8]) -> &'b str {
        text(bytes, &self.host)
    }

    pub(crate) fn user_agent<'b>(&self, bytes: &'b [u8]) -> &'b str {
        self.values(bytes, "user-agent").next().unwrap_or_default()
    }

    /// Returns the values of the fields with this name. A value that is not UTF-8 is empty.
    pub(crate) fn values<'b>(&self, bytes: &'b [u8], name: &str) -> impl Iterator<Item = &'b str> {
        let fields = self.fields.iter().filter(move |(own, _)| text(bytes, own).eq_ignore_ascii_case(name));
        fields.map(move |(_, value)| text(bytes, value))
    }

    pub(crate) fn is_http10(&self) -> bool {
        self.http10
    }

    /// Returns how many proxies the request has passed, if the apps between them hand on `X-Forwarded-For`.
    pub(crate) fn hops(&self, bytes: &[u8]) -> usize {
        let lists = self
            .fields
            .iter()
            .filter(|(name, _)| name.len() == 15 && text(bytes, name).eq_ignore_ascii_case("x-forwarded-for"));
        lists.map(|(_, value)| text(bytes, value).split(',').count()).sum()
    }
}

const TOO_LARGE: InvalidRequest =
    invalid(431, "the header of the request is larger than 32 KiB or has more than 128 fields");
const INVALID_LENGTH: InvalidRequest = invalid(400, "Content-Length must occur once and be a number");

const fn invalid(status: u16, reason: &'static str) -> InvalidRequest {
    InvalidRequest { status, reason }
}

fn text<'b>(bytes: &'b [u8], span: &Span) -> &'b str {
    std::str::from_utf8(&bytes[span.start as usize..span.end as usize]).unwrap_or_default()
}

impl fmt::Display for InvalidRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.reason)
    }
}

/// Checks that each line ends with CR LF and that no other CR exists.
fn check_line_ends(header: &[u8]) -> Result<(), InvalidRequest> {
    let feeds = memchr::memchr_iter(b'\n', header);
    let returns = memchr::memchr_iter(b'\r', header);
    let valid = feeds.map(|at| at.wrapping_sub(1)).eq(returns);
    if valid { Ok(()) } else { Err(invalid(400, "a line of the header does not end with CR LF")) }
}

/// Interprets the fields of a header.
struct HeaderParser<'b> {
    bytes: &'b [u8],
    http10: bool,
}

/// Fields that the ingress interprets.
#[derive(Default)]
struct RequestFields {
    host: Option<Span>,
    length: Option<u64>,
    chunked: bool,
    upgrade: Option<Span>,
    connection: ConnectionOptions,
}

impl HeaderParser<'_> {
    fn parse(&self, parsed: &httparse::Request<'_, '_>, length: usize) -> Result<RequestHeader, InvalidRequest> {
        let method = parsed.method.unwrap_or_default();
        let mut spans = Vec::with_capacity(parsed.headers.len());
        let mut fields = RequestFields::default();
        for field in parsed.headers.iter() {
            let span = (self.span(field.name.as_bytes()), self.span(field.value));
            self.field(field.name.as_bytes(), field.value, &span.1, &mut fields)?;
            spans.push(span);
        }
        let (host, target) = self.target(method, parsed.path.unwrap_or_default(), fields.host)?;
        let body = match (fields.chunked, fields.length) {
            (true, Some(_)) => return Err(invalid(400, "the request has both Content-Length and Transfer-Encoding")),
            (true, None) if self.http10 => return Err(invalid(400, "HTTP/1.0 has no Transfer-Encoding")),
            (true, None) => BodyFraming::CHUNKED,
            (false, length) => BodyFraming::Length(length.unwrap_or(0)),
        };
        let upgrade = fields.upgrade.filter(|_| fields.connection.upgrade && !self.http10);
        Ok(RequestHeader {
            length,
            body,
            persistent: fields.connection.keeps_alive(self.http10),
            upgrade,
            method_kind: if method == "HEAD" { MethodKind::Head } else { MethodKind::Other },
            http10: self.http10,
            method: self.span(method.as_bytes()),
            target,
            host,
            chunked: fields.chunked,
            connection: fields.connection,
            fields: spans,
        })
    }

    fn field(&self, name: &[u8], value: &[u8], span: &Span, fields: &mut RequestFields) -> Result<(), InvalidRequest> {
        match name.len() {
            4 if name.eq_ignore_ascii_case(b"host") => {
                let first = fields.host.replace(span.clone()).is_none();
                check(first && is_valid_host(value), invalid(400, "Host must occur once and be a host name"))?;
            }
            7 if name.eq_ignore_ascii_case(b"upgrade") => fields.upgrade = upgrade(value, span),
            10 if name.eq_ignore_ascii_case(b"connection") => fields.connection.add(value, self.span(value)),
            14 if name.eq_ignore_ascii_case(b"content-length") => {
                let first = fields.length.replace(parse_number(value).ok_or(INVALID_LENGTH)?).is_none();
                check(first, INVALID_LENGTH)?;
            }
            17 if name.eq_ignore_ascii_case(b"transfer-encoding") => {
                let valid = !fields.chunked && value.eq_ignore_ascii_case(b"chunked");
                check(valid, invalid(501, "the only supported Transfer-Encoding is chunked"))?;
                fields.chunked = true;
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the host and the target. The host of an absolute target overrides the `Host` field.
    fn target(&self, method: &str, target: &str, host: Option<Span>) -> Result<(Span, Target), InvalidRequest> {
        if method == "CONNECT" {
            return Err(invalid(405, "CONNECT is not supported"));
        }
        if target.contains('#') {
            return Err(invalid(400, "the target of the request contains a fragment"));
        }
        if host.is_none() && !self.http10 {
            return Err(invalid(400, "the request has no Host field"));
        }
        let span = |text: &str| self.span(text.as_bytes());
        if target.starts_with('/') || (target == "*" && method == "OPTIONS") {
            return Ok((host.unwrap_or(0..0), Target { span: span(target), prefix: b"" }));
        }
        let url = strip_scheme(target);
        let url = url.ok_or(invalid(400, "the target of the request must start with a slash or be an http URL"))?;
        let (authority, path) = url.split_at(url.find(['/', '?']).unwrap_or(url.len()));
        let valid = !authority.is_empty() && is_valid_host(authority.as_bytes());
        check(valid, invalid(400, "the URL of the request has no valid host"))?;
        let prefix: &[u8] = match path {
            "" if method == "OPTIONS" => b"*",
            path if path.starts_with('/') => b"",
            _ => b"/",
        };
        Ok((span(authority), Target { span: span(path), prefix }))
    }

    /// Returns the position of a part of `bytes`.
    fn span(&self, part: &[u8]) -> Span {
        let start = part.as_ptr().addr().wrapping_sub(self.bytes.as_ptr().addr());
        let end = start + part.len();
        debug_assert!(end <= self.bytes.len());
        u32::try_from(start).unwrap_or_default()..u32::try_from(end).unwrap_or_default()
    }
}

fn check(valid: bool, error: InvalidRequest) -> Result<(), InvalidRequest> {
    if valid { Ok(()) } else { Err(error) }
}

/// Ignores `h2c`: clients that speak HTTP/2 without TLS start with its preface.
fn upgrade(value: &[u8], span: &Span) -> Option<Span> {
    let supported = !value.is_empty() && !value.contains(&b',') && !value.eq_ignore_ascii_case(b"h2c");
    supported.then(|| span.clone())
}

fn strip_scheme(target: &str) -> Option<&str> {
    let (scheme, rest) = target.split_once("://")?;
    (scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https")).then_some(rest)
}

/// Accepts a name, an IPv4 address or an IPv6 address in brackets, each with an optional port. An empty host is valid (RFC 9110, section 7.2).
pub(super) fn is_valid_host(host: &[u8]) -> bool {
    let bracket = host.strip_prefix(b"[").and_then(|rest| rest.iter().position(|byte| *byte == b']'));
    let (valid_name, port) = match bracket {
        Some(end) => {
            let address = std::str::from_utf8(&host[1..=end]).ok().and_then(|text| text.parse::<Ipv6Addr>().ok());
            (address.is_some(), &host[end + 2..])
        }
        None => {
            let end = memchr::memchr(b':', host).unwrap_or(host.len());
            (host[..end].iter().all(|byte| is_name_byte(*byte)), &host[end..])
        }
    };
    let valid_port = port.is_empty() || (port[0] == b':' && port[1..].iter().all(u8::is_ascii_digit));
    valid_name && valid_port
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b".-_~%!$&'()*+=".contains(&byte)
}

/// Parses digits without a sign or spaces. Peers that speak HTTP/2 reject more than 19, even if they are zeros.
pub(crate) fn parse_number(value: &[u8]) -> Option<u64> {
    let digits = (1..=19).contains(&value.len()) && value.iter().all(u8::is_ascii_digit);
    std::str::from_utf8(value).ok().filter(|_| digits)?.parse().ok()
}
