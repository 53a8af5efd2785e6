//! Bounds the connections of a port whose clients have not authenticated. At the limit, those of the busiest address are closed first.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit};

const MAX_CONNECTIONS: u64 = 1_024;
/// Time for the first byte, and for the first request after the handshake.
const FIRST_BYTE: Duration = Duration::from_millis(250);
/// When all agents connect to a new leader, handshakes take seconds. Closing them would only make the agents begin again.
const HANDSHAKE: Duration = Duration::from_secs(3);

struct AnonymousConnection {
    address: IpAddr,
    /// A second descriptor, with which the connection is closed.
    socket: TcpStream,
    protected_until: Instant,
}

/// By ascending number.
#[derive(Default)]
struct OpenConnections(Mutex<BTreeMap<u64, AnonymousConnection>>);

pub(crate) struct AnonymousConnections {
    open: Arc<OpenConnections>,
    limit: usize,
    last_number: u64,
}

/// Counts a connection until its client authenticates, or until it ends.
pub(crate) struct AnonymousSlot {
    open: Arc<OpenConnections>,
    number: u64,
}

pub(crate) enum NoSlot {
    /// All counted connections are still protected.
    Wait,
    Refuse(std::io::Error),
}

impl AnonymousConnections {
    /// Both ports together leave three quarters of the process's descriptors to the log and to known clients.
    pub(crate) fn new() -> Self {
        let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(MAX_CONNECTIONS, |(descriptors, _)| descriptors / 16);
        Self { open: Arc::default(), limit: limit.clamp(1, MAX_CONNECTIONS) as usize, last_number: 0 }
    }

    pub(crate) fn add(&mut self, socket: impl AsFd, address: IpAddr) -> Result<AnonymousSlot, NoSlot> {
        if self.open.lock().len() >= self.limit {
            self.open.close(self.choose_to_close(address)?);
        }
        let socket = socket.as_fd().try_clone_to_owned().map_err(NoSlot::Refuse)?.into();
        self.last_number += 1;
        let connection = AnonymousConnection { address, socket, protected_until: Instant::now() + FIRST_BYTE };
        self.open.lock().insert(self.last_number, connection);
        Ok(AnonymousSlot { open: self.open.clone(), number: self.last_number })
    }

    /// One address cannot make the others wait: its connections lose their protection when it has half of all.
    fn choose_to_close(&self, newcomer: IpAddr) -> Result<u64, NoSlot> {
        let now = Instant::now();
        let open = self.open.lock();
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        open.values().for_each(|one| *counts.entry(one.address).or_default() += 1);
        let has_half = |address| counts.get(&address).is_some_and(|count| 2 * count > self.limit);
        let closable = open
            .iter()
            .filter(|(_, one)| one.protected_until <= now || (one.address != newcomer && has_half(one.address)));
        match closable.min_by_key(|(_, one)| Reverse(counts[&one.address])) {
            Some((number, _)) => Ok(*number),
            // All clients behind a local proxy have the loopback address.
            None if has_half(newcomer) && !newcomer.is_loopback() => {
                Err(NoSlot::Refuse(std::io::Error::other("its address has too many connections")))
            }
            None => Err(NoSlot::Wait),
        }
    }
}

impl OpenConnections {
    fn close(&self, number: u64) {
        if let Some(Err(error)) = self.lock().remove(&number).map(|one| one.socket.shutdown(Shutdown::Both)) {
            tracing::debug!(%error, "a connection had ended before it was closed");
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, AnonymousConnection>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AnonymousSlot {
    pub(crate) fn set_in_handshake(&self, is_in_handshake: bool) {
        let until = Instant::now() + if is_in_handshake { HANDSHAKE } else { FIRST_BYTE };
        self.open.lock().entry(self.number).and_modify(|one| one.protected_until = until);
    }

    /// Stops counting the connection.
    pub(crate) fn release(&self) {
        self.open.lock().remove(&self.number);
    }

    /// Closes the connection, unless it was released.
    pub(crate) fn close(&self) {
        self.open.close(self.number);
    }
}

impl Drop for AnonymousSlot {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn one_address_cannot_keep_out_another() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let mut all = AnonymousConnections { limit: 3, ..AnonymousConnections::new() };
        let mut connect = |host: u8| {
            let client = TcpStream::connect_timeout(&listener.local_addr().expect("bound"), Duration::from_secs(10))
                .expect("connected");
            let slot = all.add(listener.accept().expect("accepted").0, [192, 0, 2, host].into());
            (client, slot.inspect(|slot| slot.set_in_handshake(true)))
        };
        let mut flood = [connect(1), connect(1), connect(1)];
        assert!(matches!(connect(1).1, Err(NoSlot::Refuse(_))));
        assert!(connect(2).1.is_ok());
        assert_eq!(flood[0].0.read(&mut [0]).expect("a clean end"), 0, "the oldest connection is closed");
    }
}
