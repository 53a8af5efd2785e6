//! The rules of the node's firewall. Each runtime has a table of its own, named after its subnet, so that several runtimes on a machine do not disturb
//! each other. Only the launch of a replica with [`Targets`] changes rules.
//!
//! A replica may only answer connections from its own node. It cannot reach the node's ports, other replicas (not even of its own app: their traffic goes
//! through the ingress, as between nodes) or other machines. Packets must arrive on the link that belongs to their source address. Refused connections
//! fail at once instead of timing out: TCP gets a reset, because a connecting socket ignores ICMP errors that arrive immediately, and all else gets
//! EHOSTUNREACH.
//!
//! Apps with egress ([`EgressRules`]) have their addresses in the set `egress`. Connection tracking is used only then, because it costs time for
//! every packet of the node.
//!
//! `tests/runtime/firewall/expected` has the same rules in the syntax of `nft`, except those for [`Targets`], [`TransitFilter`] and the segment size.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::os::unix::ffi::OsStrExt;

use ipnet::Ipv4Net;

use super::nftables::Expression::{
    Accept, ClampSegmentSize, ConnectionState, DestinationType, Drop, Equal, HasReturnRoute, InConstants, InSet, Jump,
    Load, Mask, Masquerade, Meta, NotEqual, RejectAsProhibited, RejectWithReset,
};
use super::nftables::{ConstantSet, EncodedRules, Expression, HeaderField, Hook, IPV4, KeyType, MetaKey, Transaction};
use super::subnet::{Ipv4Subnet, netmask};
use super::targets::{Destinations, Targets};
use crate::spec::EgressTarget;

/// What apps with egress need in the table. Without any, the table needs neither address translation nor connection tracking.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EgressRules {
    pub addresses: BTreeSet<Ipv4Addr>,
    /// Addresses that may reach only some destinations.
    pub targets: Targets,
    /// `None` on a node that is a router anyway.
    pub transit: Option<TransitFilter>,
}

/// Drops forwarded packets that are neither from nor to a replica, except those that the node forwarded before the agent turned forwarding on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TransitFilter {
    /// Links for which another program has turned forwarding on.
    pub routing_links: BTreeSet<OsString>,
    /// Bridges whose own traffic passes the rules for forwarded packets.
    pub bridges: BTreeSet<OsString>,
}

impl EgressRules {
    pub fn set(&mut self, address: Ipv4Addr, allowed: bool) {
        if allowed {
            self.addresses.insert(address);
        } else {
            self.addresses.remove(&address);
        }
    }

    /// Returns the addresses that have no longer all egress in `next`, or no longer the same targets.
    pub fn reduced_by(&self, next: &Self) -> BTreeSet<Ipv4Addr> {
        let sources = self.targets.sources().iter();
        let changed = sources.filter(|(source, chain)| next.targets.sources().get(source) != Some(chain));
        self.addresses.difference(&next.addresses).chain(changed.map(|(source, _)| source)).copied().collect()
    }
}

/// All tables of Bellows begin with this.
pub const TABLE_PREFIX: &str = "bellows_";
/// Name of the set of addresses with egress.
pub const EGRESS: &str = "egress";
/// Name of the chain that sends each source in [`EgressRules::targets`] to the chain with its destinations.
pub const TARGETS: &str = "targets";
/// Name of the chain with the [`TransitFilter`].
pub const TRANSIT: &str = "transit";
/// The names of all links to replicas begin with this.
pub const LINK_PREFIX: &str = "bw";

/// Positions of the addresses in the IPv4 header.
pub const SOURCE_OFFSET: u32 = 12;
pub const DESTINATION_OFFSET: u32 = 16;
/// TCP and UDP have it at the same position.
pub const DESTINATION_PORT: HeaderField = HeaderField::Transport { offset: 2, bytes: 2 };
const TCP_FLAGS: HeaderField = HeaderField::Transport { offset: 13, bytes: 1 };
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
const TCP: u8 = libc::IPPROTO_TCP as u8;
const UDP: u8 = libc::IPPROTO_UDP as u8;
const ICMP: u8 = libc::IPPROTO_ICMP as u8;

/// Forbidden even with egress: this network, loopback, link-local (cloud metadata services offer credentials there), multicast, reserved.
pub const FORBIDDEN: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::new(0, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16),
    Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 3),
];

type Rule = Vec<Expression>;

#[derive(Debug)]
pub struct ChainRules {
    pub name: String,
    hook: Option<Hook>,
    pub rules: Vec<Rule>,
}

/// Returns the name of a runtime's table.
pub fn table(subnet: Ipv4Subnet) -> String {
    let text = subnet.to_string();
    format!("{TABLE_PREFIX}{}", text.replace(['.', '/'], "_"))
}

/// Adds the changes that create the table, or replace all rules and addresses in it.
///
/// Existing chains stay on their hooks, so each packet passes a chain with either its old rules or its new ones. `existing` chains that are not needed are
/// deleted. The `kept` chains already have the right rules.
pub fn replace_table(
    transaction: &mut Transaction<'_>,
    chains: &[ChainRules],
    egress_addresses: &BTreeSet<Ipv4Addr>,
    existing: &BTreeSet<String>,
    kept: &EncodedRules,
) {
    transaction.add_table();
    transaction.add_address_set(EGRESS);
    transaction.flush_set(EGRESS);
    transaction.add_addresses(EGRESS, egress_addresses.iter().copied());
    // A rule can only jump to a chain that exists.
    for chain in chains {
        transaction.add_chain(&chain.name, chain.hook);
    }
    for chain in chains.iter().filter(|chain| !kept.contains_key(&chain.name)) {
        transaction.flush_chain(&chain.name);
        chain.rules.iter().for_each(|rule| transaction.add_rule(&chain.name, rule));
    }
    let needed: BTreeSet<_> = chains.iter().map(|chain| &chain.name).collect();
    let unneeded: Vec<_> = existing.iter().filter(|name| !needed.contains(name)).collect();
    for name in &unneeded {
        // Flushing fails if another program has removed the chain meanwhile.
        transaction.add_chain(name, None);
        transaction.flush_chain(name);
    }
    for name in unneeded {
        transaction.delete_chain(name);
    }
}

pub fn chains(subnet: Ipv4Subnet, egress: Option<&EgressRules>) -> Vec<ChainRules> {
    let chain = |name: &str, hook, rules| ChainRules { name: name.to_owned(), hook, rules };
    let in_subnet = |offset| [ipv4(), in_range(offset, subnet.first(), subnet.prefix(), Equal)].concat();
    let from_replica = [in_subnet(SOURCE_OFFSET), from_replica_link()].concat();
    let to_replica = [in_subnet(DESTINATION_OFFSET), link(MetaKey::OutputLink, LINK_PREFIX, Equal)].concat();
    let forward = vec![rule([from_replica.clone()], jump("outwards")), rule([to_replica.clone()], jump("inwards"))];
    let sources = egress.iter().flat_map(|egress| egress.targets.sources());
    let targets = sources.map(|(source, chain)| source_rule(*source, chain));
    let has_egress = egress.is_some();
    let mut chains = vec![
        chain("arriving", Some(Hook::RawPrerouting), arriving(subnet)),
        chain("check_source", None, check_source(subnet, has_egress)),
        chain("refuse", None, vec![rule([protocol(TCP)], RejectWithReset), vec![RejectAsProhibited]]),
        chain("input", Some(Hook::Input), vec![rule([from_replica.clone()], jump("node"))]),
        chain("node", None, to_node()),
        chain("forward", Some(Hook::Forward), forward),
        chain(TARGETS, None, targets.collect()),
        chain("outwards", None, outwards(has_egress)),
        chain("inwards", None, has_egress.then(accept_established).into_iter().chain([vec![Drop]]).collect()),
    ];
    if let Some(egress) = egress {
        let leaving = [in_subnet(SOURCE_OFFSET), link(MetaKey::OutputLink, LINK_PREFIX, NotEqual)];
        chains.push(chain("translate", Some(Hook::SourceNat), vec![rule(leaving, Masquerade)]));
        chains.push(chain("segment_size", Some(Hook::Forward), segment_size(from_replica, to_replica)));
        if let Some(filter) = &egress.transit {
            chains.push(chain(TRANSIT, Some(Hook::Forward), transit(filter)));
        }
        chains.extend(egress.targets.chains().iter().map(|(name, all)| chain(name, None, destination_rules(all))));
    }
    chains
}

/// A replica's link has an MTU of 1,500. Where the node's route has a lower one, the other side must not send larger segments: it may never
/// get the ICMP message that says so.
fn segment_size(from_replica: Rule, to_replica: Rule) -> Vec<Rule> {
    let is_syn = vec![Load(TCP_FLAGS), Mask(vec![SYN | RST]), Equal(vec![SYN])];
    [from_replica, to_replica].map(|side| rule([protocol(TCP), is_syn.clone(), side], ClampSegmentSize)).into()
}

/// Accepts the packets of all agents' replicas. The chain `forward` of each agent decides about its own.
fn transit(filter: &TransitFilter) -> Vec<Rule> {
    let named = |direction, name: &OsString| {
        let mut whole = name.as_bytes().to_vec();
        whole.resize(libc::IFNAMSIZ, 0);
        vec![Meta(direction), Equal(whole)]
    };
    let directions = [MetaKey::InputLink, MetaKey::OutputLink];
    let replicas = directions.map(|direction| rule([link(direction, LINK_PREFIX, Equal)], Accept));
    let routed = filter.routing_links.iter().map(|name| rule([named(MetaKey::InputLink, name)], Accept));
    let bridged = filter.bridges.iter().map(|name| rule(directions.map(|direction| named(direction, name)), Accept));
    replicas.into_iter().chain(routed).chain(bridged).chain([rule([ipv4()], Drop)]).collect()
}

fn arriving(subnet: Ipv4Subnet) -> Vec<Rule> {
    links(subnet).iter().map(|name| rule([link(MetaKey::InputLink, name, Equal)], jump("check_source"))).collect()
}

fn check_source(subnet: Ipv4Subnet, has_egress: bool) -> Vec<Rule> {
    let mut rules = vec![
        vec![Meta(MetaKey::Family), NotEqual(vec![IPV4]), Drop],
        rule([ipv4(), in_range(SOURCE_OFFSET, subnet.first(), subnet.prefix(), NotEqual)], Drop),
        vec![HasReturnRoute, Equal(vec![0; 4]), Drop],
    ];
    if !has_egress {
        // Refuse it here: a node that does not forward would drop such packets silently later.
        let local = u32::from(libc::RTN_LOCAL).to_ne_bytes();
        rules.push(vec![DestinationType, NotEqual(local.into()), jump("refuse")]);
    }
    rules
}

/// Accepts only answers to what the node sent.
fn to_node() -> Vec<Rule> {
    const ICMP_TYPE: HeaderField = HeaderField::Transport { offset: 0, bytes: 1 };
    const ECHO_REPLY: u8 = 0;
    const DESTINATION_UNREACHABLE: u8 = 3;
    const TIME_EXCEEDED: u8 = 11;
    let opens_connection = vec![Load(TCP_FLAGS), Mask(vec![SYN | ACK]), Equal(vec![SYN])];
    let answers = vec![vec![ECHO_REPLY], vec![DESTINATION_UNREACHABLE], vec![TIME_EXCEEDED]];
    let is_answer = vec![Load(ICMP_TYPE), InConstants(ConstantSet::Values(KeyType::IcmpType, answers))];
    vec![
        rule([protocol(TCP), opens_connection], RejectWithReset),
        rule([protocol(TCP)], Accept),
        rule([ipv4(), protocol(ICMP), is_answer], Accept),
        vec![RejectAsProhibited],
    ]
}

fn outwards(has_egress: bool) -> Vec<Rule> {
    let ranges = FORBIDDEN.map(|net| u32::from(net.network())..=u32::from(net.broadcast()));
    let is_forbidden = vec![address(DESTINATION_OFFSET), InConstants(ConstantSet::AddressRanges(ranges.into()))];
    let mut rules = Vec::from_iter(has_egress.then(accept_established));
    rules.push(rule([link(MetaKey::OutputLink, LINK_PREFIX, Equal)], jump("refuse")));
    rules.push(rule([ipv4(), is_forbidden], jump("refuse")));
    if has_egress {
        rules.push(rule([ipv4(), vec![address(SOURCE_OFFSET), InSet(EGRESS.to_owned())]], Accept));
        rules.push(vec![jump(TARGETS)]);
    }
    rules.push(vec![jump("refuse")]);
    rules
}

fn accept_established() -> Rule {
    const ESTABLISHED: u32 = 1 << 1;
    const RELATED: u32 = 1 << 2;
    vec![ConnectionState, Mask((ESTABLISHED | RELATED).to_ne_bytes().into()), NotEqual(vec![0; 4]), Accept]
}

pub fn source_rule(source: Ipv4Addr, chain: &str) -> Rule {
    rule([from_replica_link(), ipv4(), in_range(SOURCE_OFFSET, source, 32, Equal)], jump(chain))
}

pub fn from_replica_link() -> Vec<Expression> {
    link(MetaKey::InputLink, LINK_PREFIX, Equal)
}

fn destination_rules(destinations: &Destinations) -> Vec<Rule> {
    let (without, with_ports): (Vec<_>, Vec<_>) = destinations.iter().partition(|one| one.ports.is_empty());
    let mut rules: Vec<_> = without.into_iter().map(destination_rule).collect();
    rules.push(refuse_protocols_without_ports());
    rules.extend(with_ports.into_iter().map(destination_rule));
    rules
}

/// The ports must be distinct.
pub fn destination_rule(EgressTarget { first, prefix, ports }: &EgressTarget) -> Rule {
    let is_port = match ports.as_slice() {
        [] => Vec::new(),
        [port] => vec![Load(DESTINATION_PORT), Equal(port.to_be_bytes().into())],
        _ => {
            let values = ports.iter().map(|port| port.to_be_bytes().into()).collect();
            vec![Load(DESTINATION_PORT), InConstants(ConstantSet::Values(KeyType::Port, values))]
        }
    };
    rule([ipv4(), in_range(DESTINATION_OFFSET, *first, *prefix, Equal), is_port], Accept)
}

pub fn refuse_protocols_without_ports() -> Rule {
    rule([TCP, UDP].map(|number| vec![Meta(MetaKey::Protocol), NotEqual(vec![number])]), jump("refuse"))
}

fn jump(chain: &str) -> Expression {
    Jump(chain.to_owned())
}

fn rule<const COUNT: usize>(tests: [Vec<Expression>; COUNT], action: Expression) -> Rule {
    tests.into_iter().flatten().chain([action]).collect()
}

/// Must come before a test of the IPv4 header, because the table also receives IPv6.
fn ipv4() -> Vec<Expression> {
    vec![Meta(MetaKey::Family), Equal(vec![IPV4])]
}

fn protocol(number: u8) -> Vec<Expression> {
    vec![Meta(MetaKey::Protocol), Equal(vec![number])]
}

fn link(direction: MetaKey, name_prefix: &str, compare: fn(Vec<u8>) -> Expression) -> Vec<Expression> {
    vec![Meta(direction), compare(name_prefix.into())]
}

fn address(offset: u32) -> Expression {
    Load(HeaderField::Network { offset, bytes: 4 })
}

/// A prefix of whole bytes needs no mask.
fn in_range(offset: u32, first: Ipv4Addr, prefix: u8, compare: fn(Vec<u8>) -> Expression) -> Vec<Expression> {
    let mask = netmask(prefix);
    let first = (u32::from(first) & mask).to_be_bytes();
    match first.get(..usize::from(prefix / 8)) {
        Some(bytes) if prefix.is_multiple_of(8) && !bytes.is_empty() => {
            vec![Load(HeaderField::Network { offset, bytes: bytes.len() as u32 }), compare(bytes.into())]
        }
        _ => vec![address(offset), Mask(mask.to_be_bytes().into()), compare(first.into())],
    }
}

/// Returns prefixes that match the host's link names for all addresses in the subnet. Names contain the address in hexadecimal, four bits a digit.
fn links(subnet: Ipv4Subnet) -> Vec<String> {
    let (first, prefix) = (u32::from(subnet.first()), u32::from(subnet.prefix()));
    let digits = prefix.div_ceil(4);
    let unit = 32 - digits * 4;
    let count = 1_u32 << (digits * 4 - prefix);
    let name = |number: u32| {
        let text = format!("{:08x}", first + (number << unit));
        format!("{LINK_PREFIX}{}", text.get(..digits as usize).unwrap_or_default())
    };
    (0..count).map(name).collect()
}

/// Returns the name of a link's host end. The address makes it unique on the machine. The generation distinguishes it from an earlier link of the same
/// address, which disappears only some milliseconds after its namespace was closed.
pub fn link_name(address: Ipv4Addr, generation: u16) -> String {
    format!("{LINK_PREFIX}{:08x}{generation:04x}", u32::from(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subnet(text: &str) -> Ipv4Subnet {
        text.parse().expect("a subnet")
    }

    #[test]
    fn link_prefixes_match_exactly_the_subnet() {
        for text in ["10.0.0.0/8", "10.96.0.0/12", "10.1.0.0/22", "10.200.3.32/27", "10.0.0.252/30"] {
            let all = links(subnet(text));
            let matching = |address: u32| {
                let name = link_name(address.into(), 7);
                all.iter().filter(|link| name.starts_with(link.as_str())).count()
            };
            let first = u32::from(subnet(text).first());
            let last = first + subnet(text).room() + 1;
            assert_eq!([matching(first), matching(first / 2 + last / 2), matching(last)], [1, 1, 1], "{text}: {all:?}");
            assert_eq!([matching(first - 1), matching(last + 1)], [0, 0], "{text}: {all:?}");
        }
    }

    #[test]
    fn connection_tracking_is_used_only_with_egress() {
        let uses = |egress, expression| {
            let chains = chains(subnet("10.1.0.0/22"), egress);
            chains.iter().flat_map(|chain| &chain.rules).any(|rule| rule.contains(&expression))
        };
        assert!(!uses(None, ConnectionState));
        assert!(chains(subnet("10.1.0.0/22"), None).iter().all(|chain| chain.hook != Some(Hook::SourceNat)));
        let egress = EgressRules::default();
        assert!(uses(Some(&egress), InSet(EGRESS.to_owned())) && uses(Some(&egress), Masquerade));
    }

    #[test]
    fn table_is_named_after_the_subnet() {
        assert_eq!(table(subnet("10.1.0.0/22")), "bellows_10_1_0_0_22");
    }
}
