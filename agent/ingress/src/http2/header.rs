//! Translates headers between HTTP/2 and the text of HTTP/1.1. Requests written here pass the same strict parser as those of other clients.

use std::io;

use http::header::{CONTENT_LENGTH, CONTENT_TYPE, COOKIE, HOST, HeaderName, TE};
use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, request, response};

use crate::http1::framing::BodyFraming;
use crate::http1::hop_by_hop::is_hop_by_hop;
use crate::http1::request::{InvalidRequest, parse_number};

/// The fields that clients and apps may send, and those that the ingress adds.
const MAX_FIELDS: usize = 128 + 16;

/// Returns a request's header as text, and whether its body follows in chunks. `complete` if the request has no body.
pub(crate) fn request_text(request: &request::Parts, complete: bool) -> (Vec<u8>, bool) {
    let authority = request.uri.authority().map(|authority| authority.as_str());
    let path = match request.uri.path_and_query() {
        Some(path) => path.as_str(),
        None => authority.unwrap_or("*"),
    };
    let mut text = Vec::with_capacity(512);
    for part in [request.method.as_str(), " ", path, " HTTP/1.1\r\n"] {
        text.extend_from_slice(part.as_bytes());
    }
    if let Some(authority) = authority {
        write_field(b"host", authority.as_bytes(), &mut text);
    }
    for (name, value) in &request.headers {
        // A Host that differs from the authority is kept: the parser rejects a request with two.
        let repeated = name == HOST && authority.is_some_and(|authority| authority.as_bytes() == value.as_bytes());
        if !repeated && name != COOKIE && !is_hop_by_hop(name.as_str().as_bytes()) {
            write_field(name.as_str().as_bytes(), value.as_bytes(), &mut text);
        }
    }
    write_cookies(&request.headers, &mut text);
    let sized = request.headers.contains_key(CONTENT_LENGTH);
    let chunked = !complete && !sized;
    if chunked {
        text.extend_from_slice(b"transfer-encoding: chunked\r\n");
    } else if !sized && matches!(request.method, Method::POST | Method::PUT | Method::PATCH) {
        text.extend_from_slice(b"content-length: 0\r\n");
    }
    text.extend_from_slice(b"\r\n");
    (text, chunked)
}

/// HTTP/2 may split cookies into several fields. HTTP/1.1 has only one.
fn write_cookies(headers: &HeaderMap, text: &mut Vec<u8>) {
    let cookies: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if !cookies.is_empty() {
        write_field(b"cookie", &cookies.join(&b"; "[..]), text);
    }
}

/// Returns a response's header as text, and whether its body follows in chunks. `complete` if the response has no body.
pub(crate) fn response_text(response: &response::Parts, head_request: bool, complete: bool) -> (Vec<u8>, bool) {
    let status = response.status;
    let mut text = Vec::with_capacity(512);
    text.extend_from_slice(b"HTTP/1.1 ");
    text.extend_from_slice(status.as_str().as_bytes());
    text.push(b' ');
    text.extend_from_slice(status.canonical_reason().unwrap_or_default().as_bytes());
    text.extend_from_slice(b"\r\n");
    let without_body = head_request || has_no_body(status);
    let grpc = is_grpc(&response.headers);
    let sized = response.headers.contains_key(CONTENT_LENGTH);
    let chunked = !without_body && !complete && (!sized || grpc);
    for (name, value) in &response.headers {
        let replaced = chunked && name == CONTENT_LENGTH;
        if !replaced && !is_hop_by_hop(name.as_str().as_bytes()) {
            write_field(name.as_str().as_bytes(), value.as_bytes(), &mut text);
        }
    }
    if chunked {
        text.extend_from_slice(b"transfer-encoding: chunked\r\n");
    } else if complete && !sized && !without_body {
        text.extend_from_slice(b"content-length: 0\r\n");
    }
    text.extend_from_slice(b"\r\n");
    (text, chunked)
}

/// gRPC sends its status in trailers, so its body needs chunks.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

pub(super) fn has_no_body(status: StatusCode) -> bool {
    status.is_informational() || status == StatusCode::NO_CONTENT || status == StatusCode::NOT_MODIFIED
}

pub(crate) fn write_fields(fields: &HeaderMap, text: &mut Vec<u8>) {
    for (name, value) in fields {
        write_field(name.as_str().as_bytes(), value.as_bytes(), text);
    }
}

fn write_field(name: &[u8], value: &[u8], text: &mut Vec<u8>) {
    for part in [name, b": ", value, b"\r\n"] {
        text.extend_from_slice(part);
    }
}

fn malformed(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// A header that was parsed from its text.
pub(crate) struct ParsedHeader<T> {
    /// Size of the text in bytes.
    pub(crate) length: usize,
    pub(crate) body: BodyFraming,
    pub(crate) message: T,
}

/// `None` if the header is incomplete.
type ParseResult<T> = io::Result<Option<ParsedHeader<T>>>;

/// Rejects a host or path that HTTP/2 cannot express. HTTP/1.1 apps receive them as they are.
pub(crate) fn check_target(host: &str, path: &str) -> Result<(), InvalidRequest> {
    let valid_host = host.is_empty() || Authority::try_from(host).is_ok();
    let valid_path = path.is_empty() || PathAndQuery::try_from(path).is_ok();
    let reason = "the app speaks HTTP/2, which requires a valid URL: percent-encode special characters";
    if valid_host && valid_path { Ok(()) } else { Err(InvalidRequest { status: 400, reason }) }
}

pub(crate) fn parse_request(text: &[u8]) -> ParseResult<Request<()>> {
    const MALFORMED: &str = "the header of a request is malformed";
    let mut fields = [httparse::EMPTY_HEADER; MAX_FIELDS];
    let mut parsed = httparse::Request::new(&mut fields);
    let httparse::Status::Complete(length) = parsed.parse(text).map_err(|_| malformed(MALFORMED))? else {
        return Ok(None);
    };
    let method = Method::from_bytes(parsed.method.unwrap_or_default().as_bytes()).map_err(|_| malformed(MALFORMED))?;
    let (mut headers, framing) = parse_fields(parsed.headers)?;
    let host = headers.remove(HOST);
    let authority = host.as_ref().and_then(|host| host.to_str().ok()).filter(|host| !host.is_empty());
    let path = parsed.path.unwrap_or("/");
    let uri = Uri::builder().scheme("http").authority(authority.unwrap_or("localhost")).path_and_query(path);
    let mut request = Request::new(());
    *request.method_mut() = method;
    *request.uri_mut() = uri.build().map_err(|_| malformed(MALFORMED))?;
    // The ingress accepts trailers itself, whatever the client supports.
    headers.insert(TE, HeaderValue::from_static("trailers"));
    *request.headers_mut() = headers;
    Ok(Some(ParsedHeader { length, body: framing.unwrap_or(BodyFraming::NONE), message: request }))
}

pub(crate) fn parse_response(text: &[u8], head_request: bool) -> ParseResult<Response<()>> {
    const MALFORMED: &str = "the header of a response is malformed";
    let mut fields = [httparse::EMPTY_HEADER; MAX_FIELDS];
    let mut parsed = httparse::Response::new(&mut fields);
    let httparse::Status::Complete(length) = parsed.parse(text).map_err(|_| malformed(MALFORMED))? else {
        return Ok(None);
    };
    let status = StatusCode::from_u16(parsed.code.unwrap_or_default()).map_err(|_| malformed(MALFORMED))?;
    let (headers, framing) = parse_fields(parsed.headers)?;
    let body = if head_request || has_no_body(status) {
        BodyFraming::NONE
    } else {
        framing.unwrap_or(BodyFraming::UntilClose)
    };
    let mut response = Response::new(());
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    Ok(Some(ParsedHeader { length, body, message: response }))
}

pub(crate) fn parse_trailers(text: &[u8]) -> io::Result<HeaderMap> {
    const MALFORMED: &str = "the trailers are malformed";
    let mut fields = [httparse::EMPTY_HEADER; MAX_FIELDS];
    match httparse::parse_headers(text, &mut fields) {
        Ok(httparse::Status::Complete((_, fields))) => Ok(parse_fields(fields)?.0),
        _ => Err(malformed(MALFORMED)),
    }
}

/// Returns the fields that are forwarded, and the framing of the body if a field names it.
fn parse_fields(fields: &[httparse::Header<'_>]) -> io::Result<(HeaderMap, Option<BodyFraming>)> {
    let mut headers = HeaderMap::with_capacity(fields.len());
    let mut framing = None;
    for field in fields {
        let name =
            HeaderName::from_bytes(field.name.as_bytes()).map_err(|_| malformed("the name of a field is malformed"))?;
        if name.as_str() == "transfer-encoding" {
            framing = Some(BodyFraming::CHUNKED);
        } else if name == CONTENT_LENGTH && framing.is_none() {
            framing = parse_number(field.value).map(BodyFraming::Length);
        }
        if !is_hop_by_hop(field.name.as_bytes()) {
            let value = HeaderValue::from_bytes(field.value);
            headers.append(name, value.map_err(|_| malformed("the value of a field is malformed"))?);
        }
    }
    Ok((headers, framing))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_translated_both_ways() {
        let request = Request::post("https://a.example/x?y")
            .header("cookie", "a=1")
            .header("cookie", "b=2")
            .header("host", "a.example")
            .header("te", "trailers")
            .body(())
            .expect("a request");
        let (parts, ()) = request.into_parts();
        let (text, chunked) = request_text(&parts, false);
        let expected =
            "POST /x?y HTTP/1.1\r\nhost: a.example\r\ncookie: a=1; b=2\r\ntransfer-encoding: chunked\r\n\r\n";
        assert_eq!((String::from_utf8_lossy(&text).as_ref(), chunked), (expected, true));
        let ParsedHeader { length, body, message: request } =
            parse_request(&text).expect("well-formed").expect("complete");
        assert_eq!((length, body, request.method()), (text.len(), BodyFraming::CHUNKED, &Method::POST));
        assert_eq!(
            (request.uri().to_string().as_str(), request.headers()["te"].as_bytes()),
            ("http://a.example/x?y", &b"trailers"[..])
        );
        let (text, chunked) = request_text(&parts, true);
        assert!(!chunked && text.ends_with(b"content-length: 0\r\n\r\n"));
    }

    #[test]
    fn a_response_has_trailers_only_with_chunks() {
        let of = |length: bool, grpc: bool| {
            let mut response = Response::builder();
            response = if length { response.header("content-length", "5") } else { response };
            response = if grpc { response.header("content-type", "application/grpc+proto") } else { response };
            let (parts, ()) = response.body(()).expect("a response").into_parts();
            response_text(&parts, false, false).1
        };
        assert_eq!([of(false, false), of(true, false), of(true, true)], [true, false, true]);
        let trailers = parse_trailers(b"grpc-status: 0\r\n\r\n").expect("well-formed");
        assert_eq!(trailers["grpc-status"], "0");
    }
}
