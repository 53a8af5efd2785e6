//! Reads what the table of an earlier process allows, because its replicas may still run.
//!
//! Release 5684883 has no shared chains: each of its rules names a source and a target. It loaded them with `nft`, which has several encodings for the
//! same rule. For example, it compares two complete addresses in one step.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

use super::netlink::Netlink;
use super::nftables::Expression::{Accept, Equal, InSet, Jump, Load, Mask, Masquerade, Meta};
use super::nftables::{self, Expression, HeaderField, INET, IPV4, KernelRule, MetaKey};
use super::rules::{self, DESTINATION_PORT, EGRESS, EgressRules, SOURCE_OFFSET, TARGETS};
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
    let mut targets_by_source = BTreeMap::<_, Vec<_>>::new();
    for KernelRule { chain, expressions, .. } in rules {
        let rule: Vec<_> = expressions.into_iter().collect::<Option<_>>().unwrap_or_default();
        let is_shared = chain.starts_with(CHAIN_PREFIX);
        match parse(&rule) {
            _ if !is_shared && chain != TARGETS => {}
            _ if is_shared && rule == rules::refuse_protocols_without_ports() => {}
            Some(TargetRule::Jump { source, chain }) if !is_shared => {
                sources_by_chain.entry(chain.to_owned()).or_default().push(source);
            }
            Some(TargetRule::Accept { source, mut target, port_set }) if source.is_none() == is_shared => {
                if let Some(set) = port_set {
                    target.ports = nftables::keys_of(socket, table, set)?.into_iter().map(u16::from_be_bytes).collect();
                    // A target without ports would allow all traffic.
                    if target.ports.is_empty() {
                        continue;
                    }
                }
                match source {
                    Some(source) => targets_by_source.entry(source).or_default().push(target),
                    None => targets_by_chain.entry(chain).or_default().push(target),
                }
            }
            _ => tracing::warn!(table, chain, "removing a firewall rule that another program added"),
        }
    }
    let mut all = Targets::default();
    for (source, targets) in targets_by_source {
        all.set(&[source], targets::destinations(&targets));
    }
    for (chain, targets) in targets_by_chain {
        all.set(&sources_by_chain.remove(&chain).unwrap_or_default(), targets::destinations(&targets));
    }
    Ok(all)
}

#[derive(Debug, PartialEq, Eq)]
enum TargetRule<'a> {
    /// See [`rules::source_rule`].
    Jump { source: Ipv4Addr, chain: &'a str },
    /// A [`rules::destination_rule`], or with a source a rule of release 5684883. `port_set` has the ports, if the rule does not.
    Accept { source: Option<Ipv4Addr>, target: EgressTarget, port_set: Option<&'a str> },
}

/// The addresses that a rule compares.
struct Addresses {
    source: Option<Ipv4Addr>,
    first: Ipv4Addr,
    prefix: u8,
}

fn parse(rule: &[Expression]) -> Option<TargetRule<'_>> {
    let rule = rule.strip_prefix(rules::from_replica_link().as_slice()).unwrap_or(rule);
    let (Addresses { source, first, prefix }, rest) = parse_addresses(rule)?;
    let (ports, port_set) = match (source, rest) {
        (Some(source), [Jump(chain)]) if prefix == 0 => return Some(TargetRule::Jump { source, chain }),
        (_, [Accept]) => (Vec::new(), None),
        (None, [Load(DESTINATION_PORT), ports, Accept])
        | (Some(_), [Meta(MetaKey::Protocol), InSet(_), Load(DESTINATION_PORT), ports, Accept]) => match ports {
            Equal(port) => (vec![u16::from_be_bytes(port.as_slice().try_into().ok()?)], None),
            InSet(name) => (Vec::new(), Some(name.as_str())),
            _ => return None,
        },
        _ => return None,
    };
    Some(TargetRule::Accept { source, target: EgressTarget { first, prefix, ports }, port_set })
}

/// Also returns the rest of the rule.
fn parse_addresses(rule: &[Expression]) -> Option<(Addresses, &[Expression])> {
    let mut rest = rule.strip_prefix(&[Meta(MetaKey::Family), Equal(vec![IPV4])])?;
    // The source address and the destination address follow each other in the header.
    let mut addresses = [0; 8];
    let mut masks = [0; 8];
    while let [Load(HeaderField::Network { offset, .. }), tests @ ..] = rest {
        let (mask, value, following) = match tests {
            [Equal(value), following @ ..] => (vec![u8::MAX; value.len()], value, following),
            [Mask(mask), Equal(value), following @ ..] if mask.len() == value.len() => (mask.clone(), value, following),
            _ => return None,
        };
        let start = offset.checked_sub(SOURCE_OFFSET)? as usize;
        addresses.get_mut(start..start + value.len())?.copy_from_slice(value);
        masks.get_mut(start..start + mask.len())?.copy_from_slice(&mask);
        rest = following;
    }
    let addresses = u64::from_be_bytes(addresses);
    let masks = u64::from_be_bytes(masks);
    let source = match (masks >> 32) as u32 {
        0 => None,
        u32::MAX => Some(Ipv4Addr::from((addresses >> 32) as u32)),
        _ => return None,
    };
    let prefix = (masks as u32).leading_ones() as u8;
    let first = Ipv4Addr::from(addresses as u32);
    (masks as u32 == netmask(prefix)).then_some((Addresses { source, first, prefix }, rest))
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
                assert_eq!(parse(&rule), Some(TargetRule::Accept { source: None, target, port_set: None }));
            }
        }
    }

    #[test]
    fn other_rules_are_not_taken_for_targets() {
        let load = |offset, bytes| Load(HeaderField::Network { offset, bytes });
        let source = [load(12, 4), Equal(SOURCE.octets().into())];
        for (what, tests) in [
            ("a range of sources", vec![load(12, 3), Equal(vec![10, 1, 0])]),
            ("no prefix", [&source[..], &[load(17, 1), Equal(vec![7])]].concat()),
            ("another field", [&source[..], &[load(8, 1), Equal(vec![64])]].concat()),
            ("one protocol", [&source[..], &[Meta(MetaKey::Protocol), Equal(vec![6])]].concat()),
        ] {
            let rule = [&[Meta(MetaKey::Family), Equal(vec![IPV4])], &tests[..], &[Accept]].concat();
            assert_eq!(parse(&rule), None, "{what}");
        }
    }
}
