//! A TLS connection of a client.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use crate::connections::deadline;
use crate::connections::deadline::{CloseMode, Deadline, Expiring};
use crate::connections::stream::ByteStream;

pub(crate) struct TlsConnection {
    stream: RefCell<TlsStream<TcpStream>>,
    /// The latest read returned nothing. Otherwise decrypted data may be available although the socket is not readable.
    drained: Cell<bool>,
    /// Bytes that TLS has taken but not written to the socket completely.
    unsent: Cell<usize>,
    /// Treats an end without `close_notify` as an error, because an attacker may have cut the stream. HTTP does not need this: its
    /// messages contain their length.
    requires_close_notify: bool,
    deadline: Deadline,
}

impl TlsConnection {
    /// For HTTP.
    pub(crate) fn new(stream: TlsStream<TcpStream>) -> Rc<Self> {
        Self::registered(stream, false)
    }

    /// For protocols that may not mark the end of their data.
    pub(crate) fn raw(stream: TlsStream<TcpStream>) -> Rc<Self> {
        Self::registered(stream, true)
    }

    fn registered(stream: TlsStream<TcpStream>, requires_close_notify: bool) -> Rc<Self> {
        let connection = Rc::new(Self {
            stream: RefCell::new(stream),
            drained: Cell::new(false),
            unsent: Cell::new(0),
            requires_close_notify,
            deadline: Deadline::default(),
        });
        deadline::register(&connection);
        connection
    }
}

impl Expiring for TlsConnection {
    fn deadline(&self) -> &Deadline {
        &self.deadline
    }

    fn close(&self, mode: CloseMode) {
        let how = if mode == CloseMode::Read { std::net::Shutdown::Read } else { std::net::Shutdown::Both };
        if let Err(error) = socket2::SockRef::from(self.stream.borrow().get_ref().0).shutdown(how) {
            tracing::trace!(%error, "the connection was already closed");
        }
    }
}

impl ByteStream for Rc<TlsConnection> {
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.drained.get() {
            true => self.stream.borrow().get_ref().0.poll_read_ready(cx),
            false => Poll::Ready(Ok(())),
        }
    }

    fn poll_recv(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut into = ReadBuf::new(into);
        let read = Pin::new(&mut *self.stream.borrow_mut()).poll_read(cx, &mut into);
        self.drained.set(read.is_pending());
        match ready!(read) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof && !self.requires_close_notify => {
                Poll::Ready(Ok(0))
            }
            read => Poll::Ready(read.map(|()| into.filled().len())),
        }
    }

    /// Reports bytes as sent only when the socket has taken them. When pending, the caller must retry with the same bytes.
    fn poll_send(&self, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let stream = &mut *self.stream.borrow_mut();
        if self.unsent.get() == 0 {
            self.unsent.set(ready!(Pin::new(&mut *stream).poll_write_vectored(cx, parts))?);
        }
        ready!(Pin::new(stream).poll_flush(cx))?;
        Poll::Ready(Ok(self.unsent.take()))
    }

    fn poll_close(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream.borrow_mut()).poll_shutdown(cx)
    }

    fn expiring(&self) -> &dyn Expiring {
        &**self
    }
}
