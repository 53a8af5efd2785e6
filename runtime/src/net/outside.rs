//! Tells whether the firewall would let a replica connect to an address, for connections that the agent makes for an app.

use std::io;
use std::net::SocketAddrV4;

use ipnet::Ipv4Net;

use super::routing::route_to;
use super::rules::{FORBIDDEN, LINK_PREFIX};
use crate::spec::EgressTarget;

/// Why a replica could not connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EgressRefusal {
    #[error("no app may reach loopback, link-local, multicast and reserved addresses")]
    Forbidden,
    #[error("no app may reach its own node")]
    OwnNode,
    #[error("apps reach each other only by name")]
    Replica,
    #[error("the app's `egress` does not allow it")]
    NotListed,
}

/// Applies the rules of [`super::rules`] for a replica with all egress, or with these targets.
///
/// # Errors
/// The node has no route to the address, or its routes cannot be read.
pub fn egress_refusal(
    has_egress: bool,
    targets: &[EgressTarget],
    to: SocketAddrV4,
) -> io::Result<Option<EgressRefusal>> {
    let address = *to.ip();
    if FORBIDDEN.iter().any(|net| net.contains(&address)) {
        return Ok(Some(EgressRefusal::Forbidden));
    }
    let is_listed = |target: &EgressTarget| {
        Ipv4Net::new(target.first, target.prefix).is_ok_and(|net| net.contains(&address))
            && (target.ports.is_empty() || target.ports.contains(&to.port()))
    };
    if !has_egress && !targets.iter().any(is_listed) {
        return Ok(Some(EgressRefusal::NotListed));
    }
    Ok(match route_to(address)? {
        None => Some(EgressRefusal::OwnNode),
        Some(link) if link.starts_with(LINK_PREFIX) => Some(EgressRefusal::Replica),
        Some(_) => None,
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    /// None of these gets as far as the node's routes.
    #[test]
    fn forbidden_and_unlisted_addresses_are_refused() {
        let targets = [EgressTarget { first: Ipv4Addr::new(192, 0, 2, 0), prefix: 24, ports: vec![443] }];
        let cases = [
            (true, "127.0.0.1:6379", EgressRefusal::Forbidden),
            (true, "0.0.0.0:6379", EgressRefusal::Forbidden),
            (true, "169.254.0.1:80", EgressRefusal::Forbidden),
            (true, "255.255.255.255:80", EgressRefusal::Forbidden),
            (false, "192.0.2.1:80", EgressRefusal::NotListed),
            (false, "192.0.3.1:443", EgressRefusal::NotListed),
        ];
        for (has_egress, to, expected) in cases {
            let refusal = egress_refusal(has_egress, &targets, to.parse().expect("an address"));
            assert_eq!(refusal.expect("no route is read"), Some(expected), "{to}");
        }
    }
}
