//! The process that creates sockets in the networks of replicas. Entering a network takes CAP_SYS_ADMIN, which the ingress must not have.
//!
//! A request has a kind, a number and the descriptor of a network namespace. Both processes are the same executable.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Mutex, PoisonError};

use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::protocol::{MessageSocket, Received};

/// Sockets in one answer.
pub(super) const MAX_BATCH: u32 = 32;

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct SocketRequest {
    /// Raw sockets for UDP instead of TCP sockets.
    #[prost(bool, tag = "1")]
    raw: bool,
    #[prost(uint32, tag = "2")]
    count: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct SocketAnswer {
    /// Zero for success.
    #[prost(int32, tag = "1")]
    errno: i32,
}

/// Answers requests until the ingress has ended. `home` is the network of the node.
pub(super) fn serve(ingress: &MessageSocket, home: BorrowedFd<'_>) -> io::Result<()> {
    let enter = |network: BorrowedFd<'_>| move_into_link_name_space(network, Some(LinkNameSpaceType::Network));
    while let Some(Received { message, descriptors, .. }) = ingress.receive::<SocketRequest>()? {
        let network = descriptors.first().ok_or(rustix::io::Errno::BADF);
        let created = network.and_then(|network| enter(network.as_fd())).and_then(|()| create(message));
        // A process in a namespace would keep it, and its address, from being removed.
        enter(home)?;
        let sockets: Vec<_> = created.iter().flatten().map(AsFd::as_fd).collect();
        let errno = created.as_ref().err().map_or(0, |errno| errno.raw_os_error());
        ingress.send(&SocketAnswer { errno }, &sockets)?;
    }
    Ok(())
}

fn create(request: SocketRequest) -> rustix::io::Result<Vec<OwnedFd>> {
    let (kind, protocol) = if request.raw { (SocketType::RAW, Some(ipproto::UDP)) } else { (SocketType::STREAM, None) };
    let one = |_| socket_with(AddressFamily::INET, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, protocol);
    (0..request.count.min(MAX_BATCH)).map(one).collect()
}

/// The ingress's connection to its helper. An answer takes tens of microseconds.
#[derive(Debug)]
pub(super) struct SocketHelper(Mutex<MessageSocket>);

impl SocketHelper {
    pub(super) fn new(socket: OwnedFd) -> Self {
        Self(Mutex::new(MessageSocket::new(socket)))
    }

    /// Returns at least one socket.
    pub(super) fn tcp_sockets(&self, network: BorrowedFd<'_>, count: u32) -> io::Result<Vec<OwnedFd>> {
        self.ask(network, SocketRequest { raw: false, count })
    }

    pub(super) fn raw_udp_socket(&self, network: BorrowedFd<'_>) -> io::Result<OwnedFd> {
        self.ask(network, SocketRequest { raw: true, count: 1 }).map(|mut sockets| sockets.swap_remove(0))
    }

    fn ask(&self, network: BorrowedFd<'_>, request: SocketRequest) -> io::Result<Vec<OwnedFd>> {
        let helper = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        helper.send(&request, &[network])?;
        // A late answer would be taken for that of the next request, and lead into another replica's network.
        let answer = helper.receive::<SocketAnswer>().inspect_err(|_| helper.close())?;
        match answer.ok_or(io::ErrorKind::BrokenPipe)? {
            Received { message: SocketAnswer { errno: 0 }, descriptors, .. } if descriptors.is_empty() => {
                Err(rustix::io::Errno::MFILE.into())
            }
            Received { message: SocketAnswer { errno: 0 }, descriptors, .. } => Ok(descriptors),
            Received { message: SocketAnswer { errno }, .. } => Err(io::Error::from_raw_os_error(errno)),
        }
    }
}
