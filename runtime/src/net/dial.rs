//! Connections from the node into a container.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::IpBindAddressNoPort;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};

use super::{ContainerNetwork, NetError};
use crate::kernel::namespace;

/// The source of all requests and calls, as a container sees it. Servers give more rights to clients with a loopback
/// address or one of their own, so this one is on no interface. A local route makes it usable in each container.
pub const INGRESS_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 2);

/// Makes [`INGRESS_ADDRESS`] the source of a TCP socket in a container's network.
pub fn bind_to_ingress_address(socket: &OwnedFd) -> io::Result<()> {
    // Leaves the choice of a port to `connect`. Unlike `bind`, that can reuse the ports of connections in TIME_WAIT.
    setsockopt(socket, IpBindAddressNoPort, &true)?;
    Ok(rustix::net::bind(socket, &SocketAddrV4::new(INGRESS_ADDRESS, 0))?)
}

/// Creates a TCP socket in the container's network. A socket keeps the namespace it was created in, so the calling thread is inside for three system calls
/// (2 us) only, and the connection uses no link. `host` is the host's network namespace.
pub fn socket_in(host: BorrowedFd<'_>, network: &ContainerNetwork, family: AddressFamily) -> Result<OwnedFd, NetError> {
    let failed = NetError::namespace(network.address, "create a socket in");
    let create = || socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None);
    let socket = namespace::run_in_network(host, network.namespace.as_fd(), create).map_err(&failed)?;
    socket.map_err(|error| failed(error.into()))
}

/// Connects a socket from [`socket_in`] to the container's own address. Programs that listen on its loopback address only stay private.
pub fn connect(socket: OwnedFd, address: Ipv4Addr, port: u16, timeout: Duration) -> Result<TcpStream, NetError> {
    let failed = |source| NetError::Connect { address, port, source };
    connect_within(&socket, SocketAddrV4::new(address, port), timeout).map_err(failed)?;
    let stream = TcpStream::from(socket);
    stream.set_nonblocking(false).map_err(failed)?;
    Ok(stream)
}

fn connect_within(socket: &OwnedFd, to: SocketAddrV4, timeout: Duration) -> io::Result<()> {
    match rustix::net::connect(socket, &SocketAddr::V4(to)) {
        Ok(()) => return Ok(()),
        Err(rustix::io::Errno::INPROGRESS) => {}
        Err(error) => return Err(error.into()),
    }
    let deadline = Instant::now() + timeout;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let left = rustix::event::Timespec { tv_sec: left.as_secs() as i64, tv_nsec: left.subsec_nanos().into() };
        let mut polls = [PollFd::from_borrowed_fd(socket.as_fd(), PollFlags::OUT)];
        match poll(&mut polls, Some(&left)) {
            Ok(0) => return Err(io::ErrorKind::TimedOut.into()),
            Ok(_) => return Ok(sockopt::socket_error(socket)??),
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Reads the first 4 KiB of a `/proc` file that stays open.
pub fn read_page(file: &File) -> io::Result<String> {
    let mut buffer = [0_u8; 4096];
    let n = file.read_at(&mut buffer, 0)?;
    Ok(String::from_utf8_lossy(&buffer[..n]).into_owned())
}

/// Returns the value of `name` from a pair of lines (names, values) that start with `group`.
pub fn snmp_value(text: &str, group: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines().filter(|line| line.starts_with(group));
    let (names, values) = (lines.next()?, lines.next()?);
    let column = names.split_whitespace().position(|n| n == name)?;
    values.split_whitespace().nth(column)?.parse().ok()
}

/// Returns how many sent bytes the peer's kernel has acknowledged, plus 1 for the handshake. Bytes that are not acknowledged cannot have reached the
/// peer's program.
pub fn bytes_acknowledged(socket: &impl AsFd) -> io::Result<u64> {
    /// `struct tcp_info` up to `tcpi_bytes_acked` (Linux 4.1).
    #[repr(C)]
    struct TcpInfo {
        before: [u8; 120],
        bytes_acked: u64,
    }
    let mut info = TcpInfo { before: [0; 120], bytes_acked: 0 };
    let mut length = size_of::<TcpInfo>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes into a plain structure of that size.
    let result = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };
    match result {
        0 if length as usize == size_of::<TcpInfo>() => Ok(info.bytes_acked),
        0 => Err(io::ErrorKind::Unsupported.into()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_counters_by_name() {
        let text = "Ip: Forwarding InReceives\nIp: 2 17\nTcp: MaxConn CurrEstab OutRsts\nTcp: -1 3 4\n";
        assert_eq!(snmp_value(text, "Ip:", "InReceives"), Some(17));
        assert_eq!(snmp_value(text, "Tcp:", "CurrEstab"), Some(3));
        assert_eq!(snmp_value(text, "Tcp:", "MaxConn"), None);
        assert_eq!(snmp_value(text, "Udp:", "InDatagrams"), None);
    }
}
