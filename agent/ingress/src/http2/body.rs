//! Translates bodies between DATA frames and the text of HTTP/1.1.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, response};

use super::header;
use crate::http1::framing::BodyFraming;

/// A message received in frames and read as text.
#[derive(Default)]
pub(crate) struct H2ToH1Body {
    unread: VecDeque<Bytes>,
    chunked: bool,
    complete: bool,
}

impl H2ToH1Body {
    /// Starts with a header. `complete` if no body follows.
    pub(crate) fn new(header: Vec<u8>, chunked: bool, complete: bool) -> Self {
        Self { unread: VecDeque::from([Bytes::from(header)]), chunked, complete }
    }

    /// Starts with the header of a final response. `complete` if its stream has ended.
    pub(crate) fn of_response(response: &response::Parts, head_request: bool, complete: bool) -> Self {
        let (header, chunked) = header::response_text(response, head_request, complete);
        // Data that the app sends nevertheless would follow the end of the response.
        Self::new(header, chunked, complete || head_request || header::has_no_body(response.status))
    }

    /// Appends the header of an interim response.
    pub(crate) fn push(&mut self, header: Vec<u8>) {
        self.unread.push_back(Bytes::from(header));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.unread.is_empty()
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.complete
    }

    pub(crate) fn read(&mut self, into: &mut [u8]) -> usize {
        let mut filled = 0;
        while let Some(part) = self.unread.front_mut().filter(|_| filled < into.len()) {
            let count = part.len().min(into.len() - filled);
            part.copy_to_slice(&mut into[filled..filled + count]);
            filled += count;
            if part.is_empty() {
                self.unread.pop_front();
            }
        }
        filled
    }

    /// Ready when there is text to read or the message is complete.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, stream: &mut RecvStream) -> Poll<Result<(), h2::Error>> {
        while self.unread.is_empty() && !self.complete {
            match ready!(stream.poll_data(cx)).transpose()? {
                Some(data) => self.add_data(data, stream)?,
                None => {
                    let trailers = ready!(stream.poll_trailers(cx))?;
                    self.finish(trailers);
                }
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Keeps at most one frame. The flow-control window limits what else the peer may send.
    fn add_data(&mut self, data: Bytes, stream: &mut RecvStream) -> Result<(), h2::Error> {
        stream.flow_control().release_capacity(data.len())?;
        if data.is_empty() {
            return Ok(());
        }
        if self.chunked {
            let size = Bytes::from(format!("{:x}\r\n", data.len()));
            self.unread.extend([size, data, Bytes::from_static(b"\r\n")]);
        } else {
            self.unread.push_back(data);
        }
        Ok(())
    }

    fn finish(&mut self, trailers: Option<HeaderMap>) {
        self.complete = true;
        if self.chunked {
            let mut text = b"0\r\n".to_vec();
            header::write_fields(&trailers.unwrap_or_default(), &mut text);
            text.extend_from_slice(b"\r\n");
            self.unread.push_back(text.into());
        }
    }
}

/// A body received as text and sent in frames.
pub(crate) struct H1ToH2Body {
    framing: BodyFraming,
    trailers: Vec<u8>,
    stream: SendStream<Bytes>,
}

impl H1ToH2Body {
    pub(crate) fn new(framing: BodyFraming, stream: SendStream<Bytes>) -> Self {
        debug_assert!(!framing.is_complete(), "an empty body is sent with the header");
        Self { framing, trailers: Vec::new(), stream }
    }

    pub(crate) fn stream(&mut self) -> &mut SendStream<Bytes> {
        &mut self.stream
    }

    pub(crate) fn into_stream(self) -> SendStream<Bytes> {
        self.stream
    }

    /// Sends a part of the text, and the end of the stream after the last one. Returns how many bytes were taken, and whether the body is
    /// complete.
    pub(crate) fn poll_send(&mut self, cx: &mut Context<'_>, text: &[u8]) -> Poll<io::Result<(usize, bool)>> {
        let (mut framing, trailers_before) = (self.framing, self.trailers.len());
        let invalid = |_| io::Error::new(io::ErrorKind::InvalidData, "the chunked encoding is malformed");
        let (mut taken, mut data) = framing.take_data(text, &mut self.trailers).map_err(invalid)?;
        if !data.is_empty() {
            let capacity = match poll_capacity(cx, &mut self.stream, data.len()) {
                Poll::Ready(capacity) => capacity?,
                Poll::Pending => {
                    self.trailers.truncate(trailers_before);
                    return Poll::Pending;
                }
            };
            if capacity < data.len() {
                framing = self.framing;
                let fitting = &text[..data.start + capacity];
                (taken, data) = framing.take_data(fitting, &mut self.trailers).map_err(invalid)?;
            }
        }
        self.framing = framing;
        let complete = framing.is_complete();
        let ends = complete && self.trailers.len() <= b"\r\n".len();
        if !data.is_empty() || ends {
            let data = Bytes::copy_from_slice(&text[data]);
            self.stream.send_data(data, ends).map_err(io::Error::other)?;
        }
        if complete && !ends {
            let trailers = header::parse_trailers(&self.trailers)?;
            self.stream.send_trailers(trailers).map_err(io::Error::other)?;
        }
        Poll::Ready(Ok((taken, complete)))
    }

    /// Handles the end of the text. It completes only a body without length and chunks.
    pub(crate) fn close(&mut self) -> io::Result<()> {
        if self.framing == BodyFraming::UntilClose {
            self.stream.send_data(Bytes::new(), true).map_err(io::Error::other)?;
        }
        Ok(())
    }
}

/// Waits until the peer accepts data. Returns how many of the `wanted` bytes, at least one.
pub(crate) fn poll_capacity(
    cx: &mut Context<'_>,
    stream: &mut SendStream<Bytes>,
    wanted: usize,
) -> Poll<io::Result<usize>> {
    stream.reserve_capacity(wanted);
    loop {
        match stream.capacity() {
            0 => match ready!(stream.poll_capacity(cx)) {
                Some(capacity) => drop(capacity.map_err(io::Error::other)?),
                None => return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
            },
            capacity => return Poll::Ready(Ok(capacity.min(wanted))),
        }
    }
}

/// Sends the parts in order with `send`, which may take a part of its argument. Pending only if nothing was sent.
pub(crate) fn poll_each(
    parts: &[IoSlice<'_>],
    mut send: impl FnMut(&[u8]) -> Poll<io::Result<usize>>,
) -> Poll<io::Result<usize>> {
    let mut sent = 0;
    for part in parts {
        let mut rest = &part[..];
        while !rest.is_empty() {
            let count = match send(rest) {
                Poll::Pending if sent > 0 => return Poll::Ready(Ok(sent)),
                polled => ready!(polled)?,
            };
            sent += count;
            rest = &rest[count..];
        }
    }
    Poll::Ready(Ok(sent))
}
