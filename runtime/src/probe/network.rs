//! Links, firewall and socket lookup.

use std::io;
use std::net::{IpAddr, Ipv4Addr, TcpListener};

use libc::NETLINK_ROUTE;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::{Probed, required, yes};
use crate::kernel::namespace::on_own_thread;
use crate::net::{self, Ipv4Subnet, Netlink};

pub fn rows() -> Vec<Probed> {
    vec![
        (
            required(
                "virtual network links (veth)",
                "an address for each container",
                "modprobe veth; a kernel built with CONFIG_VETH",
            ),
            in_new_network(veth),
        ),
        (
            required(
                "socket lookup (sock_diag)",
                "noticing when a container listens",
                "modprobe tcp_diag; a kernel built with CONFIG_INET_TCP_DIAG",
            ),
            listening(),
        ),
        (
            required(
                "nf_tables",
                "isolating replicas in the network",
                "modprobe -a nf_tables nft_fib_inet nft_reject_inet; a kernel built with CONFIG_NF_TABLES_INET, CONFIG_NFT_FIB_INET and CONFIG_NFT_REJECT",
            ),
            in_new_network(nf_tables),
        ),
    ]
}

/// Runs a probe on a thread with a temporary network namespace.
fn in_new_network(attempt: fn() -> io::Result<String>) -> io::Result<String> {
    on_own_thread("probe", move || {
        // SAFETY: changes only this thread's network namespace, and the thread does nothing else.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
        attempt()
    })
}

fn veth() -> io::Result<String> {
    let netlink = Netlink::open(NETLINK_ROUTE).map_err(io::Error::other)?;
    let mut link = LinkMessage::default();
    link.attributes =
        vec![LinkAttribute::IfName("probe0".to_owned()), LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Veth)])];
    yes(netlink.request(vec![(RouteNetlinkMessage::NewLink(link), NLM_F_CREATE | NLM_F_EXCL)]))
}

fn nf_tables() -> io::Result<String> {
    let subnet = Ipv4Subnet::new(Ipv4Addr::new(10, 0, 0, 0), 24).map_err(io::Error::other)?;
    yes(net::try_rules(subnet).map_err(io::Error::other))
}

/// Looks up a listener of this process.
fn listening() -> io::Result<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    let IpAddr::V4(host) = address.ip() else { return Err(io::ErrorKind::InvalidData.into()) };
    match net::is_listening_here(host, address.port())? {
        true => Ok("yes".to_owned()),
        false => Err(io::Error::other("a listening socket was not found")),
    }
}
