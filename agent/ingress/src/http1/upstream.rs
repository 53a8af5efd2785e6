//! Connections to local replicas: opened in the replica's own network, and kept for a short time for the next request.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bellows_agent_core::ReplicaId;
use tokio::net::{TcpSocket, TcpStream};

use crate::apps::dialer::Dialer;
use crate::connections::keepalive::enable_keepalive;
use crate::connections::stream::{ByteStream, Socket};

/// Shorter than the idle timeout of any common server, so that a connection is rarely closed while it is being reused.
const MAX_IDLE: Duration = Duration::from_secs(1);
/// Connecting to a replica on the same machine takes microseconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A port of one attempt of a local replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReplicaPort {
    pub(crate) replica: ReplicaId,
    pub(crate) attempt: u32,
    pub(crate) address: Ipv4Addr,
    pub(crate) port: u16,
}

#[derive(Debug)]
pub(crate) struct UpstreamConnection {
    pub(crate) socket: Rc<Socket>,
    port: ReplicaPort,
    /// The connection has served a request before.
    reused: bool,
    sent: Cell<u64>,
    _count: ConnectionCount,
}

/// Counts the ingress's connections to each replica, to tell them from the app's own.
#[derive(Debug, Default)]
pub(crate) struct ConnectionCounts(Mutex<HashMap<ReplicaId, Arc<AtomicUsize>>>);

impl ConnectionCounts {
    pub(crate) fn count(&self, replica: ReplicaId) -> usize {
        let counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        counts.get(&replica).map_or(0, |count| count.load(Ordering::Acquire))
    }

    fn add(self: &Arc<Self>, replica: ReplicaId) -> ConnectionCount {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.entry(replica).or_default().clone();
        count.fetch_add(1, Ordering::AcqRel);
        ConnectionCount { counts: self.clone(), replica, count }
    }
}

/// Counts one connection until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionCount {
    counts: Arc<ConnectionCounts>,
    replica: ReplicaId,
    count: Arc<AtomicUsize>,
}

impl Drop for ConnectionCount {
    fn drop(&mut self) {
        if self.count.fetch_sub(1, Ordering::AcqRel) == 1 {
            let mut counts = self.counts.0.lock().unwrap_or_else(PoisonError::into_inner);
            if counts.get(&self.replica).is_some_and(|count| count.load(Ordering::Acquire) == 0) {
                counts.remove(&self.replica);
            }
        }
    }
}

/// The connections of one thread.
pub(crate) struct ConnectionPool {
    dialer: Arc<dyn Dialer>,
    counts: Arc<ConnectionCounts>,
    idle: RefCell<BTreeMap<ReplicaPort, Vec<(Instant, UpstreamConnection)>>>,
}

impl ConnectionPool {
    pub(crate) fn new(dialer: Arc<dyn Dialer>, counts: Arc<ConnectionCounts>) -> Self {
        Self { dialer, counts, idle: RefCell::default() }
    }

    /// Returns the connection that was used last, or opens one.
    pub(crate) async fn take(&self, port: ReplicaPort) -> std::io::Result<UpstreamConnection> {
        match self.take_idle(&port) {
            Some(connection) => Ok(connection),
            None => Box::pin(self.connect(port)).await,
        }
    }

    fn take_idle(&self, port: &ReplicaPort) -> Option<UpstreamConnection> {
        let mut idle = self.idle.borrow_mut();
        let connections = idle.get_mut(port)?;
        std::iter::from_fn(|| connections.pop()).map(|(_, connection)| connection).find(|one| one.is_quiet())
    }

    pub(crate) async fn connect(&self, port: ReplicaPort) -> std::io::Result<UpstreamConnection> {
        let (stream, count) = self.connect_counted(port).await?;
        Ok(UpstreamConnection { socket: Socket::new(stream), port, reused: false, sent: Cell::new(0), _count: count })
    }

    /// Opens a plain connection. It is counted until the second value is dropped.
    pub(crate) async fn connect_counted(&self, port: ReplicaPort) -> std::io::Result<(TcpStream, ConnectionCount)> {
        let stream = self.open(port).await?;
        Ok((stream, self.counts.add(port.replica)))
    }

    async fn open(&self, port: ReplicaPort) -> std::io::Result<TcpStream> {
        let socket = self.dialer.socket(port.replica, port.attempt)?;
        let socket = TcpSocket::from_std_stream(socket.into());
        enable_keepalive(&socket)?;
        let address = SocketAddr::V4(SocketAddrV4::new(port.address, port.port));
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(address)).await;
        let stream = stream.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))?;
        // Checked after the handshake, it proves that this attempt has accepted the connection.
        if !self.dialer.is_running(port.replica, port.attempt) {
            return Err(std::io::ErrorKind::ConnectionRefused.into());
        }
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// Keeps a connection for the next request.
    pub(crate) fn put_back(&self, mut connection: UpstreamConnection) {
        connection.reused = true;
        connection.socket.deadline().clear();
        self.idle.borrow_mut().entry(connection.port).or_default().push((Instant::now(), connection));
    }

    /// Closes connections that were idle for too long, and all idle ones to replicas that are out of rotation.
    pub(crate) fn close_idle(&self, out_of_rotation: impl Fn(ReplicaId) -> bool) {
        let now = Instant::now();
        self.idle.borrow_mut().retain(|port, connections| {
            let close_all = out_of_rotation(port.replica);
            connections.retain(|(since, _)| !close_all && now - *since < MAX_IDLE);
            !connections.is_empty()
        });
    }
}

impl UpstreamConnection {
    /// Tells whether the app has neither closed the idle connection nor sent anything.
    ///
    /// Usually the latest poll of all sockets shows this without a system call. Its readiness may also stem from bytes that were already
    /// read (a response in two parts); then the kernel is asked.
    fn is_quiet(&self) -> bool {
        let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
        let readable = self.socket.poll_readable(&mut cx).is_ready();
        let would_block = |error: std::io::Error| error.kind() == std::io::ErrorKind::WouldBlock;
        !readable || self.socket.stream().try_read(&mut [0]).is_err_and(would_block)
    }

    /// Returns a function that tells whether the replica's kernel has received nothing since this call. Only for reused connections.
    pub(crate) fn watch_received(&self) -> Option<impl Fn() -> bool + 'static> {
        let (before, socket) = (self.socket.acknowledged().ok().filter(|_| self.reused)?, self.socket.clone());
        Some(move || socket.acknowledged().is_ok_and(|now| now <= before))
    }

    /// Sets the count of sent bytes after a tunnel has used the socket directly.
    pub(crate) fn recount_sent(self) -> Self {
        // The kernel counts the SYN as one byte.
        self.sent.set(self.socket.acknowledged().map_or(0, |count| count.saturating_sub(1)));
        self
    }

    /// Adds to the number of sent bytes. Returns the number before.
    pub(crate) fn count_sent(&self, count: usize) -> u64 {
        let before = self.sent.get();
        self.sent.set(before + count as u64);
        before
    }

    /// Tells whether the app closed the reused connection before the request arrived: its kernel has acknowledged nothing after the first
    /// `sent_before` bytes. A reset alone proves nothing, because it does not tell what was received before.
    pub(crate) fn received_nothing(&self, sent_before: u64) -> bool {
        // The kernel counts the SYN as one byte.
        self.reused && self.socket.acknowledged().is_ok_and(|count| count <= sent_before + 1)
    }
}
