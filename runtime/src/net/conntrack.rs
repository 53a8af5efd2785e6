//! The kernel's list of tracked connections.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::{fs, io};

use netlink_bindings::conntrack::{ConntrackAttrs, IterableTupleAttrs, PushConntrackAttrs};
use netlink_bindings::traits::Pusher;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};

use super::netlink::Netlink;
use super::nftables::{IPV4, attributes, message};
use super::subnet::Ipv4Subnet;

/// The end of error messages.
pub const NEEDS_MODULE: &str = "this needs the kernel module nf_conntrack_netlink";

/// From `linux/netfilter/nfnetlink_conntrack.h`.
const IPCTNL_MSG_CT_GET: i32 = 1;
const IPCTNL_MSG_CT_DELETE: i32 = 2;
/// From the kernel's `nf_internals.h`.
const FILTER_SOURCE_ADDRESS: u32 = 1;

/// Missing while the module nf_conntrack is not loaded.
const COUNT: &str = "/proc/sys/net/netfilter/nf_conntrack_count";

/// Returns the addresses of a subnet that have opened connections. Does not make the kernel load its modules for connection tracking.
pub fn sources_in(socket: &Netlink, subnet: Ipv4Subnet) -> io::Result<BTreeSet<Ipv4Addr>> {
    match fs::read_to_string(COUNT) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        Ok(count) if count.trim() == "0" => return Ok(BTreeSet::new()),
        other => other?,
    };
    let all = socket.dump(&request(IPCTNL_MSG_CT_GET, NLM_F_DUMP, &[]))?;
    let tuples = all.iter().filter_map(|listed| ConntrackAttrs::new(attributes(listed)).get_tuple_orig().ok());
    Ok(tuples.filter_map(|tuple| source_of(&tuple)).filter(|source| subnet.contains(*source)).collect())
}

/// Deletes the connections that an address has opened. The kernel can delete by a filter only since Linux 6.12, so they are listed first.
pub fn delete_connections_from(socket: &Netlink, source: Ipv4Addr) -> io::Result<()> {
    let filter =
        PushConntrackAttrs::new(Vec::new()).nested_filter().push_orig_flags(FILTER_SOURCE_ADDRESS).end_nested();
    let filter = filter.nested_tuple_orig().nested_tuple_ip().push_ip_v4_src(source).end_nested().end_nested();
    for listed in socket.dump(&request(IPCTNL_MSG_CT_GET, NLM_F_DUMP, &filter.end_nested()))? {
        let connection = ConntrackAttrs::new(attributes(&listed));
        // A request without a tuple would delete all connections of the node.
        let Ok(tuple) = connection.get_tuple_orig() else { continue };
        if source_of(&tuple) != Some(source) {
            continue;
        }
        let mut name = PushConntrackAttrs::new(Vec::new()).nested_tuple_orig();
        name.as_vec_mut().extend(tuple.get_buf());
        let mut name = name.end_nested();
        if let Ok(zone) = connection.get_zone() {
            name = name.push_zone(zone);
        }
        match socket.acknowledged(&request(IPCTNL_MSG_CT_DELETE, NLM_F_ACK, &name.end_nested())) {
            // It has expired meanwhile.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {}
            other => other?,
        }
    }
    Ok(())
}

fn source_of(tuple: &IterableTupleAttrs<'_>) -> Option<Ipv4Addr> {
    tuple.get_tuple_ip().and_then(|addresses| addresses.get_ip_v4_src()).ok()
}

fn request(kind: i32, flags: u16, attributes: &[u8]) -> Vec<u8> {
    message(libc::NFNL_SUBSYS_CTNETLINK << 8 | kind, flags, IPV4, 0, attributes)
}
