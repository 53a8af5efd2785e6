//! Spreads connections evenly over the threads.
//!
//! The kernel distributes new connections by a hash of their addresses. With a few dozen of them one thread may get twice as many as another
//! and respond late. A thread with clearly more connections than the least busy one therefore passes new ones to that thread.

use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use tokio::sync::mpsc;

use super::worker::IngressWorker;
use crate::calls::callers::AcceptedConnection;

/// Connections that may wait for another thread. The limit keeps a blocked thread from collecting the connections of others.
const MAX_PENDING: usize = 64;

#[derive(Debug)]
pub(crate) struct ThreadBalance(Vec<ThreadLoad>);

#[derive(Debug)]
struct ThreadLoad {
    connections: AtomicUsize,
    sender: mpsc::Sender<AcceptedConnection>,
    /// Until the thread takes it.
    receiver: Mutex<Option<mpsc::Receiver<AcceptedConnection>>>,
}

impl ThreadBalance {
    pub(crate) fn new(threads: usize) -> Self {
        let load = |_| {
            let (sender, receiver) = mpsc::channel(MAX_PENDING);
            ThreadLoad { connections: AtomicUsize::new(0), sender, receiver: Mutex::new(Some(receiver)) }
        };
        Self((0..threads).map(load).collect())
    }

    /// Returns the connections that other threads pass to this one. Only the first call returns them.
    pub(crate) fn take_receiver(&self, thread: usize) -> Option<mpsc::Receiver<AcceptedConnection>> {
        self.0[thread].receiver.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Returns the thread with the fewest connections if `thread` has at least two and an eighth more.
    pub(crate) fn less_busy_than(&self, thread: usize) -> Option<usize> {
        let count = |load: &ThreadLoad| load.connections.load(Ordering::Relaxed);
        let (fewest, least_busy) = self.0.iter().enumerate().map(|(number, load)| (count(load), number)).min()?;
        (count(&self.0[thread]) >= fewest + 2 + fewest / 8).then_some(least_busy)
    }

    /// Returns the number of connections in all threads.
    pub(crate) fn connections(&self) -> usize {
        let count = |load: &ThreadLoad| load.connections.load(Ordering::Relaxed) + MAX_PENDING - load.sender.capacity();
        self.0.iter().map(count).sum()
    }

    /// Passes a connection to a thread. Returns it if that thread has too many pending ones.
    pub(crate) fn pass_to(&self, thread: usize, connection: AcceptedConnection) -> Result<(), AcceptedConnection> {
        self.0[thread].sender.try_send(connection).map_err(|error| match error {
            mpsc::error::TrySendError::Full(connection) | mpsc::error::TrySendError::Closed(connection) => connection,
        })
    }
}

/// Counts a connection for its thread until it is dropped.
pub(crate) struct ConnectionGuard(Rc<IngressWorker>);

impl ConnectionGuard {
    pub(crate) fn new(worker: Rc<IngressWorker>) -> Self {
        worker.state.thread_balance.0[worker.number].connections.fetch_add(1, Ordering::Relaxed);
        Self(worker)
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.state.thread_balance.0[self.0.number].connections.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use crate::calls::callers::EntryPoint;

    use super::*;

    fn with(counts: &[usize]) -> ThreadBalance {
        let balance = ThreadBalance::new(counts.len());
        for (load, count) in balance.0.iter().zip(counts) {
            load.connections.store(*count, Ordering::Relaxed);
        }
        balance
    }

    #[test]
    fn only_a_clearly_busier_thread_passes_connections_on() {
        assert_eq!(with(&[1, 0]).less_busy_than(0), None);
        assert_eq!(with(&[2, 0]).less_busy_than(0), Some(1));
        assert_eq!(with(&[2, 0]).less_busy_than(1), None);
        assert_eq!(with(&[21, 17]).less_busy_than(0), Some(1));
        assert_eq!(with(&[20, 17]).less_busy_than(0), None);
        assert_eq!(with(&[1100, 1000]).less_busy_than(0), None);
        assert_eq!(with(&[9, 3, 7]).less_busy_than(2), Some(1));
        assert_eq!(with(&[5]).less_busy_than(0), None);
    }

    #[test]
    fn passed_connections_arrive_and_excess_ones_are_returned() {
        let balance = ThreadBalance::new(2);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        let connection = || {
            let stream = TcpStream::connect_timeout(&address, std::time::Duration::from_secs(10)).expect("connected");
            AcceptedConnection { stream, client: address.ip(), entry: EntryPoint::Port(address.port()) }
        };
        for _ in 0..MAX_PENDING {
            balance.pass_to(1, connection()).expect("the queue has room");
        }
        assert!(
            matches!(balance.pass_to(1, connection()).expect_err("the queue is full").entry, EntryPoint::Port(port) if port == address.port())
        );
        let mut receiver = balance.take_receiver(1).expect("the first call returns it");
        assert!(balance.take_receiver(1).is_none());
        assert!(
            matches!(receiver.try_recv().expect("a connection").entry, EntryPoint::Port(port) if port == address.port())
        );
    }
}
