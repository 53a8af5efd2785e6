//! The node's firewall as text for `nft`. Each runtime has a table of its own, named after its subnet, so that several runtimes on a machine do not disturb
//! each other. Launches change no rule.
//!
//! A replica may only answer connections from its own node. It cannot reach the node's ports, other replicas (not even of its own app: their traffic goes
//! through the ingress, as between nodes) or other machines. Packets must arrive on the link that belongs to their source address. Refused connections
//! fail at once instead of timing out: TCP gets a reset, because a connecting socket ignores ICMP errors that arrive immediately, and all else gets
//! EHOSTUNREACH.
//!
//! Apps with egress ([`EgressRules`]) have their addresses in the set `egress`. Connection tracking is used only then, because it costs time for
//! every packet of the node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::forwarding::MARKER_CHAIN;
use super::subnet::Ipv4Subnet;
use crate::spec::EgressTarget;

/// What apps with egress need in the table. Without any, the table needs neither address translation nor connection tracking.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EgressRules {
    pub addresses: BTreeSet<Ipv4Addr>,
    /// Addresses that may reach only some destinations, each with its [`target_rule`]s.
    pub targets: BTreeMap<Ipv4Addr, Vec<String>>,
    /// See [`MARKER_CHAIN`].
    pub forwarding_was_off: bool,
}

impl EgressRules {
    fn elements(&self) -> String {
        let addresses: Vec<String> = self.addresses.iter().map(Ipv4Addr::to_string).collect();
        if addresses.is_empty() { String::new() } else { format!("elements = {{ {} }}", addresses.join(", ")) }
    }

    fn target_rules(&self) -> String {
        self.targets
            .iter()
            .flat_map(|(address, rules)| rules.iter().map(move |rule| format!("  ip saddr {address} {rule}\n")))
            .collect()
    }

    pub fn set(&mut self, address: Ipv4Addr, allowed: bool) {
        if allowed {
            self.addresses.insert(address);
        } else {
            self.addresses.remove(&address);
        }
    }
}

/// All tables of Bellows begin with this.
pub const TABLE_PREFIX: &str = "bellows_";
/// Name of the set of addresses with egress.
pub const EGRESS: &str = "egress";

/// Forbidden even with egress: this network, loopback, link-local (cloud metadata services offer credentials there), multicast, reserved.
const FORBIDDEN: &str = "0.0.0.0/8, 127.0.0.0/8, 169.254.0.0/16, 224.0.0.0/3";
const RESET: &str = "reject with tcp reset";
const REFUSE: &str = "reject with icmpx type admin-prohibited";

/// Returns the name of a runtime's table.
pub fn table(subnet: Ipv4Subnet) -> String {
    let text = subnet.to_string();
    format!("{TABLE_PREFIX}{}", text.replace(['.', '/'], "_"))
}

/// Returns the whole table. It replaces an existing one in a single transaction.
pub fn script(subnet: Ipv4Subnet, links: &[String], egress: Option<&EgressRules>) -> String {
    let table = table(subnet);
    let sources: String = links.iter().map(|link| format!("  iifname \"{link}*\" jump check_source\n")).collect();
    let (beyond, established, outwards, masquerade) = match egress {
        // Refuse it here: a node that does not forward would drop such packets silently later.
        None => ("  fib daddr type != local jump refuse\n", "", "", String::new()),
        Some(_) => (
            "",
            "  ct state established,related accept\n",
            "  ip saddr @egress accept\n  jump targets\n",
            format!(
                " chain translate {{\n  type nat hook postrouting priority srcnat; policy accept;\n  \
                 ip saddr {subnet} oifname != \"bw*\" masquerade\n }}\n"
            ),
        ),
    };
    let elements = egress.map(EgressRules::elements).unwrap_or_default();
    let targets = egress.map(EgressRules::target_rules).unwrap_or_default();
    let marker = egress
        .filter(|egress| egress.forwarding_was_off)
        .map_or(String::new(), |_| format!(" chain {MARKER_CHAIN} {{ }}\n"));
    format!(
        "add table inet {table}
add set inet {table} {EGRESS} {{ type ipv4_addr; }}
flush set inet {table} {EGRESS}
flush table inet {table}
table inet {table} {{
 set {EGRESS} {{ type ipv4_addr; {elements} }}
{marker} chain arriving {{
  type filter hook prerouting priority raw; policy accept;
{sources} }}
 chain check_source {{
  meta nfproto != ipv4 drop
  ip saddr != {subnet} drop
  fib saddr . iif oif missing drop
{beyond} }}
 chain refuse {{
  meta l4proto tcp {RESET}
  {REFUSE}
 }}
 chain input {{
  type filter hook input priority filter; policy accept;
  ip saddr {subnet} iifname \"bw*\" jump node
 }}
 chain node {{
  tcp flags & (syn | ack) == syn {RESET}
  meta l4proto tcp accept
  icmp type {{ echo-reply, destination-unreachable, time-exceeded }} accept
  {REFUSE}
 }}
 chain forward {{
  type filter hook forward priority filter; policy accept;
  ip saddr {subnet} iifname \"bw*\" jump outwards
  ip daddr {subnet} oifname \"bw*\" jump inwards
 }}
 chain targets {{
{targets} }}
 chain outwards {{
{established}  oifname \"bw*\" jump refuse
  ip daddr {{ {FORBIDDEN} }} jump refuse
{outwards}  jump refuse
 }}
 chain inwards {{
{established}  drop
 }}
{masquerade}}}
"
    )
}

/// Returns prefixes that match the host's link names for all addresses in the subnet. Names contain the address in hexadecimal, four bits a digit.
pub fn links(subnet: Ipv4Subnet) -> Vec<String> {
    let (first, prefix) = (u32::from(subnet.first()), u32::from(subnet.prefix()));
    let digits = prefix.div_ceil(4);
    let unit = 32 - digits * 4;
    let count = 1_u32 << (digits * 4 - prefix);
    let name = |number: u32| {
        let text = format!("{:08x}", first + (number << unit));
        format!("bw{}", text.get(..digits as usize).unwrap_or_default())
    };
    (0..count).map(name).collect()
}

/// Returns the name of a link's host end. The address makes it unique on the machine. The generation distinguishes it from an earlier link of the same
/// address, which disappears only some milliseconds after its namespace was closed.
pub fn link_name(address: Ipv4Addr, generation: u16) -> String {
    format!("bw{:08x}{generation:04x}", u32::from(address))
}

/// Returns the part of a rule after its source address.
pub fn target_rule(EgressTarget { first, prefix, ports }: &EgressTarget) -> String {
    match ports.iter().map(u16::to_string).collect::<Vec<_>>().join(", ").as_str() {
        "" => format!("ip daddr {first}/{prefix} accept"),
        ports => format!("ip daddr {first}/{prefix} meta l4proto {{ tcp, udp }} th dport {{ {ports} }} accept"),
    }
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
        let links = links(subnet("10.1.0.0/22"));
        let of = |egress| script(subnet("10.1.0.0/22"), &links, egress);
        assert!(!of(None).contains(" ct ") && !of(None).contains("type nat"));
        let egress = EgressRules::default();
        let enabled = of(Some(&egress));
        assert!(enabled.contains("ip saddr @egress accept") && enabled.contains("masquerade"));
    }

    #[test]
    fn table_is_named_after_the_subnet() {
        assert_eq!(table(subnet("10.1.0.0/22")), "bellows_10_1_0_0_22");
    }
}
