//! Reads what the table of an earlier process allows, because its replicas may still run.
//!
//! Released versions loaded their rules with `nft`, which has several encodings for the same rule. For example, it compares two complete addresses in
//! one step.

use std::io;
use std::net::Ipv4Addr;

use super::forwarding::MARKER_CHAIN;
use super::netlink::Netlink;
use super::nftables::Expression::{Accept, Equal, InSet, Load, Mask, Masquerade, Meta};
use super::nftables::{self, Expression, HeaderField, INET, IPV4, MetaKey};
use super::rules::{DESTINATION_PORT, EGRESS, EgressRules, SOURCE_OFFSET, TARGETS};
use crate::spec::EgressTarget;

/// Returns `None` if there is no table, or if no app had egress.
pub fn read_egress(socket: &Netlink, table: &str) -> io::Result<Option<EgressRules>> {
    let rules = nftables::rules_of(socket, INET, table)?;
    if !rules.iter().any(|rule| rule.expressions.contains(&Some(Masquerade))) {
        return Ok(None);
    }
    let mut egress = EgressRules {
        addresses: nftables::keys_of::<4>(socket, table, EGRESS)?.into_iter().map(Ipv4Addr::from).collect(),
        forwarding_was_off: nftables::has_chain(socket, table, MARKER_CHAIN)?,
        ..EgressRules::default()
    };
    for rule in rules.into_iter().filter(|rule| rule.chain == TARGETS) {
        let expressions: Option<Vec<_>> = rule.expressions.into_iter().collect();
        let Some(TargetRule { source, mut target, port_set }) = expressions.as_deref().and_then(parse_target) else {
            tracing::warn!(table, chain = TARGETS, "removing a firewall rule that another program added");
            continue;
        };
        if let Some(set) = port_set {
            target.ports = nftables::keys_of(socket, table, set)?.into_iter().map(u16::from_be_bytes).collect();
            target.ports.sort_unstable();
            // A target without ports would allow all traffic.
            if target.ports.is_empty() {
                continue;
            }
        }
        egress.targets.entry(source).or_default().push(target);
    }
    Ok(Some(egress))
}

#[derive(Debug, PartialEq, Eq)]
struct TargetRule<'a> {
    source: Ipv4Addr,
    target: EgressTarget,
    /// The set that has the ports, if the rule does not.
    port_set: Option<&'a str>,
}

fn parse_target(rule: &[Expression]) -> Option<TargetRule<'_>> {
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
    let (ports, port_set) = match rest {
        [Accept] => (Vec::new(), None),
        [Meta(MetaKey::Protocol), InSet(_), Load(DESTINATION_PORT), ports, Accept] => match ports {
            Equal(port) => (vec![u16::from_be_bytes(port.as_slice().try_into().ok()?)], None),
            InSet(name) => (Vec::new(), Some(name.as_str())),
            _ => return None,
        },
        _ => return None,
    };
    let addresses = u64::from_be_bytes(addresses);
    let masks = u64::from_be_bytes(masks);
    // The mask must cover the whole source, and a prefix of the destination.
    let prefix = masks.leading_ones().checked_sub(32).filter(|_| masks.leading_ones() == masks.count_ones())?;
    let target = EgressTarget { first: Ipv4Addr::from(addresses as u32), prefix: prefix as u8, ports };
    Some(TargetRule { source: Ipv4Addr::from((addresses >> 32) as u32), target, port_set })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::rules::target_rule;

    const SOURCE: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 2);

    #[test]
    fn targets_with_every_prefix_are_read_as_they_were_written() {
        for prefix in 0..=32 {
            let first = Ipv4Addr::from(0xc633_64ab & u32::MAX.checked_shl(32 - u32::from(prefix)).unwrap_or(0));
            let target = EgressTarget { first, prefix, ports: Vec::new() };
            let rule = target_rule(SOURCE, &target);
            assert_eq!(parse_target(&rule), Some(TargetRule { source: SOURCE, target, port_set: None }));
        }
    }

    #[test]
    fn other_rules_are_not_taken_for_targets() {
        let load = |offset, bytes| Load(HeaderField::Network { offset, bytes });
        let source = [load(12, 4), Equal(SOURCE.octets().into())];
        for (what, tests) in [
            ("any source", vec![]),
            ("a range of sources", vec![load(12, 3), Equal(vec![10, 1, 0])]),
            ("no prefix", [&source[..], &[load(17, 1), Equal(vec![7])]].concat()),
            ("another field", [&source[..], &[load(8, 1), Equal(vec![64])]].concat()),
            ("one protocol", [&source[..], &[Meta(MetaKey::Protocol), Equal(vec![6])]].concat()),
        ] {
            let rule = [&[Meta(MetaKey::Family), Equal(vec![IPV4])], &tests[..], &[Accept]].concat();
            assert_eq!(parse_target(&rule), None, "{what}");
        }
    }
}
