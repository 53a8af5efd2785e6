//! Checks for listening sockets with an exact lookup in the kernel's socket table, which takes about 1 us.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::BorrowedFd;

use libc::NETLINK_SOCK_DIAG;

use super::netlink::Netlink;
use super::{ContainerNetwork, NetError};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLMSG_ERROR: u16 = 2;
const REQUEST_BYTES: usize = 72;

/// Returns whether a program listens on `port` of the container's address or of all addresses. `host` is the host's network namespace.
pub fn is_listening(network: &ContainerNetwork, host: BorrowedFd<'_>, port: u16) -> Result<bool, NetError> {
    let diag = network.diag(host)?;
    let found = diag.exchange(&lookup(network.address, port)).and_then(|answer| parse(&answer));
    found.map_err(NetError::configure(network.address, "look up a listening socket"))
}

/// The same in the calling thread's network namespace.
pub fn is_listening_here(address: Ipv4Addr, port: u16) -> io::Result<bool> {
    let diag = Netlink::open(NETLINK_SOCK_DIAG).map_err(io::Error::other)?;
    diag.exchange(&lookup(address, port)).and_then(|answer| parse(&answer))
}

/// `struct nlmsghdr` and `struct inet_diag_req_v2`: the TCP socket with this local address, in any state.
fn lookup(address: Ipv4Addr, port: u16) -> [u8; REQUEST_BYTES] {
    let mut bytes = [0; REQUEST_BYTES];
    bytes[0..4].copy_from_slice(&(REQUEST_BYTES as u32).to_ne_bytes());
    bytes[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes[6..8].copy_from_slice(&netlink_packet_core::NLM_F_REQUEST.to_ne_bytes());
    bytes[16] = libc::AF_INET as u8;
    bytes[17] = libc::IPPROTO_TCP as u8;
    bytes[20..24].fill(0xff);
    bytes[24..26].copy_from_slice(&port.to_be_bytes());
    bytes[28..32].copy_from_slice(&address.octets());
    bytes[64..72].fill(0xff);
    bytes
}

/// The answer is a socket, or the error ENOENT.
fn parse(answer: &[u8]) -> io::Result<bool> {
    let kind = answer.get(4..6).map(|b| u16::from_ne_bytes([b[0], b[1]]));
    let code = answer.get(16..20).map(|b| i32::from_ne_bytes([b[0], b[1], b[2], b[3]]));
    match (kind, code) {
        (Some(SOCK_DIAG_BY_FAMILY), _) => Ok(true),
        (Some(NLMSG_ERROR), Some(code)) if code == -libc::ENOENT => Ok(false),
        (Some(NLMSG_ERROR), Some(code)) => Err(io::Error::from_raw_os_error(-code)),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_answers() {
        let error = |code: i32| {
            let mut bytes = [0; 36];
            bytes[4] = 2;
            bytes[16..20].copy_from_slice(&code.to_ne_bytes());
            bytes
        };
        let mut socket = [0; 80];
        socket[4] = 20;
        assert!(parse(&socket).is_ok_and(|found| found));
        assert!(parse(&error(-2)).is_ok_and(|found| !found));
        assert_eq!(parse(&error(-1)).map_err(|e| e.raw_os_error()), Err(Some(1)));
        assert!(parse(&[]).is_err());
    }
}
