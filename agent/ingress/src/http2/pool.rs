//! Connections to apps that speak HTTP/2. Each serves many requests at once and is closed after it was idle for a while.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bellows_agent_core::ReplicaId;
use bytes::Bytes;
use h2::client::SendRequest;

use super::upstream_stream::UpstreamH2Stream;
use super::{CONNECTION_WINDOW, MAX_HEADER_LIST, MAX_STREAMS, SEND_BUFFER, STREAM_WINDOW};
use crate::http1::upstream::{ConnectionPool, ReplicaPort};

const MAX_IDLE: Duration = Duration::from_secs(10);
/// How many cancelled streams are remembered, and for how long. h2 counts the late frames of any other as errors of the app, and closes the
/// connection at 1,024 of them.
const MAX_RESET_STREAMS: usize = 8_192;
const REMEMBER_RESETS_FOR: Duration = Duration::from_secs(5);

/// The connections of one thread.
#[derive(Default)]
pub(crate) struct H2Pool(RefCell<BTreeMap<ReplicaPort, Rc<PortConnections>>>);

#[derive(Default)]
struct PortConnections {
    open: RefCell<Vec<H2Connection>>,
    /// Held while a connection is opened, so that simultaneous requests share it.
    connecting: tokio::sync::Mutex<()>,
}

struct H2Connection {
    sender: SendRequest<Bytes>,
    streams: Rc<Cell<usize>>,
    last_used: Rc<Cell<Instant>>,
}

/// Counts a stream of a connection until it is dropped.
pub(super) struct StreamSlot {
    streams: Rc<Cell<usize>>,
    last_used: Rc<Cell<Instant>>,
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        self.streams.set(self.streams.get() - 1);
        self.last_used.set(Instant::now());
    }
}

impl H2Pool {
    /// Opens a stream, on an existing connection if possible.
    pub(crate) async fn stream(
        &self,
        pool: &ConnectionPool,
        port: ReplicaPort,
    ) -> std::io::Result<Rc<UpstreamH2Stream>> {
        let connections = self.0.borrow_mut().entry(port).or_default().clone();
        if let Some(stream) = connections.stream().await {
            return Ok(stream);
        }
        let _connecting = connections.connecting.lock().await;
        if let Some(stream) = connections.stream().await {
            return Ok(stream);
        }
        let connection = Box::pin(connect(pool, port)).await?;
        connections.open.borrow_mut().push(connection);
        connections.stream().await.ok_or_else(|| std::io::ErrorKind::ConnectionReset.into())
    }

    /// Closes connections that were idle for too long, and those to replicas that are out of rotation. Open streams end normally.
    pub(crate) fn close_idle(&self, out_of_rotation: impl Fn(ReplicaId) -> bool) {
        let now = Instant::now();
        self.0.borrow_mut().retain(|port, connections| {
            let close_all = out_of_rotation(port.replica);
            let in_use = |one: &H2Connection| one.streams.get() > 0 || now - one.last_used.get() < MAX_IDLE;
            let mut open = connections.open.borrow_mut();
            open.retain(|connection| !close_all && in_use(connection));
            !open.is_empty() || connections.connecting.try_lock().is_err()
        });
    }
}

impl PortConnections {
    /// Opens a stream on a connection that allows another one. Removes connections that have ended.
    async fn stream(&self) -> Option<Rc<UpstreamH2Stream>> {
        loop {
            let limit = |one: &H2Connection| one.sender.current_max_send_streams().min(MAX_STREAMS as usize);
            let available = |one: &&H2Connection| one.streams.get() < limit(one);
            let (sender, streams, last_used) = {
                let open = self.open.borrow();
                let connection = open.iter().find(available)?;
                (connection.sender.clone(), connection.streams.clone(), connection.last_used.clone())
            };
            streams.set(streams.get() + 1);
            let slot = StreamSlot { streams, last_used };
            match sender.ready().await {
                Ok(sender) => return Some(UpstreamH2Stream::new(sender, slot)),
                Err(_) => self.open.borrow_mut().retain(|one| !Rc::ptr_eq(&one.streams, &slot.streams)),
            }
        }
    }
}

async fn connect(pool: &ConnectionPool, port: ReplicaPort) -> std::io::Result<H2Connection> {
    let (stream, count) = pool.connect_counted(port).await?;
    let mut builder = h2::client::Builder::new();
    builder
        .enable_push(false)
        .max_concurrent_reset_streams(MAX_RESET_STREAMS)
        .reset_stream_duration(REMEMBER_RESETS_FOR)
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(MAX_HEADER_LIST)
        .max_send_buffer_size(SEND_BUFFER);
    let (sender, connection) = builder.handshake(stream).await.map_err(std::io::Error::other)?;
    tokio::task::spawn_local(async move {
        if let Err(error) = connection.await {
            tracing::debug!(replica = %port.replica, %error, "an HTTP/2 connection to a replica failed");
        }
        drop(count);
    });
    Ok(H2Connection { sender, streams: Rc::default(), last_used: Rc::new(Cell::new(Instant::now())) })
}
