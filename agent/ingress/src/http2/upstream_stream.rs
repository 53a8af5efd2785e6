//! A stream to an app that speaks HTTP/2. It accepts a request as HTTP/1.1 text and returns the response as such.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, RecvStream};

use super::body::{H1ToH2Body, H2ToH1Body, poll_each};
use super::header::{self, ParsedHeader};
use super::pool::StreamSlot;
use crate::connections::deadline;
use crate::connections::deadline::{CloseMode, Deadline, Expiring};
use crate::connections::stream::ByteStream;

pub(crate) struct UpstreamH2Stream {
    request: RefCell<RequestState>,
    response: RefCell<ResponseState>,
    head_request: Cell<bool>,
    /// The app reported that it did not process the request.
    refused: Cell<bool>,
    closed: Cell<bool>,
    deadline: Deadline,
    waker: RefCell<Option<Waker>>,
    _slot: StreamSlot,
}

enum RequestState {
    /// Contains the received part of the header.
    Header(Vec<u8>, SendRequest<Bytes>),
    Body(H1ToH2Body),
    /// Contains the stream, which may still be reset.
    Sent(Option<h2::SendStream<Bytes>>),
}

enum ResponseState {
    /// The request was not sent yet.
    NotRequested,
    /// Waiting for the header. Interim responses are already available as text.
    Header(ResponseFuture, H2ToH1Body),
    Body(H2ToH1Body, RecvStream),
}

impl UpstreamH2Stream {
    pub(super) fn new(connection: SendRequest<Bytes>, slot: StreamSlot) -> Rc<Self> {
        let stream = Rc::new(Self {
            request: RefCell::new(RequestState::Header(Vec::new(), connection)),
            response: RefCell::new(ResponseState::NotRequested),
            head_request: Cell::new(false),
            refused: Cell::new(false),
            closed: Cell::new(false),
            deadline: Deadline::default(),
            waker: RefCell::default(),
            _slot: slot,
        });
        deadline::register(&stream);
        stream
    }

    /// Tells whether the app reported that it did not process the request, before any part of a response.
    pub(crate) fn was_refused(&self) -> bool {
        self.refused.get()
    }

    /// Treats a refused stream like a connection that was closed before the request arrived: it ends without data.
    fn failed(&self, error: h2::Error) -> io::Result<usize> {
        let unprocessed = error.reason() == Some(Reason::REFUSED_STREAM) || (error.is_go_away() && error.is_remote());
        self.refused.set(unprocessed && !matches!(*self.response.borrow(), ResponseState::Body(..)));
        if self.refused.get() { Ok(0) } else { Err(io::Error::other(error)) }
    }

    fn poll_response(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<Result<usize, h2::Error>> {
        let response = &mut *self.response.borrow_mut();
        loop {
            match response {
                ResponseState::NotRequested => return Poll::Pending,
                ResponseState::Header(_, text) if !text.is_empty() => return Poll::Ready(Ok(text.read(into))),
                ResponseState::Header(future, text) => {
                    if let Poll::Ready(Some(interim)) = future.poll_informational(cx) {
                        text.push(header::response_text(&interim?.into_parts().0, self.head_request.get(), false).0);
                        continue;
                    }
                    let (parts, stream) = ready!(std::pin::Pin::new(future).poll(cx))?.into_parts();
                    let text = H2ToH1Body::of_response(&parts, self.head_request.get(), stream.is_end_stream());
                    *response = ResponseState::Body(text, stream);
                }
                ResponseState::Body(text, stream) => {
                    ready!(text.poll(cx, stream))?;
                    return Poll::Ready(Ok(text.read(into)));
                }
            }
        }
    }

    fn response_received(&self) -> bool {
        let response = self.response.borrow();
        matches!(&*response, ResponseState::Body(text, stream) if text.is_complete() || stream.is_end_stream())
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }

    fn poll_send_part(&self, cx: &mut Context<'_>, text: &[u8]) -> Poll<io::Result<usize>> {
        let request = &mut *self.request.borrow_mut();
        match request {
            RequestState::Sent(_) => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
            RequestState::Body(body) => {
                let (count, complete) = ready!(body.poll_send(cx, text))?;
                if complete && let RequestState::Body(body) = std::mem::replace(request, RequestState::Sent(None)) {
                    *request = RequestState::Sent(Some(body.into_stream()));
                }
                Poll::Ready(Ok(count))
            }
            RequestState::Header(received, connection) => {
                let before = received.len();
                received.extend_from_slice(text);
                // Without a request no response will come, so the stream ends at once.
                let parsed = header::parse_request(received).inspect_err(|_| self.closed.set(true))?;
                let Some(parsed) = parsed else { return Poll::Ready(Ok(text.len())) };
                let ParsedHeader { length, body: framing, message } = parsed;
                self.head_request.set(message.method() == http::Method::HEAD);
                let sent = connection.send_request(message, framing.is_complete());
                let (response, stream) = sent.map_err(io::Error::other)?;
                *self.response.borrow_mut() = ResponseState::Header(response, H2ToH1Body::default());
                *request = match framing.is_complete() {
                    true => RequestState::Sent(Some(stream)),
                    false => RequestState::Body(H1ToH2Body::new(framing, stream)),
                };
                self.wake(); // the response can be polled now
                Poll::Ready(Ok(length - before))
            }
        }
    }
}

impl Expiring for UpstreamH2Stream {
    fn deadline(&self) -> &Deadline {
        &self.deadline
    }

    fn close(&self, _: CloseMode) {
        self.closed.set(true);
        let received = self.response_received();
        match &mut *self.request.borrow_mut() {
            // After a complete response only the rest of the request is unwanted, which is no error.
            RequestState::Body(body) => {
                body.stream().send_reset(if received { Reason::NO_ERROR } else { Reason::CANCEL })
            }
            RequestState::Sent(Some(stream)) if !received => stream.send_reset(Reason::CANCEL),
            RequestState::Sent(_) | RequestState::Header(..) => {}
        }
        self.wake();
    }
}

impl ByteStream for Rc<UpstreamH2Stream> {
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_recv(cx, &mut []).map_ok(|_| ())
    }

    fn poll_recv(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        if self.closed.get() {
            return Poll::Ready(Ok(0));
        }
        let polled = self.poll_response(cx, into);
        if polled.is_pending() {
            *self.waker.borrow_mut() = Some(cx.waker().clone());
        }
        polled.map(|read| read.or_else(|error| self.failed(error)))
    }

    fn poll_send(&self, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        poll_each(parts, |part| self.poll_send_part(cx, part))
    }

    fn poll_close(&self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The text of a request contains its end, so this means that the client has left. HTTP/2 can tell that only by
        // a reset.
        self.close(CloseMode::Both);
        Poll::Ready(Ok(()))
    }

    fn expiring(&self) -> &dyn Expiring {
        &**self
    }
}
