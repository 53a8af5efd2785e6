//! Reads what the table of an earlier process allows, because its replicas may still run.
//!
//! An operator may have saved the rules and loaded them again with `nft`, which has several encodings for the same rule.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

use super::netlink::Netlink;
use super::nftables::Expression::{Accept, Equal, InSet, Jump, Load, Mask, Masquerade, Meta};
use super::nftables::{self, Expression, HeaderField, INET, IPV4, KernelRule, MetaKey};
use super::rules::{self, DESTINATION_OFFSET, DESTINATION_PORT, EGRESS, EgressRules, SOURCE_OFFSET, TARGETS};
use super::subnet::netmask;
use super::targets::{self, CHAIN_PREFIX, Targets};
use crate::spec::EgressTarget;

/// Returns `None` if there is no table, or if no app had egress.
pub fn read_egress(socket: &Netlink, table: &str) -> io::Result<Option<EgressRules>> {
    let rules = nftables::rules_of(socket, INET, table)?;
    if !rules.iter().any(|rule| rule.expressions.contains(&Some(Masquerade))) {
        return Ok(None);
    }
    let addresses = match nftables::keys_of::<4>(socket, table, EGRESS) {
        Err(error) if [io::ErrorKind::InvalidData, io::ErrorKind::NotFound].contains(&error.kind()) => {
            tracing::warn!(table, %error, "replacing an egress set that another program changed");
            Vec::new()
        }
        other => other?,
    };
    Ok(Some(EgressRules {
        addresses: addresses.into_iter().map(Ipv4Addr::from).collect(),
        targets: read_targets(socket, table, rules)?,
        transit: None,
    }))
}

fn read_targets(socket: &Netlink, table: &str, rules: Vec<KernelRule>) -> io::Result<Targets> {
    let mut sources_by_chain = BTreeMap::<_, Vec<_>>::new();
    let mut targets_by_chain = BTreeMap::<_, Vec<_>>::new();
    for KernelRule { chain, expressions, .. } in rules {
        let rule: Vec<_> = expressions.into_iter().collect::<Option<_>>().unwrap_or_default();
        let is_shared = chain.starts_with(CHAIN_PREFIX);
        match parse(&rule) {
            _ if !is_shared && chain != TARGETS => {}
            _ if is_shared && rule == rules::refuse_protocols_without_ports() => {}
            Some(TargetRule::Jump { source, chain }) if !is_shared => {
                sources_by_chain.entry(chain.to_owned()).or_default().push(source);
            }
            Some(TargetRule::Accept { mut target, port_set }) if is_shared => {
                if let Some(set) = port_set {
                    target.ports = nftables::keys_of(socket, table, set)?.into_iter().map(u16::from_be_bytes).collect();
                    // A target without ports would allow all traffic.
                    if target.ports.is_empty() {
                        continue;
                    }
                }
                targets_by_chain.entry(chain).or_default().push(target);
            }
            _ => tracing::warn!(table, chain, "removing a firewall rule that another program added"),
        }
    }
    let mut all = Targets::default();
    for (chain, targets) in targets_by_chain {
        all.set(&sources_by_chain.remove(&chain).unwrap_or_default(), targets::destinations(&targets));
    }
    Ok(all)
}

#[derive(Debug, PartialEq, Eq)]
enum TargetRule<'a> {
    /// See [`rules::source_rule`].
    Jump { source: Ipv4Addr, chain: &'a str },
    /// See [`rules::destination_rule`]. `port_set` has the ports, if the rule does not.
    Accept { target: EgressTarget, port_set: Option<&'a str> },
}

fn parse(rule: &[Expression]) -> Option<TargetRule<'_>> {
    if let Some(rule) = rule.strip_prefix(rules::from_replica_link().as_slice()) {
        let (source, 32, [Jump(chain)]) = parse_range(rule, SOURCE_OFFSET)? else { return None };
        return Some(TargetRule::Jump { source, chain });
    }
    let (first, prefix, rest) = parse_range(rule, DESTINATION_OFFSET)?;
    let (ports, port_set) = match rest {
        [Accept] => (Vec::new(), None),
        [Load(DESTINATION_PORT), Equal(port), Accept] => {
            (vec![u16::from_be_bytes(port.as_slice().try_into().ok()?)], None)
        }
        [Load(DESTINATION_PORT), InSet(name), Accept] => (Vec::new(), Some(name.as_str())),
        _ => return None,
    };
    Some(TargetRule::Accept { target: EgressTarget { first, prefix, ports }, port_set })
}

/// Parses a test of the address at this offset of the IPv4 header. Returns the range's first address, its prefix, and the rest of the rule.
fn parse_range(rule: &[Expression], address_offset: u32) -> Option<(Ipv4Addr, u8, &[Expression])> {
    let rule = rule.strip_prefix(&[Meta(MetaKey::Family), Equal(vec![IPV4])])?;
    let tests = match rule {
        [Load(HeaderField::Network { offset, .. }), tests @ ..] if *offset == address_offset => tests,
        _ => return None,
    };
    let (mask, value, rest) = match tests {
        [Equal(value), rest @ ..] => (vec![u8::MAX; value.len()], value, rest),
        [Mask(mask), Equal(value), rest @ ..] if mask.len() == value.len() => (mask.clone(), value, rest),
        _ => return None,
    };
    let mask = padded(&mask)?;
    let prefix = mask.leading_ones() as u8;
    (mask == netmask(prefix)).then_some((padded(value)?.into(), prefix, rest))
}

/// A test of a prefix of whole bytes leaves out the other bytes.
fn padded(leading_bytes: &[u8]) -> Option<u32> {
    let mut bytes = [0; 4];
    bytes.get_mut(..leading_bytes.len())?.copy_from_slice(leading_bytes);
    Some(u32::from_be_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 2);

    #[test]
    fn rules_are_read_as_they_were_written() {
        let rule = rules::source_rule(SOURCE, "targets_1");
        assert_eq!(parse(&rule), Some(TargetRule::Jump { source: SOURCE, chain: "targets_1" }));
        for prefix in 0..=32 {
            for ports in [vec![], vec![443]] {
                let target = EgressTarget { first: (0xc633_64ab & netmask(prefix)).into(), prefix, ports };
                let rule = rules::destination_rule(&target);
                assert_eq!(parse(&rule), Some(TargetRule::Accept { target, port_set: None }));
            }
        }
    }

    #[test]
    fn other_rules_are_not_taken_for_targets() {
        let load = |offset, bytes| Load(HeaderField::Network { offset, bytes });
        let destination = [load(16, 4), Equal(vec![192, 0, 2, 7])];
        for (what, tests) in [
            ("no destination", vec![]),
            ("a source", vec![load(12, 4), Equal(SOURCE.octets().into())]),
            ("no prefix", vec![load(16, 4), Mask(vec![255, 0, 255, 0]), Equal(vec![10, 0, 7, 0])]),
            ("another field", [&destination[..], &[load(8, 1), Equal(vec![64])]].concat()),
            ("one protocol", [&destination[..], &[Meta(MetaKey::Protocol), Equal(vec![6])]].concat()),
        ] {
            let rule = [&[Meta(MetaKey::Family), Equal(vec![IPV4])], &tests[..], &[Accept]].concat();
            assert_eq!(parse(&rule), None, "{what}");
        }
    }

    #[test]
    fn a_range_of_sources_is_not_taken_for_a_replica() {
        let sources = [Load(HeaderField::Network { offset: 12, bytes: 3 }), Equal(vec![10, 1, 0])];
        let ipv4 = [Meta(MetaKey::Family), Equal(vec![IPV4])];
        let rule = [&rules::from_replica_link()[..], &ipv4, &sources, &[Jump("targets_1".to_owned())]].concat();
        assert_eq!(parse(&rule), None);
    }
}
