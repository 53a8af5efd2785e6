//! The node's own routing, as far as it concerns replicas.
//!
//! The routes to replicas are in the main table. VPN clients such as Tailscale keep theirs in another table, which a rule puts first. If that
//! table has a default route, the answers to replicas would go into the tunnel. A rule for the replicas' subnet then comes before it.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;

use libc::NETLINK_ROUTE;
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REQUEST};

use super::NetError;
use super::netlink::{Netlink, attribute};
use super::subnet::Ipv4Subnet;

/// Lower than those of Tailscale (5210), strongSwan (220) and NetBird (100). wg-quick goes below any, but looks at the main table first.
const RULE_PRIORITY: u32 = 90;
/// A route with at least this prefix leads to a network that really uses the addresses. A shorter one is a summary, such as 10.0.0.0/8.
const NETWORK_PREFIX: u8 = 16;
/// `struct nlmsghdr`.
const HEADER_BYTES: usize = 16;
const INET: u8 = libc::AF_INET as u8;

/// Where the node would send a packet for the replicas' subnet without a rule of the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubnetRoute {
    MainTable,
    /// Another table comes first, and has a default route or a summary.
    Covered,
    /// Another table comes first, and has a network with the same addresses. A rule would cut the node off from some of its machines.
    Conflict,
}

/// Adds the rule if the subnet is [`SubnetRoute::Covered`].
pub fn keep_replicas_reachable(subnet: Ipv4Subnet) -> Result<SubnetRoute, NetError> {
    let socket = Netlink::open(NETLINK_ROUTE)?;
    let failed = |source| NetError::RoutingRule { subnet, source };
    let route = look_up(&socket, subnet).map_err(failed)?;
    if route == SubnetRoute::Covered {
        match socket.acknowledged(&rule(libc::RTM_NEWRULE, NLM_F_CREATE | NLM_F_EXCL, subnet)) {
            Ok(()) => {
                tracing::info!(%subnet, "added a routing rule for replicas, because another table comes before the main one")
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(failed(error)),
        }
    }
    Ok(route)
}

/// A missing rule is no error, nor is a kernel without rules.
pub fn remove_rule(subnet: Ipv4Subnet) -> Result<(), NetError> {
    match Netlink::open(NETLINK_ROUTE)?.acknowledged(&rule(libc::RTM_DELRULE, 0, subnet)) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EOPNOTSUPP | libc::EAFNOSUPPORT)) => {
            Ok(())
        }
        removed => removed.map_err(|source| NetError::RoutingRule { subnet, source }),
    }
}

/// Returns the command that adds the same rule.
pub fn rule_command(subnet: Ipv4Subnet) -> String {
    format!("ip rule add priority {RULE_PRIORITY} to {subnet} lookup main suppress_prefixlength 31")
}

/// Asks for the subnet's first address. No replica has it, so the agent's rule does not change the answer.
fn look_up(socket: &Netlink, subnet: Ipv4Subnet) -> io::Result<SubnetRoute> {
    // `struct rtmsg`: family, prefix, three bytes, table, three bytes, flags.
    let flags = libc::RTM_F_LOOKUP_TABLE | libc::RTM_F_FIB_MATCH;
    let body =
        [&[INET, 32, 0, 0, 0, 0, 0, 0][..], &flags.to_ne_bytes(), &attribute(libc::RTA_DST, &subnet.first().octets())];
    let answer = match socket.get(&message(libc::RTM_GETROUTE, 0, &body.concat())) {
        // There is no route, or one of the types `unreachable`, `prohibit` and `blackhole`.
        Err(error)
            if matches!(
                error.raw_os_error(),
                Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL)
            ) =>
        {
            None
        }
        answer => answer?,
    };
    Ok(match answer.as_ref().and_then(|answer| answer.get(HEADER_BYTES..)) {
        Some([_, prefix, _, _, table, ..]) if *table != libc::RT_TABLE_MAIN => {
            if *prefix < NETWORK_PREFIX {
                SubnetRoute::Covered
            } else {
                SubnetRoute::Conflict
            }
        }
        _ => SubnetRoute::MainTable,
    })
}

/// Returns the name of the link through which the node forwards to an address. `None` if the node itself receives it.
pub fn route_to(address: std::net::Ipv4Addr) -> io::Result<Option<String>> {
    /// `struct rtmsg`, in which the route's type is the eighth byte.
    const ROUTE_BYTES: usize = 12;
    let socket = Netlink::open(NETLINK_ROUTE).map_err(io::Error::other)?;
    let body = [&[INET, 32, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0][..], &attribute(libc::RTA_DST, &address.octets())].concat();
    let answer = socket.get(&message(libc::RTM_GETROUTE, 0, &body))?.ok_or(io::ErrorKind::NetworkUnreachable)?;
    if answer.get(HEADER_BYTES + 7) != Some(&libc::RTN_UNICAST) {
        return Ok(None);
    }
    let link =
        answer.get(HEADER_BYTES + ROUTE_BYTES..).and_then(|attributes| find_attribute(attributes, libc::RTA_OIF));
    let index = link.and_then(|bytes| bytes.try_into().ok()).ok_or(io::ErrorKind::InvalidData)?;
    socket.name_of(u32::from_ne_bytes(index)).map(Some)
}

/// The rule uses only routes to single addresses, as replicas have.
fn rule(kind: u16, flags: u16, subnet: Ipv4Subnet) -> Vec<u8> {
    const FR_ACT_TO_TBL: u8 = 1;
    const FRA_DST: u16 = 1;
    const FRA_PRIORITY: u16 = 6;
    const FRA_SUPPRESS_PREFIXLEN: u16 = 14;
    let body = [
        // `struct fib_rule_hdr`.
        vec![INET, subnet.prefix(), 0, 0, libc::RT_TABLE_MAIN, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0],
        attribute(FRA_DST, &subnet.first().octets()),
        attribute(FRA_PRIORITY, &RULE_PRIORITY.to_ne_bytes()),
        attribute(FRA_SUPPRESS_PREFIXLEN, &31_u32.to_ne_bytes()),
    ];
    message(kind, flags | NLM_F_ACK, &body.concat())
}

/// Returns the names of all bridges. The kernel selects them, so the links to replicas cost next to nothing.
pub fn bridges() -> io::Result<BTreeSet<OsString>> {
    /// `struct ifinfomsg`.
    const LINK_BYTES: usize = 16;
    let kind = attribute(libc::IFLA_LINKINFO, &attribute(libc::IFLA_INFO_KIND, b"bridge\0"));
    let request = message(libc::RTM_GETLINK, NLM_F_DUMP, &[&[0; LINK_BYTES][..], &kind].concat());
    let links = Netlink::open(NETLINK_ROUTE).map_err(io::Error::other)?.dump(&request)?;
    let name = |link: &Vec<u8>| {
        let name = find_attribute(link.get(HEADER_BYTES + LINK_BYTES..)?, libc::IFLA_IFNAME)?;
        Some(OsString::from_vec(name.strip_suffix(&[0])?.to_vec()))
    };
    Ok(links.iter().filter_map(name).collect())
}

fn find_attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    while let [a, b, c, d, ..] = *attributes {
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes([c, d]) == wanted {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
    None
}

/// `Netlink` sets the sequence number.
fn message(kind: u16, flags: u16, body: &[u8]) -> Vec<u8> {
    let length = (HEADER_BYTES + body.len()) as u32;
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &(flags | NLM_F_REQUEST).to_ne_bytes(), &[0; 8], body].concat()
}
