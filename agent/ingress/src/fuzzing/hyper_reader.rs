//! Reads HTTP/1 messages with hyper, as the second opinion on where they end.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;

use http::{Request, Response};
use hyper::body::{Body, Incoming};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::executor::{beside, run_until_stalled, stream_pair};

/// More than the ingress forwards.
const MAX_FIELDS: usize = 200;

/// What two readers of a complete message must agree on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FramedMessage {
    /// The method or the status.
    pub(super) kind: String,
    pub(super) content: Vec<u8>,
}

/// Why a reader found no further message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReadingEnd {
    NeedsMore,
    /// The connection carries no further message.
    Closed,
    Rejected(String),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Reading {
    pub(super) messages: Vec<FramedMessage>,
    pub(super) end: ReadingEnd,
}

impl Reading {
    /// One reader may reject what the other accepts. But it must not find another end of a message, or wait for more of it.
    pub(super) fn assert_agrees(&self, other: &Self) {
        let (shorter, longer) = if self.messages.len() < other.messages.len() { (self, other) } else { (other, self) };
        let misses_an_end = shorter.messages.len() < longer.messages.len() && shorter.end == ReadingEnd::NeedsMore;
        assert!(longer.messages.starts_with(&shorter.messages) && !misses_an_end, "{self:?} differs from {other:?}");
    }
}

pub(super) fn read_requests(bytes: &[u8]) -> Reading {
    let messages = RefCell::new(Vec::new());
    let serve = hyper::service::service_fn(|request: Request<Incoming>| async {
        let kind = request.method().to_string();
        let content = read_content(request.into_body()).await?;
        messages.borrow_mut().push(FramedMessage { kind, content });
        Ok::<_, hyper::Error>(Response::new(String::new()))
    });
    let (mut client, server) = stream_pair();
    let end = run_until_stalled(async {
        client.write_all(bytes).await.expect("the stream is open");
        let mut builder = hyper::server::conn::http1::Builder::new();
        builder.max_headers(MAX_FIELDS).serve_connection(TokioIo::new(server), serve).await
    });
    Reading { messages: messages.take(), end: reading_end(end) }
}

/// Reads the final response to one request. With `closes`, the connection ends after the bytes.
pub(super) fn read_response(bytes: &[u8], head_request: bool, closes: bool) -> Reading {
    let mut messages = Vec::new();
    let (client, mut server) = stream_pair();
    let respond = async {
        // hyper rejects a response that precedes its request.
        server.read_u8().await.expect("hyper sends the request");
        server.write_all(bytes).await.expect("the stream is open");
        if closes {
            server.shutdown().await.expect("the stream is open");
        }
    };
    let ask = async {
        let mut builder = hyper::client::conn::http1::Builder::new();
        builder.max_headers(MAX_FIELDS).allow_spaces_after_header_name_in_responses(true);
        let (mut sender, connection) = builder.handshake(TokioIo::new(client)).await?;
        let request = Request::builder().method(if head_request { "HEAD" } else { "GET" }).body(String::new());
        let receive = async {
            let response = sender.send_request(request.expect("a valid request")).await?;
            let kind = response.status().as_u16().to_string();
            messages.push(FramedMessage { kind, content: read_content(response.into_body()).await? });
            Ok(())
        };
        beside(connection, receive).await
    };
    let end = reading_end(run_until_stalled(beside(respond, ask)));
    Reading { messages, end }
}

async fn read_content(mut body: Incoming) -> hyper::Result<Vec<u8>> {
    let mut content = Vec::new();
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        content.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    Ok(content)
}

fn reading_end(result: Option<hyper::Result<()>>) -> ReadingEnd {
    match result {
        None => ReadingEnd::NeedsMore,
        Some(Ok(())) => ReadingEnd::Closed,
        Some(Err(error)) => ReadingEnd::Rejected(format!("{error:?}")),
    }
}
