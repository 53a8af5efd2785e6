//! Notifications about changed rules.

use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use libc::NETLINK_NETFILTER;
use netlink_sys::{Socket, SocketAddr};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Notifications about changes of any table in the network namespace.
pub struct RuleChanges(Socket);

impl std::fmt::Debug for RuleChanges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RuleChanges")
    }
}

impl RuleChanges {
    pub fn subscribe() -> io::Result<Self> {
        const NFNLGRP_NFTABLES: u32 = 7;
        let socket = Socket::new(NETLINK_NETFILTER)?;
        socket.bind(&SocketAddr::new(0, 0))?;
        socket.add_membership(NFNLGRP_NFTABLES)?;
        socket.set_nonblocking(true)?;
        Ok(Self(socket))
    }

    /// Waits for a change, for `stop` to become readable, or for the timeout. Returns false for `stop`.
    pub fn wait(&self, stop: BorrowedFd<'_>, timeout: Duration) -> io::Result<bool> {
        let mut polled = [PollFd::from_borrowed_fd(stop, PollFlags::IN), PollFd::new(&self.0, PollFlags::IN)];
        let timeout = Timespec { tv_sec: timeout.as_secs().cast_signed(), tv_nsec: timeout.subsec_nanos().into() };
        rustix::io::retry_on_intr(|| poll(&mut polled, Some(&timeout)))?;
        if !polled[0].revents().is_empty() {
            return Ok(false);
        }
        self.discard();
        Ok(true)
    }

    /// Reads all pending notifications. Their content does not matter, nor does a full buffer (ENOBUFS).
    fn discard(&self) {
        loop {
            match self.0.recv_from_full() {
                Ok(_) => {}
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {}
                Err(_) => return,
            }
        }
    }
}
