//! Sockets in the network namespaces of replicas.

use std::os::fd::OwnedFd;

use bellows_agent_core::ReplicaId;

/// Creates the sockets that an ingress connects to replicas with. Tests use plain sockets instead.
pub trait Dialer: Send + Sync + 'static {
    /// Returns an unconnected, non-blocking TCP socket in the network of this attempt. Takes microseconds.
    fn socket(&self, replica: ReplicaId, attempt: u32) -> std::io::Result<OwnedFd>;

    /// Tells whether this attempt still runs. Another tenant's container may get its network afterwards.
    fn is_running(&self, _replica: ReplicaId, _attempt: u32) -> bool {
        true
    }

    /// Sends a datagram from the name server's address into the network of this attempt.
    fn send_dns_reply(
        &self,
        _replica: ReplicaId,
        _attempt: u32,
        _to: std::net::SocketAddrV4,
        _message: &[u8],
    ) -> std::io::Result<()> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}
