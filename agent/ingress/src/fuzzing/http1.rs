//! HTTP/1: the ingress and hyper must find the same messages in what the ingress receives, and hyper must accept what it forwards.

use std::net::IpAddr;

use super::hyper_reader::{self, FramedMessage, Reading, ReadingEnd};
use crate::http1::forwarded::SenderTrust;
use crate::http1::framing::{BodyFraming, InvalidChunk};
use crate::http1::request::{ClientInfo, MethodKind, RequestHeader};
use crate::http1::response::{ResponseContext, ResponseHeader};

/// What the handling of a message depends on, besides its bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Circumstances {
    /// Bodies arrive in pieces of this size.
    pub(super) piece: usize,
    pub(super) head_request: bool,
    pub(super) http10_client: bool,
    trust: SenderTrust,
}

impl Circumstances {
    pub(super) fn split(input: &[u8]) -> (Self, &[u8]) {
        let (bits, rest) = input.split_first().map_or((0, input), |(first, rest)| (usize::from(*first), rest));
        let circumstances = Self {
            piece: [usize::MAX, 1, 2, 7][bits & 3],
            head_request: bits & 4 != 0,
            http10_client: bits & 8 != 0,
            trust: [SenderTrust::Untrusted, SenderTrust::SameTenant, SenderTrust::Proxy][(bits >> 4) % 3],
        };
        (circumstances, rest)
    }
}

/// A complete message as the ingress forwards it.
pub(super) struct ForwardedMessage {
    pub(super) message: FramedMessage,
    pub(super) text: Vec<u8>,
    /// The bytes of the input that it took.
    pub(super) received: usize,
    /// The ingress would give it to a peer that speaks HTTP/2.
    pub(super) suits_http2: bool,
}

struct ReceivedBody {
    length: usize,
    content: Vec<u8>,
}

/// Reads a body with each method of [`BodyFraming`]. Returns `None` if it is incomplete.
fn read_body(framing: BodyFraming, bytes: &[u8], piece: usize) -> Result<Option<ReceivedBody>, InvalidChunk> {
    let mut at_once = framing;
    let part = at_once.take_part(bytes);
    let mut in_pieces = framing;
    let mut content = Vec::new();
    let length = bytes.chunks(piece).map(|piece| in_pieces.take_content(piece, &mut content)).sum::<Result<usize, _>>();
    assert_eq!(part.map(|part| (part.length, part.content_length)), length.map(|length| (length, content.len())));
    let length = length?;
    assert_eq!(at_once, in_pieces);
    Ok((at_once.is_complete() || at_once == BodyFraming::UntilClose).then_some(ReceivedBody { length, content }))
}

fn rejected(reason: impl std::fmt::Debug) -> ReadingEnd {
    ReadingEnd::Rejected(format!("{reason:?}"))
}

/// Returns the first request, and whether another may follow.
pub(super) fn forward_request(
    bytes: &[u8],
    circumstances: Circumstances,
) -> Result<(ForwardedMessage, bool), ReadingEnd> {
    let header = RequestHeader::parse(bytes).map_err(rejected)?.ok_or(ReadingEnd::NeedsMore)?;
    assert!(matches!(RequestHeader::parse(&bytes[..header.length - 1]), Ok(None)), "a part of a header is no error");
    let client =
        ClientInfo { address: IpAddr::from([192, 0, 2, 1]), tls: false, grpc: false, trust: circumstances.trust };
    let mut text = Vec::new();
    header.write(bytes, client, None, &mut text);
    let kind = check_request_header(&text, circumstances.trust);
    let rest = &bytes[header.length..];
    let body = read_body(header.body, rest, circumstances.piece).map_err(rejected)?.ok_or(ReadingEnd::NeedsMore)?;
    text.extend_from_slice(&rest[..body.length]);
    let request = ForwardedMessage {
        message: FramedMessage { kind, content: body.content },
        text,
        received: header.length + body.length,
        suits_http2: crate::http2::check_target(header.host(bytes), header.path(bytes)).is_ok(),
    };
    Ok((request, header.persistent && header.upgrade.is_none()))
}

/// Checks that no sender can repeat or remove the fields that the ingress writes. Returns the method.
fn check_request_header(text: &[u8], trust: SenderTrust) -> String {
    let mut fields = [httparse::EMPTY_HEADER; 200];
    let mut parsed = httparse::Request::new(&mut fields);
    assert_eq!((parsed.parse(text), parsed.version), (Ok(httparse::Status::Complete(text.len())), Some(1)));
    let only = |name: &str| {
        let named: Vec<_> = parsed.headers.iter().filter(|field| field.name.eq_ignore_ascii_case(name)).collect();
        assert_eq!(named.len(), 1, "{name}");
        String::from_utf8_lossy(named[0].value).into_owned()
    };
    let [_, addresses, proto, _, forwarded] =
        ["host", "x-forwarded-for", "x-forwarded-proto", "x-forwarded-host", "forwarded"].map(only);
    assert_eq!(addresses.rsplit(", ").next(), Some("192.0.2.1"));
    let own = if trust == SenderTrust::Proxy { forwarded.rsplit(", ").next().unwrap_or_default() } else { &forwarded };
    assert!(own.starts_with("for=192.0.2.1;") && own.split([';', ',', '"']).count() == 5, "{forwarded}");
    assert!(trust != SenderTrust::Untrusted || proto == "http");
    parsed.method.unwrap_or_default().to_owned()
}

pub(super) fn check_requests(bytes: &[u8], circumstances: Circumstances) -> Vec<ForwardedMessage> {
    let mut requests = Vec::new();
    let mut rest = bytes;
    let end = loop {
        let (request, persistent) = match forward_request(rest, circumstances) {
            Ok(forwarded) => forwarded,
            Err(end) => break end,
        };
        rest = &rest[request.received..];
        check_forwarded_request(&request);
        requests.push(request);
        if !persistent {
            break ReadingEnd::Closed;
        }
    };
    let messages = requests.iter().map(|request| request.message.clone()).collect();
    Reading { messages, end }.assert_agrees(&hyper_reader::read_requests(bytes));
    requests
}

/// Checks that an app finds exactly this request, and the next one on its connection where it starts.
pub(super) fn check_forwarded_request(request: &ForwardedMessage) {
    let next = FramedMessage { kind: "NEXT".to_owned(), content: Vec::new() };
    let read = hyper_reader::read_requests(&[&request.text[..], b"NEXT / HTTP/1.1\r\n\r\n"].concat());
    // hyper rejects some targets that other servers accept.
    let rejects_target = matches!(&read.end, ReadingEnd::Rejected(reason) if reason.contains("Parse(Uri"));
    let expected = if rejects_target { Vec::new() } else { vec![request.message.clone(), next] };
    assert_eq!(read.messages, expected, "{:?} in {}", read.end, request.text.escape_ascii());
}

/// Returns the final response with the interim ones before it, and whether only the end of the app's connection ends it.
pub(super) fn forward_response(
    bytes: &[u8],
    circumstances: Circumstances,
) -> Result<(ForwardedMessage, bool), ReadingEnd> {
    let method = if circumstances.head_request { MethodKind::Head } else { MethodKind::Other };
    let context = ResponseContext { method, http10: circumstances.http10_client, keep_alive: true, upgrade: false };
    let mut text = Vec::new();
    let mut rest = bytes;
    let (header, keep_alive) = loop {
        let parsed = ResponseHeader::rewrite(rest, context, &mut text).map_err(rejected)?;
        let (header, keep_alive) = parsed.ok_or(ReadingEnd::NeedsMore)?;
        rest = &rest[header.length..];
        if header.status >= 200 {
            break (header, keep_alive);
        }
    };
    let body = read_body(header.body, rest, circumstances.piece).map_err(rejected)?.ok_or(ReadingEnd::NeedsMore)?;
    text.extend_from_slice(if header.removes_chunks { &body.content } else { &rest[..body.length] });
    let response = ForwardedMessage {
        message: FramedMessage { kind: header.status.to_string(), content: body.content },
        text,
        received: bytes.len() - rest.len() + body.length,
        suits_http2: !circumstances.http10_client,
    };
    check_hyper_ends_with(&response.text, &response.message, circumstances, !keep_alive, true);
    Ok((response, header.body == BodyFraming::UntilClose))
}

/// Checks that hyper finds this response, and needs all of its bytes.
fn check_hyper_ends_with(
    bytes: &[u8],
    message: &FramedMessage,
    circumstances: Circumstances,
    closes: bool,
    must_accept: bool,
) {
    let read = hyper_reader::read_response(bytes, circumstances.head_request, closes);
    if must_accept || !matches!(read.end, ReadingEnd::Rejected(_)) {
        assert_eq!(read.messages, std::slice::from_ref(message), "{:?} in {}", read.end, bytes.escape_ascii());
    }
    let early = hyper_reader::read_response(&bytes[..bytes.len() - 1], circumstances.head_request, false);
    assert_eq!(early.messages, [], "hyper ends earlier in {}", bytes.escape_ascii());
}

pub(super) fn check_response(bytes: &[u8], circumstances: Circumstances) -> Option<ForwardedMessage> {
    match forward_response(bytes, circumstances) {
        Ok((response, until_close)) => {
            check_hyper_ends_with(&bytes[..response.received], &response.message, circumstances, until_close, false);
            Some(response)
        }
        Err(end) => {
            let read = hyper_reader::read_response(bytes, circumstances.head_request, false);
            Reading { messages: Vec::new(), end }.assert_agrees(&read);
            None
        }
    }
}
