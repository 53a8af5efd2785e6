//! The IPv4 addresses that a cluster uses for replicas and apps.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A /16, given by its first two bytes. It holds the replicas' addresses and the apps' virtual addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRange(pub u8, pub u8);

impl ClusterRange {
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

    /// Returns whether a host uses addresses of this range. `routes` is its `/proc/net/route`.
    pub fn is_routed(self, routes: &str) -> bool {
        // VPN clients split the default route into two halves, which say nothing about addresses in use.
        const SHORTEST_PREFIX: u32 = 8;
        let first = u32::from(Ipv4Addr::new(self.0, self.1, 0, 0));
        let overlaps = |(destination, mask): (u32, u32)| {
            mask.leading_ones() >= SHORTEST_PREFIX && (destination ^ first) & mask & 0xFFFF_0000 == 0
        };
        routes.lines().filter_map(destination_and_mask).any(overlaps)
    }
}

fn destination_and_mask(route: &str) -> Option<(u32, u32)> {
    let column = |number| u32::from_str_radix(route.split_whitespace().nth(number)?, 16).ok().map(u32::from_be);
    column(1).zip(column(7))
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
        let is_routed = |destination: &str, mask: &str| {
            ClusterRange(10, 97)
                .is_routed(&format!("Iface Destination\neth0\t{destination}\t00000000\t0001\t0\t0\t0\t{mask}\t0\t0\t0"))
        };
        assert!(is_routed("0010610A", "00F0FFFF"), "10.97.16.0/20");
        assert!(is_routed("0000000A", "000000FF"), "10.0.0.0/8");
        assert!(!is_routed("0010630A", "00F0FFFF"), "10.99.16.0/20");
        assert!(!is_routed("00000000", "00000000"), "the default route");
        assert!(!is_routed("00000000", "00000080"), "half of the default route");
    }

    #[test]
    fn only_whole_unicast_ranges_are_parsed() {
        assert_eq!("10.70.0.0/16".parse(), Ok(ClusterRange(10, 70)));
        for invalid in ["10.70.0.0", "10.70.0.0/20", "10.70.1.0/16", "127.0.0.0/16", "224.0.0.0/16", ""] {
            assert!(invalid.parse::<ClusterRange>().is_err(), "{invalid}");
        }
    }
}
