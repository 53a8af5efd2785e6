//! The destinations of replicas that may reach only some.
//!
//! Replicas with the same destinations share one chain, so the table grows with the number of replicas plus that of destinations, not with their
//! product.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use sha2::{Digest, Sha256};

use super::subnet::netmask;
use crate::spec::EgressTarget;

/// The names of the shared chains begin with this.
pub const CHAIN_PREFIX: &str = "targets_";

/// A target with up to this many ports gets a rule for each. More ports get one rule with a set.
///
/// The kernel's time to load sets grows with the square of their number, so usual targets have none. Its time to list rules does too, from some ten
/// thousand on, so a target never has many.
const MAX_RULES_PER_TARGET: usize = 16;

/// One target for each rule. Equal permissions that were written in another order or twice give the same value.
pub type Destinations = BTreeSet<EgressTarget>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Targets {
    chain_by_source: BTreeMap<Ipv4Addr, String>,
    destinations_by_chain: BTreeMap<String, Destinations>,
}

impl Targets {
    pub fn is_exactly(&self, source: Ipv4Addr, destinations: &Destinations) -> bool {
        let current = self.chain_by_source.get(&source).and_then(|chain| self.destinations_by_chain.get(chain));
        current.map_or(destinations.is_empty(), |current| current == destinations)
    }

    /// Replaces the destinations of these sources.
    pub fn set(&mut self, sources: &[Ipv4Addr], destinations: Destinations) {
        let mut earlier: BTreeSet<_> =
            sources.iter().filter_map(|source| self.chain_by_source.remove(source)).collect();
        if !earlier.is_empty() {
            self.chain_by_source.values().for_each(|used| _ = earlier.remove(used));
            self.destinations_by_chain.retain(|chain, _| !earlier.contains(chain));
        }
        if !sources.is_empty() && !destinations.is_empty() {
            let chain = chain_name(&destinations);
            self.chain_by_source.extend(sources.iter().map(|source| (*source, chain.clone())));
            self.destinations_by_chain.insert(chain, destinations);
        }
    }

    /// Returns each source with the name of its chain.
    pub fn sources(&self) -> &BTreeMap<Ipv4Addr, String> {
        &self.chain_by_source
    }

    pub fn chains(&self) -> &BTreeMap<String, Destinations> {
        &self.destinations_by_chain
    }
}

pub fn destinations(targets: &[EgressTarget]) -> Destinations {
    let mut all = Destinations::new();
    for EgressTarget { first, prefix, ports } in targets {
        let first = Ipv4Addr::from(u32::from(*first) & netmask(*prefix));
        let target = |ports| EgressTarget { first, prefix: *prefix, ports };
        let ports = BTreeSet::from_iter(ports.iter().copied());
        match ports.len() {
            1..=MAX_RULES_PER_TARGET => all.extend(ports.into_iter().map(|port| target(vec![port]))),
            _ => all.extend([target(ports.into_iter().collect())]),
        }
    }
    all
}

/// The digest is long enough that no tenant can find other destinations with the name of another tenant's chain.
fn chain_name(destinations: &Destinations) -> String {
    let mut digest = Sha256::new();
    for EgressTarget { first, prefix, ports } in destinations {
        digest.update(first.octets());
        digest.update([*prefix]);
        digest.update((ports.len() as u32).to_be_bytes());
        ports.iter().for_each(|port| digest.update(port.to_be_bytes()));
    }
    format!("{CHAIN_PREFIX}{}", hex::encode(&digest.finalize()[..16]))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCES: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 1, 0, 2), Ipv4Addr::new(10, 1, 0, 3)];

    fn with_ports(last_byte: u8, ports: &[u16]) -> Destinations {
        destinations(&[EgressTarget { first: Ipv4Addr::new(192, 0, 2, last_byte), prefix: 24, ports: ports.into() }])
    }

    #[test]
    fn equal_destinations_share_a_chain_until_the_last_source_leaves() {
        let mut targets = Targets::default();
        targets.set(&SOURCES[..1], with_ports(0, &[80, 443]));
        targets.set(&SOURCES[1..], with_ports(9, &[443, 80, 80]));
        assert_eq!((targets.sources().len(), targets.chains().len()), (2, 1));
        targets.set(&SOURCES[..1], Destinations::new());
        assert!(targets.is_exactly(SOURCES[0], &Destinations::new()));
        assert!(targets.is_exactly(SOURCES[1], &with_ports(0, &[80, 443])));
        targets.set(&SOURCES[1..], Destinations::new());
        assert_eq!(targets, Targets::default());
    }

    #[test]
    fn different_destinations_have_different_chains() {
        let names =
            [&[][..], &[0], &[80], &[80, 443], &Vec::from_iter(1..100)].map(|ports| chain_name(&with_ports(0, ports)));
        assert_eq!(BTreeSet::from_iter(&names).len(), names.len(), "{names:?}");
    }
}
