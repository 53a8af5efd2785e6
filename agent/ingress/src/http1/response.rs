//! The header of a replica's response: parsed as strictly as a request's, and rewritten for the client.

use std::mem::MaybeUninit;

use super::framing::BodyFraming;
use super::hop_by_hop::{ConnectionOptions, is_hop_by_hop};
use super::request::{MAX_HEADER_SIZE, MethodKind, parse_number};
use crate::responses::date::write_date;

const MAX_FIELDS: usize = 128;

/// The replica's response is not valid HTTP. Contains the reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InvalidResponse(pub(crate) &'static str);

#[derive(Debug)]
pub(crate) struct ResponseHeader {
    /// Size of the received header in bytes.
    pub(crate) length: usize,
    pub(crate) status: u16,
    pub(crate) body: BodyFraming,
    /// The body has chunks, which the client does not understand. It gets their content, and then the end of the connection.
    pub(crate) removes_chunks: bool,
    /// The replica's connection may be reused.
    pub(crate) persistent: bool,
}

/// Properties of the request that its response depends on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ResponseContext {
    pub(crate) method: MethodKind,
    /// The client speaks HTTP/1.0: it does not understand chunks, and keeps its connection only when told so.
    pub(crate) http10: bool,
    /// The client's connection may serve another request, unless the response prevents it.
    pub(crate) keep_alive: bool,
    /// The client asked for another protocol.
    pub(crate) upgrade: bool,
}

impl ResponseHeader {
    /// Parses the header at the start of `bytes` and appends it to `into`, rewritten for the client. Returns `None` if it is incomplete.
    /// The second value tells whether the client's connection may serve another request.
    pub(crate) fn rewrite(
        bytes: &[u8],
        context: ResponseContext,
        into: &mut Vec<u8>,
    ) -> Result<Option<(Self, bool)>, InvalidResponse> {
        let mut fields = [const { MaybeUninit::uninit() }; MAX_FIELDS];
        let mut parsed = httparse::Response::new(&mut []);
        let mut parser = httparse::ParserConfig::default();
        // A proxy removes such spaces (RFC 9112, section 5.1).
        parser.allow_spaces_after_header_name_in_responses(true);
        let length = match parser.parse_response_with_uninit_headers(&mut parsed, bytes, &mut fields) {
            Ok(httparse::Status::Complete(length)) if length <= MAX_HEADER_SIZE => length,
            Ok(httparse::Status::Partial) if bytes.len() < MAX_HEADER_SIZE => return Ok(None),
            Ok(_) | Err(httparse::Error::TooManyHeaders) => {
                return Err(InvalidResponse("the header of its response is too large"));
            }
            Err(_) => return Err(InvalidResponse("the header of its response is malformed")),
        };
        let status = parsed.code.unwrap_or_default();
        if status < 100 {
            return Err(InvalidResponse("the status of its response is below 100"));
        }
        let fields = ResponseFields::parse(parsed.headers, bytes)?;
        if status == 101 && !context.upgrade {
            return Err(InvalidResponse("it switched the protocol without being asked"));
        }
        let body = body_framing(status, context.method, &fields);
        let http10 = parsed.version == Some(0);
        // HTTP/1.0 has no chunks, so the app may see another end of this response (RFC 9112, section 6.1).
        let has_clear_end = body != BodyFraming::UntilClose && !(http10 && fields.chunked);
        let persistent = fields.connection.keeps_alive(http10) && has_clear_end;
        let removes_chunks = context.http10 && matches!(body, BodyFraming::Chunked(_));
        let keep_alive = context.keep_alive && body != BodyFraming::UntilClose && !removes_chunks;
        write_status(status, parsed.reason.unwrap_or_default(), into);
        write_fields(parsed.headers, &fields, bytes, status, into);
        if fields.chunked && !context.http10 && !forbids_framing(status) {
            into.extend_from_slice(b"Transfer-Encoding: chunked\r\n");
        }
        if status >= 200 && !fields.date {
            write_date(into); // RFC 9110, section 6.6.1
        }
        if status >= 200 {
            write_connection(context, keep_alive, into);
        } else if status == 101 {
            into.extend_from_slice(b"Connection: Upgrade\r\n");
        }
        into.extend_from_slice(b"\r\n");
        Ok(Some((Self { length, status, body, removes_chunks, persistent }, keep_alive)))
    }
}

/// Responses to HEAD and some statuses have no body, whatever length their header names.
fn body_framing(status: u16, method: MethodKind, fields: &ResponseFields) -> BodyFraming {
    match (status, method) {
        (100..200 | 204 | 304, _) | (_, MethodKind::Head) => BodyFraming::NONE,
        _ if fields.chunked => BodyFraming::CHUNKED,
        _ => fields.length.map_or(BodyFraming::UntilClose, BodyFraming::Length),
    }
}

#[derive(Default)]
struct ResponseFields {
    length: Option<u64>,
    chunked: bool,
    date: bool,
    connection: ConnectionOptions,
}

impl ResponseFields {
    fn parse(fields: &[httparse::Header<'_>], bytes: &[u8]) -> Result<Self, InvalidResponse> {
        let mut parsed = Self::default();
        for field in fields {
            let (name, value) = (field.name.as_bytes(), field.value);
            match name.len() {
                4 if name.eq_ignore_ascii_case(b"date") => parsed.date = true,
                10 if name.eq_ignore_ascii_case(b"connection") => {
                    let start = value.as_ptr().addr().wrapping_sub(bytes.as_ptr().addr());
                    let start = u32::try_from(start).unwrap_or_default();
                    parsed.connection.add(value, start..start + u32::try_from(value.len()).unwrap_or_default());
                }
                14 if name.eq_ignore_ascii_case(b"content-length") => {
                    let length = parse_number(value).ok_or(InvalidResponse("its Content-Length is not a number"))?;
                    if parsed.length.replace(length).is_some_and(|before| before != length) {
                        return Err(InvalidResponse("it has two different Content-Length fields"));
                    }
                }
                17 if name.eq_ignore_ascii_case(b"transfer-encoding") => {
                    if parsed.chunked || !value.eq_ignore_ascii_case(b"chunked") {
                        return Err(InvalidResponse("its Transfer-Encoding is not supported"));
                    }
                    parsed.chunked = true;
                }
                _ => {}
            }
        }
        Ok(parsed)
    }
}

fn write_status(status: u16, reason: &str, into: &mut Vec<u8>) {
    into.extend_from_slice(b"HTTP/1.1 ");
    into.extend_from_slice(&[status / 100 % 10, status / 10 % 10, status % 10].map(|digit| digit as u8 + b'0'));
    into.push(b' ');
    into.extend_from_slice(reason.as_bytes());
    into.extend_from_slice(b"\r\n");
}

/// Tells whether a response has neither `Content-Length` nor `Transfer-Encoding` (RFC 9110, section 8.6, and RFC 9112, section 6.1).
fn forbids_framing(status: u16) -> bool {
    status < 200 || status == 204
}

/// Omits `Content-Length` beside chunks, which override it: another reader might prefer the length.
fn write_fields(
    fields: &[httparse::Header<'_>],
    parsed: &ResponseFields,
    bytes: &[u8],
    status: u16,
    into: &mut Vec<u8>,
) {
    let mut length_written = parsed.chunked || forbids_framing(status);
    for field in fields {
        let name = field.name.as_bytes();
        let is_length = name.len() == 14 && name.eq_ignore_ascii_case(b"content-length");
        let is_upgrade = name.len() == 7 && name.eq_ignore_ascii_case(b"upgrade");
        if (is_length && length_written)
            || (is_hop_by_hop(name) && !(is_upgrade && status == 101))
            || parsed.connection.names(name, bytes)
        {
            continue;
        }
        length_written |= is_length;
        for part in [name, b": ", field.value, b"\r\n"] {
            into.extend_from_slice(part);
        }
    }
}

fn write_connection(context: ResponseContext, keep_alive: bool, into: &mut Vec<u8>) {
    match (keep_alive, context.http10) {
        (true, false) => {}
        (true, true) => into.extend_from_slice(b"Connection: keep-alive\r\n"),
        (false, _) => into.extend_from_slice(b"Connection: close\r\n"),
    }
}
