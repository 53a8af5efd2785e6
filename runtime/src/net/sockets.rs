//! Lists a container's sockets, and removes those that it left. Connections in TIME_WAIT would keep a port busy for the next container, unless it binds
//! with SO_REUSEADDR.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST};

use super::netlink::Netlink;
use super::{ContainerNetwork, NetError};
use crate::kernel::namespace;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
/// `struct nlmsghdr`.
const HEADER: usize = 16;
/// `struct inet_diag_sockid` in an answer, after family, state, timer and retransmissions.
const SOCKET_ID: std::ops::Range<usize> = HEADER + 4..HEADER + 4 + 48;
/// Unix sockets of the calling thread's network namespace, after one header line.
const UNIX_SOCKETS: &str = "/proc/thread-self/net/unix";
const NO_SOCKETS: &str = "sockets: used 0";

/// Destroys all TCP sockets in the network. `host` is the host's network namespace, to which the calling thread returns.
pub fn close_all(network: &ContainerNetwork, host: BorrowedFd<'_>) -> Result<(), NetError> {
    let failed = NetError::configure(network.address, "close old connections");
    let stat = socket_stat(network, host)?;
    if stat.lines().next() == Some(NO_SOCKETS) && tcp_count(&stat) == Some(0) {
        return Ok(());
    }
    let diag = network.diag(host)?;
    // An IPv6 socket connected to an IPv4 address is listed as IPv6.
    for family in [libc::AF_INET, libc::AF_INET6] {
        destroy_tcp(&diag, family as u8).map_err(&failed)?;
    }
    let remaining = tcp_count(&socket_stat(network, host)?);
    match remaining.ok_or_else(|| NetError::counters(network.address)(io::ErrorKind::InvalidData.into()))? {
        0 => Ok(()),
        count => Err(failed(io::Error::other(format!("{count} sockets remain")))),
    }
}

/// Returns whether no socket of an earlier container is left. A Unix socket that was sent through itself survives its processes until the kernel's garbage
/// collection, together with everything sent along: open files, other sockets and their names. This process has no Unix sockets in there.
pub fn none_left(network: &ContainerNetwork, host: BorrowedFd<'_>) -> Result<bool, NetError> {
    let stat = socket_stat(network, host)?;
    // Otherwise look closer: netlink sockets, among others, are counted for a while after they were closed.
    if stat.lines().next() == Some(NO_SOCKETS) {
        return Ok(true);
    }
    let listed = namespace::run_in_network(host, network.namespace.as_fd(), || std::fs::read_to_string(UNIX_SOCKETS));
    let listed = listed.and_then(|read| read).map_err(NetError::counters(network.address))?;
    Ok(listed.lines().count() == 1)
}

/// Reads `/proc/net/sockstat` of the network.
fn socket_stat(network: &ContainerNetwork, host: BorrowedFd<'_>) -> Result<String, NetError> {
    let file = network.sockstat(host)?;
    super::dial::read_page(file).map_err(NetError::counters(network.address))
}

/// Returns the number of TCP sockets from `TCP: inuse 0 orphan 0 tw 3 alloc 1 mem 207`. `inuse` and `tw` belong to this network, the others to the machine.
fn tcp_count(text: &str) -> Option<u64> {
    let words: Vec<&str> = text.lines().find_map(|line| line.strip_prefix("TCP:"))?.split_whitespace().collect();
    let value = |name: &str| words.iter().position(|word| *word == name).and_then(|at| words.get(at + 1)?.parse().ok());
    Some(value("inuse")? + value("tw").unwrap_or(0u64))
}

/// Returns the addresses of all listening TCP sockets in the network.
pub fn listeners(network: &ContainerNetwork, host: BorrowedFd<'_>) -> Result<Vec<SocketAddr>, NetError> {
    let failed = NetError::configure(network.address, "list the listening sockets");
    let diag = network.diag(host)?;
    let mut addresses = Vec::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        let sockets = list_tcp(&diag, family as u8).map_err(&failed)?;
        addresses.extend(sockets.iter().filter_map(|socket| listening_address(socket)));
    }
    Ok(addresses)
}

/// Parses `struct inet_diag_msg`. Returns `None` for a socket that does not listen.
fn listening_address(answer: &[u8]) -> Option<SocketAddr> {
    const TCP_LISTEN: u8 = 10;
    let id = answer.get(SOCKET_ID).filter(|_| answer[HEADER + 1] == TCP_LISTEN)?;
    let address = match i32::from(answer[HEADER]) {
        libc::AF_INET => IpAddr::from(*id[4..].first_chunk::<4>()?),
        _ => IpAddr::from(*id[4..].first_chunk::<16>()?).to_canonical(),
    };
    Some(SocketAddr::new(address, u16::from_be_bytes([id[0], id[1]])))
}

fn list_tcp(diag: &Netlink, family: u8) -> io::Result<Vec<Vec<u8>>> {
    match diag.dump(&message(SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST | NLM_F_DUMP, family, &[])) {
        // The kernel does not support this address family.
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(Vec::new()),
        result => result,
    }
}

fn destroy_tcp(diag: &Netlink, family: u8) -> io::Result<()> {
    for socket in list_tcp(diag, family)?.iter().filter_map(|answer| answer.get(SOCKET_ID)) {
        let packet = message(SOCK_DESTROY, NLM_F_REQUEST | NLM_F_ACK, family, socket);
        match diag.acknowledged(&packet) {
            Err(error) if error.raw_os_error() != Some(libc::ENOENT) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// `struct nlmsghdr` and `struct inet_diag_req_v2`: TCP sockets in any state.
fn message(kind: u16, flags: u16, family: u8, id: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; 72];
    bytes[0..4].copy_from_slice(&72_u32.to_ne_bytes());
    bytes[4..6].copy_from_slice(&kind.to_ne_bytes());
    bytes[6..8].copy_from_slice(&flags.to_ne_bytes());
    bytes[16] = family;
    bytes[17] = libc::IPPROTO_TCP as u8;
    bytes[20..24].fill(0xff);
    bytes[24..24 + id.len()].copy_from_slice(id);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_sockets_of_the_network() {
        let text = "sockets: used 9\nTCP: inuse 2 orphan 7 tw 3 alloc 11 mem 207\nUDP: inuse 0 mem 0\n";
        assert_eq!(tcp_count(text), Some(5));
        assert_eq!(tcp_count("TCP: orphan 7\n"), None);
    }
}
