//! The stream to a replica: a connection, a stream of HTTP/2, or a stream of a link to the owner of a remote replica.

use std::io::{self, IoSlice};
use std::rc::Rc;
use std::task::{Context, Poll};

use super::upstream::UpstreamConnection;
use crate::connections::deadline::Expiring;
use crate::connections::stream::ByteStream;
use crate::http2::UpstreamH2Stream;
use crate::link::{EndMarker, LinkStream};

pub(crate) enum UpstreamStream {
    /// A local replica that speaks HTTP/1.1.
    Local(UpstreamConnection),
    /// A local replica that speaks HTTP/2.
    LocalH2(Rc<UpstreamH2Stream>),
    Remote(Rc<LinkStream>),
}

impl UpstreamStream {
    /// Adds to the number of sent bytes. Returns the number before.
    pub(crate) fn count_sent(&self, count: usize) -> u64 {
        match self {
            Self::Local(upstream) => upstream.count_sent(count),
            Self::Remote(_) | Self::LocalH2(_) => 0,
        }
    }

    /// Tells whether it is certain that the app received nothing after the first `sent_before` bytes.
    pub(crate) fn received_nothing(&self, sent_before: u64) -> bool {
        match self {
            Self::Local(upstream) => upstream.received_nothing(sent_before),
            Self::Remote(stream) => stream.end_marker() == Some(EndMarker::Untouched),
            Self::LocalH2(stream) => stream.was_refused(),
        }
    }
}

impl ByteStream for UpstreamStream {
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Local(upstream) => upstream.socket.poll_readable(cx),
            Self::Remote(stream) => stream.poll_readable(cx),
            Self::LocalH2(stream) => stream.poll_readable(cx),
        }
    }

    fn poll_recv(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        match self {
            Self::Local(upstream) => upstream.socket.poll_recv(cx, into),
            Self::Remote(stream) => stream.poll_recv(cx, into),
            Self::LocalH2(stream) => stream.poll_recv(cx, into),
        }
    }

    fn poll_send(&self, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        match self {
            Self::Local(upstream) => upstream.socket.poll_send(cx, parts),
            Self::Remote(stream) => stream.poll_send(cx, parts),
            Self::LocalH2(stream) => stream.poll_send(cx, parts),
        }
    }

    fn poll_close(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Local(upstream) => upstream.socket.poll_close(cx),
            Self::Remote(stream) => stream.poll_close(cx),
            Self::LocalH2(stream) => stream.poll_close(cx),
        }
    }

    fn expiring(&self) -> &dyn Expiring {
        match self {
            Self::Local(upstream) => upstream.socket.expiring(),
            Self::Remote(stream) => stream.expiring(),
            Self::LocalH2(stream) => stream.expiring(),
        }
    }
}
