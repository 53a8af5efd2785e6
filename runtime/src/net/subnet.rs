//! Address ranges for containers.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// An [`Ipv4Net`] that can hold containers, such as `10.1.0.0/22`: it has a prefix of 8 to 30, and no host bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Ipv4Subnet(Ipv4Net);

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{0:?} is not an IPv4 subnet: write it as 10.1.0.0/22, with a prefix of 8 to 30")]
pub struct SubnetError(String);

pub fn netmask(prefix: u8) -> u32 {
    !u32::MAX.checked_shr(prefix.into()).unwrap_or(0)
}

impl Ipv4Subnet {
    pub fn contains(self, address: Ipv4Addr) -> bool {
        self.0.contains(&address)
    }

    /// Returns the subnet of `prefix` bits that contains `address`.
    pub fn new(address: Ipv4Addr, prefix: u8) -> Result<Self, SubnetError> {
        if !(8..=30).contains(&prefix) {
            return Err(SubnetError(format!("{address}/{prefix}")));
        }
        Ok(Self(Ipv4Net::new_assert(address, prefix).trunc()))
    }

    /// The network address, which no container gets.
    pub fn first(self) -> Ipv4Addr {
        self.0.network()
    }

    pub fn prefix(self) -> u8 {
        self.0.prefix_len()
    }

    /// Number of addresses for containers: all but the network and the broadcast address.
    pub fn room(self) -> u32 {
        u32::from(self.0.hostmask()) - 1
    }

    /// Returns the container address with this number, counted from 0.
    pub fn address(self, number: u32) -> Option<Ipv4Addr> {
        self.0.hosts().nth(number as usize)
    }
}

impl fmt::Display for Ipv4Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl FromStr for Ipv4Subnet {
    type Err = SubnetError;
    fn from_str(text: &str) -> Result<Self, SubnetError> {
        let net: Ipv4Net = text.parse().map_err(|_| SubnetError(text.to_owned()))?;
        Self::new(net.addr(), net.prefix_len())
    }
}

impl TryFrom<String> for Ipv4Subnet {
    type Error = SubnetError;
    fn try_from(text: String) -> Result<Self, SubnetError> {
        text.parse()
    }
}

impl From<Ipv4Subnet> for String {
    fn from(subnet: Ipv4Subnet) -> Self {
        subnet.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_and_broadcast_address_are_not_assigned() {
        let subnet: Ipv4Subnet = "10.9.8.7/30".parse().expect("a subnet");
        assert_eq!(subnet.to_string(), "10.9.8.4/30");
        assert_eq!(subnet.room(), 2);
        assert_eq!(subnet.address(0), Some(Ipv4Addr::new(10, 9, 8, 5)));
        assert_eq!(subnet.address(1), Some(Ipv4Addr::new(10, 9, 8, 6)));
        assert_eq!(subnet.address(2), None);
    }

    #[test]
    fn invalid_subnets_are_rejected() {
        for bad in ["10.0.0.0", "10.0.0.0/31", "10.0.0.0/7", "x/24", "10.0.0.0/x", "::/64"] {
            assert_eq!(bad.parse::<Ipv4Subnet>(), Err(SubnetError(bad.to_owned())), "{bad}");
        }
    }
}
