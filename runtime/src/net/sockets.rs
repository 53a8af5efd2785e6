//! Lists a container's sockets, and removes those that it left. Connections in TIME_WAIT would keep a port busy for the next container, unless it binds
//! with SO_REUSEADDR.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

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
/// `idiag_inode`, which is 0 once no process has the socket open.
const INODE: usize = HEADER + 68;
const ATTRIBUTES: usize = HEADER + 72;
/// The attribute with `struct tcp_info`, and the positions of two of its fields, in milliseconds.
const INET_DIAG_INFO: u16 = 2;
const LAST_DATA_SENT: usize = 44;
const LAST_DATA_RECEIVED: usize = 52;
/// States of `include/net/tcp_states.h`.
const ESTABLISHED: u8 = 1;
const FIN_WAIT1: u8 = 4;
const FIN_WAIT2: u8 = 5;
const CLOSE_WAIT: u8 = 8;
const LISTEN: u8 = 10;
const OPEN_STATES: [u8; 5] = [ESTABLISHED, FIN_WAIT1, FIN_WAIT2, CLOSE_WAIT, LISTEN];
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TcpState {
    Listening,
    /// Its owner can still send.
    Open,
    /// Its owner has ended the sending direction, and can still read.
    HalfClosed,
    /// Its owner has closed it.
    Closed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TcpSocketInfo {
    pub state: TcpState,
    pub local: SocketAddr,
    pub remote: SocketAddr,
    /// Time since data was last sent or received. Keep-alive probes are no data.
    pub silent_for: Duration,
}

/// Returns the addresses of all listening TCP sockets in the network.
pub fn listeners(network: &ContainerNetwork, host: BorrowedFd<'_>) -> Result<Vec<SocketAddr>, NetError> {
    Ok(sockets_in(network, host, &[LISTEN])?.iter().map(|socket| socket.local).collect())
}

/// Returns the TCP sockets that listen or can still move data.
pub(super) fn open_sockets(network: &ContainerNetwork, host: BorrowedFd<'_>) -> Result<Vec<TcpSocketInfo>, NetError> {
    sockets_in(network, host, &OPEN_STATES)
}

fn sockets_in(network: &ContainerNetwork, host: BorrowedFd<'_>, states: &[u8]) -> Result<Vec<TcpSocketInfo>, NetError> {
    let failed = NetError::configure(network.address, "list the sockets");
    let diag = network.diag(host)?;
    let mut sockets = Vec::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        let request = info_request(family as u8, states);
        sockets.extend(list_tcp(&diag, &request).map_err(&failed)?.iter().filter_map(|answer| parse_socket(answer)));
    }
    Ok(sockets)
}

/// Parses `struct inet_diag_msg` and its attributes.
fn parse_socket(answer: &[u8]) -> Option<TcpSocketInfo> {
    let id = answer.get(SOCKET_ID)?;
    let end = |port: usize, address: usize| {
        let address = match i32::from(answer[HEADER]) {
            libc::AF_INET => IpAddr::from(*id[address..].first_chunk::<4>()?),
            _ => IpAddr::from(*id[address..].first_chunk::<16>()?).to_canonical(),
        };
        Some(SocketAddr::new(address, u16::from_be_bytes([id[port], id[port + 1]])))
    };
    let state = match answer[HEADER + 1] {
        LISTEN => TcpState::Listening,
        ESTABLISHED | CLOSE_WAIT => TcpState::Open,
        _ if number_at(answer, INODE)? != 0 => TcpState::HalfClosed,
        _ => TcpState::Closed,
    };
    let info = attribute(answer.get(ATTRIBUTES..)?, INET_DIAG_INFO).unwrap_or_default();
    let silent_ms = [LAST_DATA_SENT, LAST_DATA_RECEIVED].into_iter().filter_map(|at| number_at(info, at)).min();
    let silent_for = Duration::from_millis(silent_ms.unwrap_or(0).into());
    Some(TcpSocketInfo { state, local: end(0, 4)?, remote: end(2, 20)?, silent_for })
}

fn number_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// Returns the value of a netlink attribute.
fn attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let [a, b, c, d] = *attributes.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([a, b])).max(4);
        if u16::from_ne_bytes([c, d]) == kind {
            return attributes.get(4..length);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

fn list_request(family: u8) -> Vec<u8> {
    message(SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST | NLM_F_DUMP, family, &[])
}

/// Asks for the sockets in these states, with `struct tcp_info`.
fn info_request(family: u8, states: &[u8]) -> Vec<u8> {
    let mut request = list_request(family);
    request[HEADER + 2] = 1 << (INET_DIAG_INFO - 1);
    let mask: u32 = states.iter().map(|state| 1 << state).sum();
    request[HEADER + 4..HEADER + 8].copy_from_slice(&mask.to_ne_bytes());
    request
}

fn list_tcp(diag: &Netlink, request: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    match diag.dump(request) {
        // The kernel does not support this address family.
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(Vec::new()),
        result => result,
    }
}

fn destroy_tcp(diag: &Netlink, family: u8) -> io::Result<()> {
    for socket in list_tcp(diag, &list_request(family))?.iter().filter_map(|answer| answer.get(SOCKET_ID)) {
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
    fn the_kernel_reports_ends_states_and_silence() {
        use std::net::{Shutdown, TcpListener, TcpStream};

        let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
        let server = listener.local_addr().expect("an address");
        let client = TcpStream::connect_timeout(&server, Duration::from_secs(10)).expect("connected");
        let ends = (client.local_addr().expect("an address"), server);
        let diag = Netlink::open(libc::NETLINK_SOCK_DIAG).expect("opened");
        let find = || {
            let answers = list_tcp(&diag, &info_request(libc::AF_INET as u8, &OPEN_STATES)).expect("listed");
            let is_client = |socket: TcpSocketInfo| (socket.local, socket.remote) == ends;
            answers.into_iter().find(|answer| parse_socket(answer).is_some_and(is_client)).expect("it is listed")
        };
        let state = || parse_socket(&find()).expect("parsed").state;
        assert!(attribute(&find()[ATTRIBUTES..], INET_DIAG_INFO).is_some_and(|info| info.len() > LAST_DATA_RECEIVED));
        assert_eq!(state(), TcpState::Open);
        client.shutdown(Shutdown::Write).expect("shut down");
        assert_eq!(state(), TcpState::HalfClosed);
    }

    #[test]
    fn counts_sockets_of_the_network() {
        let text = "sockets: used 9\nTCP: inuse 2 orphan 7 tw 3 alloc 11 mem 207\nUDP: inuse 0 mem 0\n";
        assert_eq!(tcp_count(text), Some(5));
        assert_eq!(tcp_count("TCP: orphan 7\n"), None);
    }
}
