//! Messages for the kernel's routing socket, each with its flags.

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, BorrowedFd};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use netlink_packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::dial::INGRESS_ADDRESS;

pub type LinkRequest = (RouteNetlinkMessage, u16);

pub const LOOPBACK_INDEX: u32 = 1;
/// Next hop of all containers. It exists only in their routes and neighbour tables.
const NEXT_HOP: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
const HOST_MAC: [u8; 6] = [0x02, 0xbe, 0x11, 0x00, 0x00, 0x01];

/// A veth uses one queue by default. Without these attributes, however, the kernel first creates one for each CPU and removes the rest, which waits twice
/// for all CPUs.
const ONE_TX_QUEUE: LinkAttribute = LinkAttribute::NumTxQueues(1);
const ONE_RX_QUEUE: LinkAttribute = LinkAttribute::NumRxQueues(1);

/// Creates a veth pair: `name` on the host and `eth0` in the container's namespace. Moving an existing link there would take 15 ms.
pub fn new_link(address: Ipv4Addr, name: String, namespace: BorrowedFd<'_>) -> LinkRequest {
    let mut peer = LinkMessage::default();
    peer.attributes = vec![
        LinkAttribute::IfName("eth0".to_owned()),
        LinkAttribute::Address(container_mac(address)),
        LinkAttribute::NetNsFd(namespace.as_raw_fd()),
        ONE_TX_QUEUE,
        ONE_RX_QUEUE,
    ];
    let mut link = LinkMessage::default();
    link.attributes = vec![
        LinkAttribute::IfName(name),
        LinkAttribute::Address(HOST_MAC.to_vec()),
        ONE_TX_QUEUE,
        ONE_RX_QUEUE,
        LinkAttribute::LinkInfo(vec![
            LinkInfo::Kind(InfoKind::Veth),
            LinkInfo::Data(InfoData::Veth(vec![InfoVeth::Peer(peer)])),
        ]),
    ];
    (RouteNetlinkMessage::NewLink(link), NLM_F_CREATE | NLM_F_EXCL)
}

/// Configures the host's end of a link.
pub fn host_side(address: Ipv4Addr, index: u32) -> Vec<LinkRequest> {
    vec![
        link_up(index),
        new_route(Some((address, 32)), None, index),
        new_neighbour(address, container_mac(address), index),
    ]
}

/// Configures loopback and `eth0` in the container's namespace.
pub fn container_side(address: Ipv4Addr, index: u32) -> Vec<LinkRequest> {
    vec![
        link_up(LOOPBACK_INDEX),
        new_address(address, index),
        link_up(index),
        new_neighbour(NEXT_HOP, HOST_MAC.to_vec(), index),
        new_route(Some((NEXT_HOP, 32)), None, index),
        new_route(None, Some(NEXT_HOP), index),
        ingress_route(address),
    ]
}

/// A locally administered MAC address derived from the IP address.
fn container_mac(address: Ipv4Addr) -> Vec<u8> {
    let [a, b, c, d] = address.octets();
    vec![0x02, 0xbe, a, b, c, d]
}

/// Disables ARP on veth links: both ends have permanent neighbour entries, so forged ARP messages have no effect.
fn link_up(index: u32) -> LinkRequest {
    let flags = if index == LOOPBACK_INDEX { LinkFlags::Up } else { LinkFlags::Up | LinkFlags::NoArp };
    let mut link = LinkMessage::default();
    link.header.index = index;
    link.header.flags = flags;
    link.header.change_mask = flags;
    (RouteNetlinkMessage::SetLink(link), 0)
}

fn new_address(address: Ipv4Addr, index: u32) -> LinkRequest {
    let mut message = AddressMessage::default();
    message.header.family = AddressFamily::Inet;
    message.header.prefix_len = 32;
    message.header.index = index;
    message.attributes =
        vec![AddressAttribute::Local(IpAddr::V4(address)), AddressAttribute::Address(IpAddr::V4(address))];
    (RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_EXCL)
}

fn new_neighbour(address: Ipv4Addr, mac: Vec<u8>, index: u32) -> LinkRequest {
    let mut entry = NeighbourMessage::default();
    entry.header.family = AddressFamily::Inet;
    entry.header.ifindex = index;
    entry.header.state = NeighbourState::Permanent;
    entry.attributes = vec![
        NeighbourAttribute::Destination(NeighbourAddress::Inet(address)),
        NeighbourAttribute::LinkLayerAddress(mac),
    ];
    (RouteNetlinkMessage::NewNeighbour(entry), NLM_F_CREATE | NLM_F_REPLACE)
}

/// Without a destination it is the default route.
fn new_route(destination: Option<(Ipv4Addr, u8)>, gateway: Option<Ipv4Addr>, index: u32) -> LinkRequest {
    let mut message = RouteMessage::default();
    message.header.address_family = AddressFamily::Inet;
    message.header.table = RouteHeader::RT_TABLE_MAIN;
    message.header.protocol = RouteProtocol::Static;
    message.header.kind = RouteType::Unicast;
    message.header.scope = if gateway.is_some() { RouteScope::Universe } else { RouteScope::Link };
    if let Some((address, bits)) = destination {
        message.header.destination_prefix_length = bits;
        message.attributes.push(RouteAttribute::Destination(RouteAddress::Inet(address)));
    }
    if let Some(gateway) = gateway {
        message.attributes.push(RouteAttribute::Gateway(RouteAddress::Inet(gateway)));
    }
    message.attributes.push(RouteAttribute::Oif(index));
    (RouteNetlinkMessage::NewRoute(message), NLM_F_CREATE | NLM_F_REPLACE)
}

/// Lets the ingress connect from its own address to the container with this `address`.
pub fn ingress_route(address: Ipv4Addr) -> LinkRequest {
    local_route(INGRESS_ADDRESS, 32, address)
}

/// Makes a range local. Connections to it come from the container's own address.
pub fn local_route(first: Ipv4Addr, prefix: u8, source: Ipv4Addr) -> LinkRequest {
    let mut request = new_route(Some((first, prefix)), None, LOOPBACK_INDEX);
    if let RouteNetlinkMessage::NewRoute(route) = &mut request.0 {
        (route.header.table, route.header.kind, route.header.scope) =
            (libc::RT_TABLE_LOCAL, RouteType::Local, RouteScope::Host);
        route.attributes.push(RouteAttribute::PrefSource(RouteAddress::Inet(source)));
    }
    request
}
