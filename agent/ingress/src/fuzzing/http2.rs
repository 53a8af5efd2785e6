//! HTTP/2: a stream must become exactly one HTTP/1.1 message with the same content, and such a message one stream.

use std::future::poll_fn;

use bytes::Bytes;
use h2::{RecvStream, SendStream};
use http::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::executor::{beside, run_until_stalled, stream_pair};
use super::http1::{self, Circumstances, ForwardedMessage};
use super::hyper_reader::{FramedMessage, ReadingEnd};
use crate::http1::framing::BodyFraming;
use crate::http2::body::{H1ToH2Body, H2ToH1Body};
use crate::http2::header;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// Encodes a stream without any validation, and returns it with its content.
///
/// In the notation, `|` separates frames. One that starts with `D` holds data. Any other holds fields, separated by `^`, each with a space
/// after its name. The last frame ends the stream.
fn frames(notation: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let mut encoded = frame(SETTINGS, 0, 0, &[]);
    let mut content = Vec::new();
    let mut parts = notation.split(|byte| *byte == b'|').peekable();
    while let Some(part) = parts.next() {
        let end = if parts.peek().is_none() { END_STREAM } else { 0 };
        if let Some(data) = part.strip_prefix(b"D") {
            content.extend_from_slice(data);
            encoded.extend(frame(DATA, end, 1, data));
        } else {
            let block: Vec<u8> = part.split(|byte| *byte == b'^').flat_map(hpack_field).collect();
            encoded.extend(frame(HEADERS, end | END_HEADERS, 1, &block));
        }
    }
    (encoded, content)
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes a literal field without indexing (RFC 7541, section 6.2.2).
fn hpack_field(field: &[u8]) -> Vec<u8> {
    let mut parts = field.splitn(2, |byte| *byte == b' ');
    let mut encoded = vec![0];
    for text in [parts.next(), parts.next()].map(Option::unwrap_or_default) {
        encoded.push(text.len().min(127) as u8);
        if let Some(mut rest) = text.len().checked_sub(127) {
            while rest >= 128 {
                encoded.push(rest as u8 | 128);
                rest >>= 7;
            }
            encoded.push(rest as u8);
        }
        encoded.extend_from_slice(text);
    }
    encoded
}

/// Appends a stream's text. Returns `None` if the stream fails.
async fn read_text(mut body: H2ToH1Body, mut stream: RecvStream, piece: usize, text: &mut Vec<u8>) -> Option<()> {
    let mut buffer = vec![0; piece.min(1_024)];
    while !(body.is_empty() && body.is_complete()) {
        poll_fn(|cx| body.poll(cx, &mut stream)).await.ok()?;
        let count = body.read(&mut buffer);
        text.extend_from_slice(&buffer[..count]);
    }
    Some(())
}

/// Compares what the HTTP/1 parser made of a stream's text with the stream.
fn check_translation(
    forwarded: Result<(ForwardedMessage, bool), ReadingEnd>,
    text: &[u8],
    content: Option<&[u8]>,
) -> Option<ForwardedMessage> {
    let forwarded = match forwarded {
        Ok((forwarded, _)) => forwarded,
        Err(end) => {
            assert!(content.is_none() || end != ReadingEnd::NeedsMore, "incomplete: {}", text.escape_ascii());
            return None;
        }
    };
    assert_eq!(forwarded.received, text.len(), "more than one message: {}", text.escape_ascii());
    assert!(content.is_none_or(|content| content == forwarded.message.content), "{}", text.escape_ascii());
    Some(forwarded)
}

pub(super) fn check_request_from_client(notation: &[u8], circumstances: Circumstances) -> Option<ForwardedMessage> {
    let (encoded, content) = frames(notation);
    let (mut client, server) = stream_pair();
    let mut text = Vec::new();
    let ended = run_until_stalled(async {
        client.write_all(&[PREFACE, &encoded].concat()).await.ok()?;
        let mut connection = h2::server::handshake(server).await.ok()?;
        let (request, _respond) = connection.accept().await?.ok()?;
        let (parts, stream) = request.into_parts();
        let complete = stream.is_end_stream();
        let (header, chunked) = header::request_text(&parts, complete);
        let body = H2ToH1Body::new(header, chunked, complete);
        beside(connection.accept(), read_text(body, stream, circumstances.piece, &mut text)).await
    });
    let content = ended.flatten().map(|()| &content[..]);
    check_translation(http1::forward_request(&text, circumstances), &text, content)
        .inspect(http1::check_forwarded_request)
}

pub(super) fn check_response_from_app(notation: &[u8], circumstances: Circumstances) -> Option<ForwardedMessage> {
    let (encoded, content) = frames(notation);
    let (client, mut server) = stream_pair();
    let respond = async {
        // The stream must be open before its frames arrive. The request follows the preface and the settings.
        server.read_exact(&mut [0; PREFACE.len() + 10]).await?;
        server.write_all(&encoded).await
    };
    let mut text = Vec::new();
    let mut has_body = true;
    let ask = async {
        let (mut sender, connection) = h2::client::handshake(client).await.ok()?;
        let (response, _stream) = sender.send_request(empty_request(circumstances), true).ok()?;
        let receive = async {
            let (parts, stream) = response.await.ok()?.into_parts();
            has_body = !circumstances.head_request && !matches!(parts.status.as_u16(), 204 | 304);
            let body = H2ToH1Body::of_response(&parts, circumstances.head_request, stream.is_end_stream());
            read_text(body, stream, circumstances.piece, &mut text).await
        };
        beside(connection, receive).await
    };
    let ended = run_until_stalled(beside(respond, ask));
    let content = ended.flatten().map(|()| if has_body { &content[..] } else { &[] });
    check_translation(http1::forward_response(&text, circumstances), &text, content)
}

fn empty_request(circumstances: Circumstances) -> Request<()> {
    let request = Request::builder().method(if circumstances.head_request { "HEAD" } else { "GET" });
    request.uri("http://localhost/").body(()).expect("a valid request")
}

async fn send_body(framing: BodyFraming, stream: SendStream<Bytes>, mut text: &[u8]) {
    if framing.is_complete() {
        return;
    }
    let mut body = H1ToH2Body::new(framing, stream);
    while !text.is_empty() {
        let (count, _) = poll_fn(|cx| body.poll_send(cx, text)).await.expect("a forwarded body can be translated");
        text = &text[count..];
    }
    body.close().expect("the stream is open");
}

async fn receive(kind: String, mut stream: RecvStream) -> FramedMessage {
    let mut content = Vec::new();
    while let Some(data) = stream.data().await {
        let data = data.expect("a valid body");
        stream.flow_control().release_capacity(data.len()).expect("it was received");
        content.extend_from_slice(&data);
    }
    stream.trailers().await.expect("valid trailers");
    FramedMessage { kind, content }
}

pub(super) fn check_request_to_app(request: &ForwardedMessage) {
    if !request.suits_http2 {
        return;
    }
    let parsed = header::parse_request(&request.text).expect("a forwarded header can be translated").expect("complete");
    let (client, server) = stream_pair();
    let send = async {
        let (mut sender, connection) = h2::client::handshake(client).await.expect("a handshake");
        let (_response, stream) =
            sender.send_request(parsed.message, parsed.body.is_complete()).expect("a valid request");
        tokio::join!(connection, send_body(parsed.body, stream, &request.text[parsed.length..]))
    };
    let serve = async {
        let mut connection = h2::server::handshake(server).await.expect("a handshake");
        let (request, _respond) = connection.accept().await.expect("a request").expect("a valid request");
        beside(connection.accept(), receive(request.method().to_string(), request.into_body())).await
    };
    let received = run_until_stalled(beside(send, serve));
    assert_eq!(received.as_ref(), Some(&request.message), "{}", request.text.escape_ascii());
}

pub(super) fn check_response_to_client(response: &ForwardedMessage, circumstances: Circumstances) {
    if !response.suits_http2 {
        return;
    }
    let (client, server) = stream_pair();
    let serve = async {
        let mut connection = h2::server::handshake(server).await.expect("a handshake");
        let (_request, mut respond) = connection.accept().await.expect("a request").expect("a valid request");
        let mut text = &response.text[..];
        let parsed = loop {
            let parsed = header::parse_response(text, circumstances.head_request);
            let parsed = parsed.expect("a forwarded header can be translated").expect("complete");
            text = &text[parsed.length..];
            if !parsed.message.status().is_informational() {
                break parsed;
            }
            respond.send_informational(parsed.message).expect("a valid interim response");
        };
        let stream = respond.send_response(parsed.message, parsed.body.is_complete()).expect("a valid response");
        tokio::join!(connection.accept(), send_body(parsed.body, stream, text))
    };
    let ask = async {
        let (mut sender, connection) = h2::client::handshake(client).await.expect("a handshake");
        let (response, _stream) = sender.send_request(empty_request(circumstances), true).expect("a valid request");
        let read = async {
            let response = response.await.expect("a valid response");
            receive(response.status().as_u16().to_string(), response.into_body()).await
        };
        beside(connection, read).await
    };
    let received = run_until_stalled(beside(serve, ask));
    assert_eq!(received.as_ref(), Some(&response.message), "{}", response.text.escape_ascii());
}
