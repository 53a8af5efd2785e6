//! Opens listening sockets. The agent does that, because an ingress may not use the ports below 1024.

use std::io;
use std::net::{SocketAddr, TcpListener};

use socket2::{Domain, Socket, Type};

use super::keepalive::enable_keepalive;

/// Connections that may wait to be accepted, for each socket. The kernel's default limit is the same.
const BACKLOG: i32 = 4096;
/// Sockets for one address. Further threads get their connections from the others.
pub const MAX_SOCKETS: usize = 64;

/// What arrives on a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ListenerRole {
    /// Requests for the routes of this port.
    Routes(u16),
    /// Links from other nodes.
    Links,
    /// Links from earlier ingresses of this node.
    Predecessors,
    /// Health checks of load balancers.
    Health,
}

/// Fails if another process listens on the address, or if it is not one of this server. Returns it with the port that the kernel has chosen for 0.
pub fn check_available(address: SocketAddr) -> io::Result<SocketAddr> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?; // connections in TIME_WAIT do not matter
    socket.bind(&address.into())?;
    Ok(socket.local_addr()?.as_socket().unwrap_or(address))
}

/// Opens a socket for each thread. The kernel distributes the connections between them.
pub fn open_listeners(address: SocketAddr, threads: usize) -> io::Result<Vec<TcpListener>> {
    // `SO_REUSEPORT` would silently share the port with another process, too.
    let address = check_available(address)?;
    let open = |_| {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        socket.set_reuse_address(true)?;
        socket.set_reuse_port(true)?;
        enable_keepalive(&socket)?; // accepted connections inherit it
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        Ok(socket.into())
    };
    (0..threads.clamp(1, MAX_SOCKETS)).map(open).collect()
}
