//! Firewalls of other programs. Any table can drop a packet that the agent's table accepts.

use std::io;

use super::netlink::Netlink;
use super::nftables::{self, Chain, Expression, INET, IPV4, KernelRule, MetaKey};
use super::rules::{LINK_PREFIX, TABLE_PREFIX};

/// A base chain of another program that drops or rejects all packets that no rule accepts: by its policy, or by its last rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DroppingChain {
    pub chain: Chain,
    pub manager: ChainManager,
}

/// The program that writes a chain, as far as the names of its chains tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChainManager {
    Firewalld,
    Docker,
    Ufw,
    Iptables,
    Unknown,
}

pub fn dropping_chains(socket: &Netlink) -> io::Result<Vec<DroppingChain>> {
    let chains = nftables::chains(socket)?;
    let mut dropping = Vec::new();
    for chain in chains.iter().filter(|chain| !chain.table.starts_with(TABLE_PREFIX)) {
        let filters = chain.filters_input || chain.filters_forwarded;
        if chain.drops_by_default
            || filters && nftables::rules_of_chain(socket, chain)?.iter().any(|rule| rule.refuses_all)
        {
            dropping.push(DroppingChain { chain: chain.clone(), manager: manager(chain, &chains) });
        }
    }
    Ok(dropping)
}

fn manager(chain: &Chain, chains: &[Chain]) -> ChainManager {
    let has = |name: &str| chains.iter().any(|other| other.table == chain.table && other.name == name);
    match chain.table.as_str() {
        "firewalld" => ChainManager::Firewalld,
        // With `FirewallBackend=iptables`.
        _ if has("FORWARD_ZONES") => ChainManager::Firewalld,
        _ if has("DOCKER-USER") => ChainManager::Docker,
        _ if has("ufw-before-forward") => ChainManager::Ufw,
        "filter" if has("FORWARD") => ChainManager::Iptables,
        _ => ChainManager::Unknown,
    }
}

/// Returns the chains that drop forwarded IPv4 packets, and whose table has no rule for the links to replicas.
pub fn chains_that_block_egress(socket: &Netlink) -> io::Result<Vec<DroppingChain>> {
    let mut blocking = Vec::new();
    for dropping in dropping_chains(socket)? {
        let Chain { family, table, filters_forwarded, .. } = &dropping.chain;
        if *filters_forwarded
            && [INET, IPV4].contains(family)
            && !nftables::rules_of(socket, *family, table)?.iter().any(is_for_replicas)
        {
            blocking.push(dropping);
        }
    }
    Ok(blocking)
}

impl DroppingChain {
    /// Describes how to allow egress in this chain.
    pub fn egress_advice(&self) -> String {
        let Chain { family, table, name, .. } = &self.chain;
        match self.manager {
            ChainManager::Firewalld => format!("run `{}`", super::firewalld::TRUST_COMMAND),
            ChainManager::Docker => iptables_rules("DOCKER-USER"),
            ChainManager::Ufw => {
                "add `-A ufw-before-forward -i bw+ -j ACCEPT` to /etc/ufw/before.rules, then run `ufw reload`"
                    .to_owned()
            }
            ChainManager::Iptables => iptables_rules("FORWARD"),
            ChainManager::Unknown => {
                let insert = format!("nft insert rule {} {table} {name}", if *family == INET { "inet" } else { "ip" });
                format!(
                    "run `{insert} iifname \"bw*\" accept` and `{insert} oifname \"bw*\" ct state established,related accept`"
                )
            }
        }
    }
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
