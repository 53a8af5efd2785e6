//! Byte streams of one thread: TCP and TLS connections, and streams of HTTP/2.

use std::cell::{Ref, RefCell};
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::Shutdown;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use super::deadline::{self, CloseMode, Deadline, Expiring};

/// A stream that is read and written through a shared reference, because a request and its response flow at the same time.
pub(crate) trait ByteStream {
    /// Ready when `poll_recv` may return data. Call it only after `poll_recv` was pending.
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;
    /// Returns 0 at the end of the stream.
    fn poll_recv(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>>;
    fn poll_send(&self, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>>;
    /// Ends the sending direction.
    fn poll_close(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;
    fn expiring(&self) -> &dyn Expiring;

    fn deadline(&self) -> &Deadline {
        self.expiring().deadline()
    }

    /// Closes both directions.
    fn abort(&self) {
        self.expiring().close(CloseMode::Both);
    }

    /// Ends the stream so that the peer sees a failure, at the latest when it is dropped. With TLS and HTTP/2, `abort` does that.
    fn reset(&self) {
        self.abort();
    }
}

/// A TCP connection.
#[derive(Debug)]
pub(crate) struct Socket {
    stream: RefCell<TcpStream>,
    deadline: Deadline,
}

impl Socket {
    pub(crate) fn new(stream: TcpStream) -> Rc<Self> {
        let socket = Rc::new(Self { stream: RefCell::new(stream), deadline: Deadline::default() });
        deadline::register(&socket);
        socket
    }

    pub(crate) fn into_stream(self) -> TcpStream {
        self.stream.into_inner()
    }

    pub(crate) fn stream(&self) -> Ref<'_, TcpStream> {
        self.stream.borrow()
    }

    /// Ready when data or the end had arrived at the latest poll of all sockets. Costs no system call.
    pub(crate) fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.borrow().poll_read_ready(cx)
    }

    /// Returns the number of bytes that the peer's kernel has acknowledged.
    pub(crate) fn acknowledged(&self) -> io::Result<u64> {
        bellows_runtime::bytes_acknowledged(&*self.stream.borrow())
    }

    pub(crate) fn shutdown(&self, how: Shutdown) {
        if let Err(error) = socket2::SockRef::from(&*self.stream.borrow()).shutdown(how) {
            tracing::trace!(%error, "the connection was already closed");
        }
    }

    /// Makes the peer see a reset instead of a normal end when the socket is dropped.
    pub(crate) fn reset_on_drop(&self) {
        if let Err(error) = socket2::SockRef::from(&*self.stream.borrow()).set_linger(Some(Duration::ZERO)) {
            tracing::trace!(%error, "the connection was already closed");
        }
    }
}

impl Expiring for Socket {
    fn deadline(&self) -> &Deadline {
        &self.deadline
    }

    fn close(&self, mode: CloseMode) {
        self.shutdown(if mode == CloseMode::Read { Shutdown::Read } else { Shutdown::Both });
    }
}

impl ByteStream for Rc<Socket> {
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Socket::poll_readable(self, cx)
    }

    fn poll_recv(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut into = ReadBuf::new(into);
        ready!(Pin::new(&mut *self.stream.borrow_mut()).poll_read(cx, &mut into))?;
        Poll::Ready(Ok(into.filled().len()))
    }

    fn poll_send(&self, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let mut stream = self.stream.borrow_mut();
        match parts {
            [one] => Pin::new(&mut *stream).poll_write(cx, one),
            parts => Pin::new(&mut *stream).poll_write_vectored(cx, parts),
        }
    }

    fn poll_close(&self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.shutdown(Shutdown::Write);
        Poll::Ready(Ok(()))
    }

    fn expiring(&self) -> &dyn Expiring {
        &**self
    }

    fn reset(&self) {
        self.reset_on_drop();
    }
}

/// Sends all of both parts, in order.
pub(crate) async fn send(stream: &impl ByteStream, mut first: &[u8], mut second: &[u8]) -> io::Result<()> {
    poll_fn(|cx| {
        while !first.is_empty() || !second.is_empty() {
            let sent = match (first.is_empty(), second.is_empty()) {
                (true, _) => ready!(stream.poll_send(cx, &[IoSlice::new(second)]))?,
                (_, true) => ready!(stream.poll_send(cx, &[IoSlice::new(first)]))?,
                _ => ready!(stream.poll_send(cx, &[IoSlice::new(first), IoSlice::new(second)]))?,
            };
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let of_first = sent.min(first.len());
            (first, second) = (&first[of_first..], &second[sent - of_first..]);
        }
        Poll::Ready(Ok(()))
    })
    .await
}

/// Receives some bytes. Returns 0 at the end of the stream.
pub(crate) async fn receive(stream: &impl ByteStream, into: &mut [u8]) -> io::Result<usize> {
    poll_fn(|cx| stream.poll_recv(cx, into)).await
}
