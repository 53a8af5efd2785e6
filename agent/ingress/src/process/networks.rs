//! The networks of this node's containers, and sockets in them.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use bellows_agent_core::ReplicaId;
use bellows_runtime::DOCKER_NAME_SERVER;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::SendFlags;

use super::socket_helper::{MAX_BATCH, SocketHelper};
use crate::apps::dialer::Dialer;

#[derive(Debug)]
pub(super) struct ContainerNetworks {
    helper: SocketHelper,
    by_replica: RwLock<BTreeMap<ReplicaId, Arc<AttemptNetwork>>>,
}

#[derive(Debug)]
pub(super) struct AttemptNetwork {
    attempt: u32,
    namespace: OwnedFd,
    /// A pidfd.
    init: OwnedFd,
    /// Absent if the container cannot call other apps.
    name_server: Option<Ipv4Addr>,
    spare: Mutex<SpareSockets>,
}

#[derive(Debug, Default)]
struct SpareSockets {
    tcp: Vec<OwnedFd>,
    /// Size of the latest batch. It doubles with each one, so that only busy replicas occupy many descriptors.
    batch: u32,
    /// They send from the name server's address and from Docker's. Being raw, they leave port 53 to the container.
    dns: [Option<OwnedFd>; 2],
}

impl AttemptNetwork {
    pub(super) fn new(attempt: u32, namespace: OwnedFd, init: OwnedFd, name_server: Option<Ipv4Addr>) -> Self {
        Self { attempt, namespace, init, name_server, spare: Mutex::default() }
    }

    fn is_running(&self) -> bool {
        let mut init = [PollFd::new(&self.init, PollFlags::IN)];
        rustix::io::retry_on_intr(|| poll(&mut init, Some(&Timespec::default()))) == Ok(0)
    }

    fn spare(&self) -> MutexGuard<'_, SpareSockets> {
        self.spare.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ContainerNetworks {
    pub(super) fn new(helper: SocketHelper) -> Self {
        Self { helper, by_replica: RwLock::default() }
    }

    pub(super) fn add(&self, replica: ReplicaId, network: AttemptNetwork) {
        self.by_replica.write().unwrap_or_else(PoisonError::into_inner).insert(replica, Arc::new(network));
    }

    pub(super) fn remove(&self, replica: ReplicaId) {
        self.by_replica.write().unwrap_or_else(PoisonError::into_inner).remove(&replica);
    }

    /// Closes the sockets that were made in advance.
    pub(super) fn close_spare_sockets(&self) {
        let all: Vec<_> = self.by_replica.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect();
        all.iter().for_each(|network| drop(std::mem::take(&mut *network.spare())));
    }

    /// Returns the replicas whose containers have ended.
    pub(super) fn ended(&self) -> Vec<ReplicaId> {
        let all = self.by_replica.read().unwrap_or_else(PoisonError::into_inner);
        all.iter().filter(|(_, network)| !network.is_running()).map(|(replica, _)| *replica).collect()
    }

    fn find(&self, replica: ReplicaId, attempt: u32) -> io::Result<Arc<AttemptNetwork>> {
        let all = self.by_replica.read().unwrap_or_else(PoisonError::into_inner);
        let network = all.get(&replica).filter(|network| network.attempt == attempt);
        network.cloned().ok_or_else(has_ended)
    }

    fn dns_socket(&self, network: &AttemptNetwork, address: Ipv4Addr) -> io::Result<OwnedFd> {
        let socket = self.helper.raw_udp_socket(network.namespace.as_fd())?;
        // It gets a copy of each question, which is never read.
        rustix::net::sockopt::set_socket_recv_buffer_size(&socket, 0)?;
        rustix::net::bind(&socket, &SocketAddrV4::new(address, 0))?;
        Ok(socket)
    }
}

fn has_ended() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "the container has exited")
}

impl Dialer for ContainerNetworks {
    fn socket(&self, replica: ReplicaId, attempt: u32) -> io::Result<OwnedFd> {
        let network = self.find(replica, attempt)?;
        let mut spare = network.spare();
        if spare.tcp.is_empty() {
            spare.batch = (2 * spare.batch).clamp(1, MAX_BATCH);
            spare.tcp = self.helper.tcp_sockets(network.namespace.as_fd(), spare.batch)?;
        }
        let socket = spare.tcp.pop().ok_or_else(has_ended)?;
        drop(spare);
        bellows_runtime::bind_to_ingress_address(&socket)?;
        Ok(socket)
    }

    fn is_running(&self, replica: ReplicaId, attempt: u32) -> bool {
        self.find(replica, attempt).is_ok_and(|network| network.is_running())
    }

    fn send_dns_reply(&self, replica: ReplicaId, attempt: u32, to: SocketAddrV4, message: &[u8]) -> io::Result<()> {
        let network = self.find(replica, attempt)?;
        let length = u16::try_from(message.len() + 8).map_err(io::Error::other)?;
        // Source port, destination port, length, no checksum.
        let header = [53, to.port(), length, 0].map(u16::to_be_bytes);
        // A question to a loopback address comes from one.
        let is_to_docker = to.ip().is_loopback();
        let from = if is_to_docker { Some(DOCKER_NAME_SERVER) } else { network.name_server };
        let mut spare = network.spare();
        let socket = match &mut spare.dns[usize::from(is_to_docker)] {
            Some(socket) => socket,
            missing => missing.insert(self.dns_socket(&network, from.ok_or(io::ErrorKind::Unsupported)?)?),
        };
        if !network.is_running() {
            return Err(has_ended());
        }
        rustix::net::sendto(socket, &[header.as_flattened(), message].concat(), SendFlags::empty(), &to)?;
        Ok(())
    }
}
