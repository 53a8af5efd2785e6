//! The name servers for replicas with egress on a node that cannot give them the names of apps. They ask these servers themselves, so only
//! those count that another network namespace can reach. All other replicas ask the ingress (`node_resolver`).

use std::fs;
use std::net::{IpAddr, Ipv4Addr};

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The upstream servers of systemd-resolved, which appears as 127.0.0.53 in the file above.
const RESOLVED_UPSTREAMS: &str = "/run/systemd/resolve/resolv.conf";
/// C libraries ignore further ones.
const MAX_SERVERS: usize = 3;

/// Reads the node's configuration. Returns an empty list if no server is reachable from replicas.
pub(crate) fn of_this_node() -> Vec<IpAddr> {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    usable(&read(RESOLV_CONF), &read(RESOLVED_UPSTREAMS))
}

/// Returns the servers of the first file, or those of the second if the first has only loopback addresses.
fn usable(resolv_conf: &str, upstreams: &str) -> Vec<IpAddr> {
    [resolv_conf, upstreams].into_iter().map(servers).find(|found| !found.is_empty()).unwrap_or_default()
}

/// Replicas have IPv4 only, and reach neither the node's loopback nor its link-local addresses.
fn servers(text: &str) -> Vec<IpAddr> {
    let named = text.lines().filter_map(|line| line.trim_start().strip_prefix("nameserver"));
    let addresses = named.filter_map(|rest| rest.split_whitespace().next()?.parse::<Ipv4Addr>().ok());
    let reachable = addresses.filter(|it| !it.is_loopback() && !it.is_unspecified() && !it.is_link_local());
    reachable.map(IpAddr::V4).take(MAX_SERVERS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_servers_are_skipped() {
        let v4 = |last| IpAddr::from([9, 9, 9, last]);
        let stub = "# made by systemd-resolved\nnameserver 127.0.0.53\noptions edns0 trust-ad\nsearch example.org\n";
        let behind = "nameserver 9.9.9.1\nnameserver 2620:fe::fe\nnameserver 9.9.9.2\n";
        assert_eq!(usable(stub, behind), [v4(1), v4(2)]);
        assert_eq!(usable("nameserver 9.9.9.9\n", behind), [v4(9)]);
        assert_eq!(usable("nameserver 127.0.0.1\n\tnameserver\t9.9.9.8 \n", behind), [v4(8)]);
        assert!(usable("nameserver ::1\nnameserver fe80::1%eth0\nnameserver 169.254.169.253\n", "").is_empty());
        let many = "nameserver 9.9.9.1\n".repeat(5);
        assert_eq!(usable(&many, "").len(), MAX_SERVERS);
    }
}
