//! Brings the network of a container that an earlier release has started to today's form.

use std::net::Ipv4Addr;

use libc::NETLINK_ROUTE;

use super::netlink::Netlink;
use super::{NetError, messages};

/// Adds the route for the ingress, which versions 0.1 to 0.3 did not create. Runs inside the container's namespace.
pub fn complete_routes(address: Ipv4Addr) -> Result<(), NetError> {
    let added = Netlink::open(NETLINK_ROUTE)?.request(vec![messages::ingress_route(address)]);
    added.map_err(NetError::configure(address, "add the route for the ingress"))
}
