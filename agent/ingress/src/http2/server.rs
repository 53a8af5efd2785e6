//! HTTP/2 connections of clients. Each stream is a request of its own. What one connection may use is limited: concurrent streams, header
//! sizes, buffered data, cancelled requests, and time without a request.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::Reason;
use h2::server::Connection;
use tokio::io::{AsyncRead, AsyncWrite};

use super::client_stream::ClientH2Stream;
use super::{CONNECTION_WINDOW, MAX_HEADER_LIST, MAX_STREAMS, SEND_BUFFER, STREAM_WINDOW};
use crate::calls::callers::EntryPoint;
use crate::http1::client::ClientConnection;
use crate::http1::request::ClientInfo;
use crate::threads::worker::IngressWorker;

/// Reset streams that are remembered, because their peer may still send frames for them.
const MAX_RESET_STREAMS: usize = 64;
/// Cancelled requests that may wait to be accepted. A client may cancel all requests of a page or of a batch at once.
const MAX_PENDING_CANCELLED: usize = 4096;
/// A cancelled request no longer counts against `MAX_STREAMS`, but its replica may work on. With this many, new
/// requests are refused.
const MAX_ABANDONED: usize = 4 * MAX_STREAMS as usize;
/// A connection that cancels more requests than this within the period, before any response, is closed ("rapid reset" attack).
const MAX_CANCELLED: u32 = 5_000;
const CANCEL_PERIOD: Duration = Duration::from_secs(10);

/// Serves a connection until it ends.
pub(crate) async fn serve<T>(worker: Rc<IngressWorker>, io: T, client: ClientInfo, entry: EntryPoint)
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let mut builder = h2::server::Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HEADER_LIST)
        .max_send_buffer_size(SEND_BUFFER)
        .max_concurrent_reset_streams(MAX_RESET_STREAMS)
        .max_pending_accept_reset_streams(MAX_PENDING_CANCELLED);
    match tokio::time::timeout(worker.state.timeouts.request_header, builder.handshake(io)).await {
        Ok(Ok(connection)) => H2Server { worker, client, entry, streams: Rc::default() }.run(connection).await,
        Ok(Err(error)) => tracing::debug!(%error, "an HTTP/2 handshake failed"),
        Err(_) => tracing::debug!("an HTTP/2 handshake timed out"),
    }
}

#[derive(Default)]
struct StreamStats {
    open: Cell<usize>,
    /// Those that the client has cancelled, and that still wait for their replica.
    abandoned: Rc<Cell<usize>>,
    cancelled: RefCell<CancelCounter>,
    /// Requests count as cancelled when their tasks end, which may be after the last one was accepted.
    limit_exceeded: tokio::sync::Notify,
}

struct H2Server {
    worker: Rc<IngressWorker>,
    client: ClientInfo,
    entry: EntryPoint,
    streams: Rc<StreamStats>,
}

impl H2Server {
    async fn run<T: AsyncRead + AsyncWrite + Unpin>(self, mut connection: Connection<T, Bytes>) {
        let mut shutdown = self.worker.shutdown_signal();
        let mut idle_check = tokio::time::interval(self.worker.state.timeouts.keep_alive);
        let (mut closing, mut idle) = (false, false);
        loop {
            tokio::select! {
                accepted = connection.accept() => match accepted {
                    Some(Ok((_, mut respond))) if self.streams.abandoned.get() >= MAX_ABANDONED => {
                        respond.send_reset(Reason::REFUSED_STREAM);
                        self.streams.cancelled.borrow_mut().add(Instant::now());
                    }
                    Some(Ok((request, respond))) => {
                        idle = false;
                        self.serve_stream(ClientH2Stream::new(request, respond, self.streams.abandoned.clone()));
                    }
                    Some(Err(error)) => return tracing::debug!(%error, "an HTTP/2 connection failed"),
                    None => return,
                },
                // Open streams end normally. The client sends new requests on another connection.
                _ = shutdown.wait_for(Option::is_some), if !closing => {
                    closing = true;
                    connection.graceful_shutdown();
                }
                () = self.streams.limit_exceeded.notified() => {}
                _ = idle_check.tick() => {
                    let was_idle = std::mem::replace(&mut idle, self.streams.open.get() == 0);
                    if was_idle && idle {
                        if closing {
                            return; // the GOAWAY was sent a whole interval ago
                        }
                        closing = true;
                        connection.graceful_shutdown();
                    }
                }
            }
            if self.streams.cancelled.borrow().exceeds_limit() {
                tracing::debug!(address = %self.client.address, "closing an HTTP/2 connection that cancels too many requests");
                connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
                self.streams.cancelled.take();
            }
        }
    }

    fn serve_stream(&self, stream: Rc<ClientH2Stream>) {
        let streams = self.streams.clone();
        streams.open.set(streams.open.get() + 1);
        let client = ClientInfo { grpc: stream.is_grpc(), ..self.client };
        let connection = ClientConnection::new(stream.clone(), client, self.entry.clone(), self.worker.clone());
        tokio::task::spawn_local(async move {
            connection.serve().await;
            streams.open.set(streams.open.get() - 1);
            if stream.was_cancelled() {
                streams.abandoned.set(streams.abandoned.get() - 1);
                streams.cancelled.borrow_mut().add(Instant::now());
                if streams.cancelled.borrow().exceeds_limit() {
                    streams.limit_exceeded.notify_one();
                }
            }
        });
    }
}

/// Counts the requests that a client cancelled recently.
#[derive(Default)]
struct CancelCounter {
    since: Option<Instant>,
    count: u32,
}

impl CancelCounter {
    fn add(&mut self, now: Instant) {
        if self.since.is_none_or(|since| now - since > CANCEL_PERIOD) {
            *self = Self { since: Some(now), count: 0 };
        }
        self.count += 1;
    }

    fn exceeds_limit(&self) -> bool {
        self.count > MAX_CANCELLED
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_cancelled_requests_in_a_short_time_exceed_the_limit() {
        let (mut slow, mut fast, start) = (CancelCounter::default(), CancelCounter::default(), Instant::now());
        for n in 0..10 * MAX_CANCELLED {
            slow.add(start + n * CANCEL_PERIOD / 4_000);
            fast.add(start + n * CANCEL_PERIOD / 50_000);
            assert!(!slow.exceeds_limit());
        }
        assert!(fast.exceeds_limit());
    }
}
