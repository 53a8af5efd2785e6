//! Forwarding of packets for apps with egress: the sysctl, and other firewalls that drop forwarded packets.

use std::io;

use super::NetError;
use super::netlink::Netlink;
use super::nftables::{self, Chain, Expression, INET, IPV4, KernelRule, MetaKey};
use super::rules::{LINK_PREFIX, TABLE_PREFIX};

const IP_FORWARD: &str = "/proc/sys/net/ipv4/ip_forward";
/// An empty chain with this name in a Bellows table records that forwarding was off before. So the last agent can turn it off again, even if it was
/// another one, or an earlier process, that turned it on.
pub const MARKER_CHAIN: &str = "forwarding_was_off";

pub fn is_on() -> bool {
    std::fs::read_to_string(IP_FORWARD).is_ok_and(|text| text.trim() == "1")
}

/// Turns forwarding on. Returns whether it was off before any agent turned it on.
pub fn turn_on(socket: &Netlink) -> Result<bool, NetError> {
    if is_on() {
        return is_marked(socket).map_err(NetError::ReadRules);
    }
    std::fs::write(IP_FORWARD, "1").map_err(NetError::Forwarding)?;
    tracing::info!("set net.ipv4.ip_forward=1, because an app has egress");
    Ok(true)
}

/// Turns forwarding off unless another agent or program still needs it.
pub fn turn_off(socket: &Netlink) -> Result<(), NetError> {
    let chains = nftables::chains(socket).map_err(NetError::ReadRules)?;
    if chains.iter().any(|chain| is_marker(chain) || chain.translates_sources) {
        return Ok(());
    }
    tracing::info!("set net.ipv4.ip_forward=0 again, because no app has egress any more");
    std::fs::write(IP_FORWARD, "0").map_err(NetError::Forwarding)
}

fn is_marked(socket: &Netlink) -> io::Result<bool> {
    Ok(nftables::chains(socket)?.iter().any(is_marker))
}

fn is_marker(chain: &Chain) -> bool {
    chain.name == MARKER_CHAIN && chain.table.starts_with(TABLE_PREFIX)
}

/// Returns the base chains of other programs that drop forwarded IPv4 packets by default.
pub fn dropping_chains(chains: &[Chain]) -> Vec<Chain> {
    let is_foreign = |chain: &&Chain| chain.drops_forwarded && !chain.table.starts_with(TABLE_PREFIX);
    chains.iter().filter(is_foreign).filter(|chain| [INET, IPV4].contains(&chain.family)).cloned().collect()
}

/// Describes how to allow egress in a chain that drops forwarded packets. Returns `None` if its table already has a rule for Bellows' links.
pub fn advice(socket: &Netlink, chain: &Chain, chains: &[Chain]) -> io::Result<Option<String>> {
    let family = if chain.family == INET { "inet" } else { "ip" };
    if nftables::rules_of(socket, chain.family, &chain.table)?.iter().any(is_for_replicas) {
        return Ok(None);
    }
    let has = |name: &str| chains.iter().any(|other| other.table == chain.table && other.name == name);
    Ok(Some(if has("DOCKER-USER") {
        iptables_rules("DOCKER-USER")
    } else if has("ufw-before-forward") {
        "add `-A ufw-before-forward -i bw+ -j ACCEPT` to /etc/ufw/before.rules, then run `ufw reload`".to_owned()
    } else if chain.table == "filter" && chain.name == "FORWARD" {
        iptables_rules("FORWARD")
    } else {
        let insert = format!("nft insert rule {family} {} {}", chain.table, chain.name);
        format!(
            "run `{insert} iifname \"bw*\" accept` and `{insert} oifname \"bw*\" ct state established,related accept`"
        )
    }))
}

/// Recognizes `iifname "bw*"`, and `-i bw+` of iptables.
fn is_for_replicas(rule: &KernelRule) -> bool {
    rule.expressions.windows(2).any(|pair| {
        matches!(pair, [Some(Expression::Meta(MetaKey::InputLink)), Some(Expression::Equal(name))]
            if name.starts_with(LINK_PREFIX.as_bytes()))
    })
}

fn iptables_rules(chain: &str) -> String {
    format!(
        "run `iptables -I {chain} -i bw+ -j ACCEPT` and `iptables -I {chain} -o bw+ -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT`"
    )
}
