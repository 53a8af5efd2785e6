//! A stream of a link as a byte stream to one replica.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, Bytes};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::connections::deadline;
use crate::connections::deadline::{CloseMode, Deadline, Expiring};
use crate::connections::stream::ByteStream;
use crate::http2::poll_capacity;

pub(crate) struct LinkStream {
    send: RefCell<SendStream<Bytes>>,
    receive: RefCell<RecvStream>,
    /// Received bytes that were not read yet.
    unread: RefCell<Bytes>,
    ended: Cell<bool>,
    end_marker: Cell<Option<EndMarker>>,
    has_sent: Cell<bool>,
    /// Set by the owner: tells whether the app's kernel has received nothing of the request.
    untouched: RefCell<Option<Box<dyn Fn() -> bool>>>,
    deadline: Deadline,
    waker: RefCell<Option<Waker>>,
}

/// Sent as a trailer with the end of a stream. Without it, the end means that the app's connection has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EndMarker {
    /// From the client's ingress: the exchange is complete, and the app's connection may be reused.
    KeepAlive,
    /// From the owner: the app had closed its connection before, and received nothing of the request.
    Untouched,
}

const END_MARKER: HeaderName = HeaderName::from_static("bellows-last-word");

impl EndMarker {
    fn trailers(self) -> HeaderMap {
        let value = if self == Self::KeepAlive { "kept" } else { "untouched" };
        HeaderMap::from_iter([(END_MARKER, HeaderValue::from_static(value))])
    }

    fn parse(trailers: &HeaderMap) -> Option<Self> {
        match trailers.get(END_MARKER)?.as_bytes() {
            b"kept" => Some(Self::KeepAlive),
            b"untouched" => Some(Self::Untouched),
            _ => None,
        }
    }
}

impl LinkStream {
    pub(crate) fn new(send: SendStream<Bytes>, receive: RecvStream) -> Rc<Self> {
        let stream = Rc::new(Self {
            send: RefCell::new(send),
            receive: RefCell::new(receive),
            unread: RefCell::default(),
            ended: Cell::new(false),
            end_marker: Cell::new(None),
            has_sent: Cell::new(false),
            untouched: RefCell::default(),
            deadline: Deadline::default(),
            waker: RefCell::default(),
        });
        deadline::register(&stream);
        stream
    }

    /// Ends the stream after a complete exchange. The owner keeps the app's connection.
    pub(crate) fn end_keeping_connection(&self) {
        if let Err(error) = self.send.borrow_mut().send_trailers(EndMarker::KeepAlive.trailers()) {
            tracing::debug!(%error, "cannot tell the owner of a replica that an exchange is complete");
        }
    }

    /// Sets the check that runs when the app's connection ends without a response.
    pub(crate) fn set_untouched_check(&self, check: impl Fn() -> bool + 'static) {
        *self.untouched.borrow_mut() = Some(Box::new(check));
    }

    pub(crate) fn end_marker(&self) -> Option<EndMarker> {
        self.end_marker.get()
    }

    fn poll_end(&self, cx: &mut Context<'_>, receive: &mut RecvStream) -> Poll<io::Result<Bytes>> {
        let trailers = ready!(receive.poll_trailers(cx)).map_err(receive_error)?;
        self.ended.set(true);
        self.end_marker.set(trailers.as_ref().and_then(EndMarker::parse));
        match self.end_marker.get() {
            // An error keeps the tunnel from closing the app's connection.
            Some(EndMarker::KeepAlive) => Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
            _ => Poll::Ready(Ok(Bytes::new())),
        }
    }

    /// Returns no bytes at the end of the stream.
    fn poll_data(&self, cx: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        if self.deadline.expired() || self.ended.get() {
            return Poll::Ready(Ok(Bytes::new()));
        }
        let mut receive = self.receive.borrow_mut();
        let polled = match receive.poll_data(cx) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(None) => self.poll_end(cx, &mut receive),
            Poll::Ready(Some(data)) => {
                let data = data.map_err(receive_error)?;
                receive.flow_control().release_capacity(data.len()).map_err(io::Error::other)?;
                Poll::Ready(Ok(data))
            }
        };
        if polled.is_pending() {
            *self.waker.borrow_mut() = Some(cx.waker().clone());
        }
        polled
    }
}

/// Tells a failure of the whole link from a reset of this stream, which the replica has caused.
fn receive_error(error: h2::Error) -> io::Error {
    if error.is_reset() {
        return io::Error::other(error);
    }
    tracing::debug!(%error, "a link to another node failed during a request");
    io::Error::other("the link to its node broke")
}

impl Expiring for LinkStream {
    fn deadline(&self) -> &Deadline {
        &self.deadline
    }

    fn close(&self, _: CloseMode) {
        self.send.borrow_mut().send_reset(h2::Reason::CANCEL);
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }
}

impl ByteStream for Rc<LinkStream> {
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unread.borrow().is_empty() {
            let data = ready!(self.poll_data(cx))?;
            *self.unread.borrow_mut() = data;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_recv(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut unread = self.unread.borrow_mut();
        while unread.is_empty() {
            *unread = ready!(self.poll_data(cx))?;
            if unread.is_empty() && (self.ended.get() || self.deadline.expired()) {
                return Poll::Ready(Ok(0));
            }
        }
        let count = unread.len().min(into.len());
        unread.copy_to_slice(&mut into[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_send(&self, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let mut send = self.send.borrow_mut();
        let total: usize = parts.iter().map(|part| part.len()).sum();
        let count = ready!(poll_capacity(cx, &mut send, total))?.min(total);
        let mut data = Vec::with_capacity(count);
        for part in parts {
            let left = count - data.len();
            data.extend_from_slice(&part[..left.min(part.len())]);
        }
        self.has_sent.set(true);
        send.send_data(Bytes::from(data), false).map_err(io::Error::other)?;
        Poll::Ready(Ok(count))
    }

    fn poll_close(&self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut send = self.send.borrow_mut();
        let untouched = !self.has_sent.get() && self.untouched.borrow().as_ref().is_some_and(|check| check());
        let ended = match untouched {
            true => send.send_trailers(EndMarker::Untouched.trailers()),
            false => send.send_data(Bytes::new(), true),
        };
        Poll::Ready(ended.map_err(io::Error::other))
    }

    fn expiring(&self) -> &dyn Expiring {
        &**self
    }
}
