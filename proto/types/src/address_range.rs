//! The IPv4 addresses that a cluster uses for replicas and apps.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A /16, given by its first two bytes. It holds the replicas' addresses and the apps' virtual addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRange(pub u8, pub u8);

impl ClusterRange {
    /// Lists the IPv4 routes of all tables. `/proc/net/route` has only the main table, which VPN clients such as Tailscale do not use.
    pub const ROUTES_FILE: &str = "/proc/self/net/fib_trie";

    /// Returns the ranges to try, in order. They avoid the defaults of Kubernetes, k3s, Docker and Podman, because service ranges have no
    /// routes that would reveal them. The last two (RFC 2544) are for hosts that route all of 10.0.0.0/8.
    pub fn candidates() -> impl Iterator<Item = Self> {
        (70..=85).map(|second| Self(10, second)).chain([Self(198, 18), Self(198, 19)])
    }

    /// Returns the subnet for replicas. All nodes can use the same one, because these addresses never leave a node.
    pub fn replicas(self) -> String {
        format!("{}.{}.0.0/20", self.0, self.1)
    }

    /// Returns the subnet that is reserved for apps' virtual addresses.
    pub fn apps(self) -> String {
        format!("{}.{}.128.0/17", self.0, self.1)
    }

    /// Returns whether a host uses addresses of this range. `routes` is the content of its [`Self::ROUTES_FILE`].
    pub fn is_routed(self, routes: &str) -> bool {
        // VPN clients split the default route into two halves, which say nothing about addresses in use.
        const SHORTEST_PREFIX: u32 = 8;
        let first = u32::from(Ipv4Addr::new(self.0, self.1, 0, 0));
        let overlaps = |(destination, prefix): &(Ipv4Addr, u32)| {
            *prefix >= SHORTEST_PREFIX && (u32::from(*destination) ^ first).leading_zeros() >= (*prefix).min(16)
        };
        parse_routes(routes).iter().any(overlaps)
    }
}

/// Returns destinations and prefixes. A line `|-- ADDRESS` is followed by a line `/PREFIX SCOPE TYPE` for each route to that address.
fn parse_routes(text: &str) -> Vec<(Ipv4Addr, u32)> {
    let mut routes = Vec::new();
    let mut destination = None;
    for line in text.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["|--", address] => destination = address.parse().ok(),
            // Such a route only passes the lookup on to the next table.
            [_, _, "THROW", ..] => {}
            [prefix, ..] => routes.extend(destination.zip(prefix.strip_prefix('/').and_then(|bits| bits.parse().ok()))),
            [] => {}
        }
    }
    routes
}

impl fmt::Display for ClusterRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.0.0/16", self.0, self.1)
    }
}

impl FromStr for ClusterRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let address = text.strip_suffix("/16").and_then(|address| address.parse::<Ipv4Addr>().ok());
        match address.map(|address| address.octets()) {
            Some([first @ (1..=126 | 128..=223), second, 0, 0]) => Ok(Self(first, second)),
            _ => Err("expected a /16 subnet, for example 10.70.0.0/16".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_into_a_range_are_found() {
        let is_routed = |destination: &str, route: &str| {
            let main = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 0.0.0.0\n        /0 universe UNICAST";
            ClusterRange(10, 97).is_routed(&format!("{main}\nId 52:\n  |-- {destination}\n     {route}\n"))
        };
        assert!(is_routed("10.97.16.0", "/20 link UNICAST"));
        assert!(is_routed("10.97.3.4", "/32 host LOCAL"));
        assert!(is_routed("10.0.0.0", "/24 link UNICAST\n     /8 universe UNICAST"));
        assert!(!is_routed("10.96.0.0", "/16 link UNICAST"));
        assert!(!is_routed("10.97.0.0", "/16 universe THROW"));
        assert!(!is_routed("0.0.0.0", "/1 universe UNICAST"), "half of the default route");
    }

    #[test]
    fn only_whole_unicast_ranges_are_parsed() {
        assert_eq!("10.70.0.0/16".parse(), Ok(ClusterRange(10, 70)));
        for invalid in ["10.70.0.0", "10.70.0.0/20", "10.70.1.0/16", "127.0.0.0/16", "224.0.0.0/16", ""] {
            assert!(invalid.parse::<ClusterRange>().is_err(), "{invalid}");
        }
    }
}
