//! A stream of a client that speaks HTTP/2. It returns the request as HTTP/1.1 text and accepts the response as such.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::Request;

use super::body::{H1ToH2Body, H2ToH1Body, poll_each};
use super::header::{self, ParsedHeader};
use crate::connections::deadline;
use crate::connections::deadline::{CloseMode, Deadline, Expiring};
use crate::connections::stream::ByteStream;

/// Largest response header. Those of apps are smaller, because the ingress limits and rewrites them.
const MAX_RESPONSE_HEADER: usize = 64 << 10;

pub(super) struct ClientH2Stream {
    request: RefCell<(H2ToH1Body, RecvStream)>,
    response: RefCell<ResponseState>,
    head_request: bool,
    grpc: bool,
    /// The client cancelled the request before a response had started.
    cancelled: Cell<bool>,
    /// Counts the cancelled requests of the connection that are still being served.
    abandoned: Rc<Cell<usize>>,
    /// The rest of the request is not read any more.
    read_closed: Cell<bool>,
    deadline: Deadline,
    waker: RefCell<Option<Waker>>,
}

enum ResponseState {
    /// Contains the received part of the header.
    Header(Vec<u8>, SendResponse<Bytes>),
    Body(H1ToH2Body),
    Complete,
}

impl ClientH2Stream {
    pub(super) fn new(
        request: Request<RecvStream>,
        respond: SendResponse<Bytes>,
        abandoned: Rc<Cell<usize>>,
    ) -> Rc<Self> {
        let (parts, body) = request.into_parts();
        let complete = body.is_end_stream();
        let (text, chunked) = header::request_text(&parts, complete);
        let stream = Rc::new(Self {
            request: RefCell::new((H2ToH1Body::new(text, chunked, complete), body)),
            response: RefCell::new(ResponseState::Header(Vec::new(), respond)),
            head_request: parts.method == http::Method::HEAD,
            grpc: header::is_grpc(&parts.headers),
            cancelled: Cell::new(false),
            abandoned,
            read_closed: Cell::new(false),
            deadline: Deadline::default(),
            waker: RefCell::default(),
        });
        deadline::register(&stream);
        stream
    }

    pub(super) fn is_grpc(&self) -> bool {
        self.grpc
    }

    pub(super) fn was_cancelled(&self) -> bool {
        self.cancelled.get()
    }

    /// Waits for a reset after the request was received completely. The client still waits for the response.
    fn poll_reset(&self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let reset = match &mut *self.response.borrow_mut() {
            ResponseState::Header(_, respond) => respond.poll_reset(cx),
            ResponseState::Body(body) => body.stream().poll_reset(cx),
            ResponseState::Complete => return Poll::Ready(Ok(0)),
        };
        reset.map(|reset| Err(self.failed(reset.map_or_else(|error| error, |_| Reason::CANCEL.into()))))
    }

    fn failed(&self, error: h2::Error) -> io::Error {
        let is_cancelled = matches!(*self.response.borrow(), ResponseState::Header(..)) && error.reason().is_some();
        if is_cancelled && !self.cancelled.replace(true) {
            self.abandoned.set(self.abandoned.get() + 1);
        }
        io::Error::other(error)
    }

    fn is_read_closed(&self) -> bool {
        self.read_closed.get() || matches!(*self.response.borrow(), ResponseState::Complete)
    }
}

impl Expiring for ClientH2Stream {
    fn deadline(&self) -> &Deadline {
        &self.deadline
    }

    fn close(&self, mode: CloseMode) {
        self.read_closed.set(true);
        if mode == CloseMode::Both {
            match &mut *self.response.borrow_mut() {
                ResponseState::Header(_, respond) => respond.send_reset(Reason::INTERNAL_ERROR),
                ResponseState::Body(body) => body.stream().send_reset(Reason::INTERNAL_ERROR),
                ResponseState::Complete => {}
            }
        }
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }
}

impl ByteStream for Rc<ClientH2Stream> {
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_recv(cx, &mut []).map_ok(|_| ())
    }

    fn poll_recv(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        if self.is_read_closed() {
            return Poll::Ready(Ok(0));
        }
        let (text, stream) = &mut *self.request.borrow_mut();
        let polled = match text.poll(cx, stream) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(self.failed(error))),
            Poll::Ready(Ok(())) if text.is_empty() && text.is_complete() => self.poll_reset(cx),
            Poll::Ready(Ok(())) => Poll::Ready(Ok(text.read(into))),
            Poll::Pending => Poll::Pending,
        };
        if polled.is_pending() {
            *self.waker.borrow_mut() = Some(cx.waker().clone());
        }
        polled
    }

    fn poll_send(&self, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let mut response = self.response.borrow_mut();
        poll_each(parts, |part| response.poll_send(cx, part, self.head_request))
    }

    fn poll_close(&self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut response = self.response.borrow_mut();
        if let ResponseState::Body(body) = &mut *response {
            body.close()?;
        }
        *response = ResponseState::Complete;
        Poll::Ready(Ok(()))
    }

    fn expiring(&self) -> &dyn Expiring {
        &**self
    }
}

impl ResponseState {
    fn poll_send(&mut self, cx: &mut Context<'_>, text: &[u8], head_request: bool) -> Poll<io::Result<usize>> {
        match self {
            Self::Complete => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
            Self::Body(body) => {
                let (count, complete) = ready!(body.poll_send(cx, text))?;
                if complete {
                    *self = Self::Complete;
                }
                Poll::Ready(Ok(count))
            }
            Self::Header(received, _) if received.len() > MAX_RESPONSE_HEADER => {
                Poll::Ready(Err(io::ErrorKind::InvalidData.into()))
            }
            Self::Header(received, respond) => {
                let before = received.len();
                received.extend_from_slice(text);
                let Some(parsed) = header::parse_response(received, head_request)? else {
                    return Poll::Ready(Ok(text.len()));
                };
                let ParsedHeader { length, body: framing, message: response } = parsed;
                received.clear();
                if response.status().is_informational() {
                    respond.send_informational(response).map_err(io::Error::other)?;
                } else {
                    let complete = framing.is_complete();
                    let stream = respond.send_response(response, complete).map_err(io::Error::other)?;
                    *self = if complete { Self::Complete } else { Self::Body(H1ToH2Body::new(framing, stream)) };
                }
                Poll::Ready(Ok(length - before))
            }
        }
    }
}
