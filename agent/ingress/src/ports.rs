//! Ports that other processes use.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};

use socket2::{Domain, Socket, Type};

/// Fails if another process listens on the address.
pub(crate) fn check_available(address: SocketAddr) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?; // connections in TIME_WAIT do not matter
    socket.bind(&address.into())
}

#[derive(Debug, Default)]
pub(crate) struct PortRegistry {
    /// Ports that could not be opened. Each is logged once.
    failed: Mutex<BTreeSet<u16>>,
    /// Addresses that were available when the first thread opened them.
    checked: Mutex<BTreeSet<SocketAddr>>,
}

impl PortRegistry {
    /// Fails if another process listens on the address. The threads share their ports with `SO_REUSEPORT`, which would silently share them
    /// with another process, too. So the first thread checks.
    pub(crate) fn check_exclusive(&self, address: SocketAddr) -> io::Result<()> {
        let mut checked = self.checked.lock().unwrap_or_else(PoisonError::into_inner);
        if !checked.contains(&address) {
            check_available(address)?;
            checked.insert(address);
        }
        Ok(())
    }

    pub(crate) fn failed(&self, port: u16, error: &io::Error) {
        if self.failed.lock().unwrap_or_else(PoisonError::into_inner).insert(port) {
            tracing::error!(port, %error, "cannot listen on a port that an app's route names: free it, or choose another port for the route");
        }
    }

    /// Logs the next failure of each port again.
    pub(crate) fn forget_failed(&self) {
        self.failed.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }
}
