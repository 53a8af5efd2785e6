//! Finds free ports and IP addresses, so that several `dev` clusters can run on one machine without options.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;

use bellows_runtime::handle::Ipv4Subnet;
use bellows_types::ClusterRange;
use bellows_types::ports::{INGRESS_PORT, LINK_PORT};

use super::plan::{DevFolders, NodePlan, parse_range};
use crate::failure::Failure;

/// Second bytes of the ranges `10.N.0.0/16` to try. 10.98 is the default of `bellows local`.
const CANDIDATES: [u8; 24] = [
    97, 99, 100, 101, 102, 103, 104, 105, 106, 107, 108, 109, 110, 111, 112, 113, 114, 115, 116, 117, 118, 119, 120,
    121,
];

/// Returns `default`, or the same address with a free port if another program uses it.
pub fn free_or(default: SocketAddr) -> SocketAddr {
    if is_free(default) { default } else { SocketAddr::new(default.ip(), 0) }
}

fn is_free(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_ok()
}

/// Returns the range of the last start with this folder, because its replicas may still run, else a free one.
pub fn choose_range(folders: &DevFolders) -> Result<Ipv4Subnet, Failure> {
    let file = folders.range();
    if let Some(range) = fs::read_to_string(&file).ok().and_then(|text| parse_range(text.trim()).ok()) {
        return Ok(range);
    }
    let routes = fs::read_to_string(ClusterRange::ROUTES_FILE).unwrap_or_default();
    let free = CANDIDATES.into_iter().find(|second| is_unused(*second, &routes));
    let Some(second) = free else {
        return Err(Failure::failed("all IP ranges from 10.97.0.0/16 to 10.121.0.0/16 are in use on this machine")
            .hint("choose an unused /16 with --range, for example --range 10.200.0.0/16"));
    };
    parse_range(&format!("10.{second}.0.0/16")).map_err(Failure::failed)
}

/// Remembers the range for the next start with this folder.
pub fn save_range(file: &Path, range: Ipv4Subnet) -> Result<(), Failure> {
    fs::write(file, format!("{range}\n"))
        .map_err(|error| Failure::failed(format!("cannot write {}: {error}", file.display())))
}

/// Another `dev` cluster with this range listens on the link address of its first node.
fn is_unused(second: u8, routes: &str) -> bool {
    let link = SocketAddr::from((Ipv4Addr::new(127, second, 16, 1), LINK_PORT));
    is_free(link) && !ClusterRange(10, second).is_routed(routes)
}

/// Returns each node's address for requests to apps: 127.0.0.1 for the first node, 127.0.0.2 for the second, or addresses of this
/// cluster's own if another program uses those.
pub fn ingress_addresses(nodes: &[NodePlan]) -> Vec<IpAddr> {
    let shared = |node: &NodePlan| Ipv4Addr::new(127, 0, 0, u8::try_from(node.number).unwrap_or(1));
    let are_free = nodes.iter().all(|node| is_free(SocketAddr::from((shared(node), INGRESS_PORT))));
    nodes.iter().map(|node| if are_free { shared(node) } else { link_address(node) }.into()).collect()
}

/// Derived from the subnet, so that several clusters do not collide.
pub fn link_address(node: &NodePlan) -> Ipv4Addr {
    let [_, second, third, _] = node.subnet.first().octets();
    Ipv4Addr::new(127, second, third, 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_used_port_is_replaced() {
        let used = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = used.local_addr().expect("a bound socket");
        assert_eq!(free_or(address).port(), 0);
        drop(used);
        assert_eq!(free_or(address), address);
    }

    #[test]
    fn a_folder_keeps_its_range() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let folders = DevFolders { root: folder.path().to_owned() };
        let range = parse_range("10.203.0.0/16").expect("a /16");
        save_range(&folders.range(), range).expect("writable");
        assert_eq!(choose_range(&folders).expect("it was saved").to_string(), range.to_string());
    }
}
