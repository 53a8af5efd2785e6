//! Firewalls of other programs. Any table can drop a packet that the agent's table accepts.

use std::io;

use super::iptables::{FilterTable, IptablesBackend};
use super::netlink::Netlink;
use super::nftables::{self, Chain, Expression, INET, IPV4, KernelRule, MetaKey};
use super::rules::{LINK_PREFIX, TABLE_PREFIX};

/// A base chain of another program that drops or rejects all packets that no rule accepts: by its policy, or by its last rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DroppingChain {
    pub chain: Chain,
    pub manager: ChainManager,
    /// It is in the tables of `iptables-legacy`, which `nft` does not show.
    pub is_legacy: bool,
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
    let legacy = legacy_table().into_iter().flat_map(|table| table.dropping_chains());
    Ok(dropping_nftables_chains(socket)?.into_iter().chain(legacy).collect())
}

/// Returns `None` also without the program. Containers that bring their own may have loaded the table.
fn legacy_table() -> Option<FilterTable> {
    let listed = IptablesBackend::is_legacy_in_use().then(|| IptablesBackend::Legacy.list())?;
    listed.inspect_err(|error| tracing::debug!(%error, "cannot read the legacy firewall rules")).ok()
}

pub fn dropping_nftables_chains(socket: &Netlink) -> io::Result<Vec<DroppingChain>> {
    let chains = nftables::chains(socket)?;
    let mut dropping = Vec::new();
    for chain in chains.iter().filter(|chain| !chain.table.starts_with(TABLE_PREFIX)) {
        let filters = chain.filters_input || chain.filters_forwarded;
        if chain.drops_by_default
            || filters && nftables::rules_of_chain(socket, chain)?.iter().any(|rule| rule.refuses_all)
        {
            dropping.push(DroppingChain { chain: chain.clone(), manager: manager(chain, &chains), is_legacy: false });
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
        _ if has("ufw-before-forward") => ChainManager::Ufw,
        _ if has("DOCKER-USER") => ChainManager::Docker,
        "filter" if has("FORWARD") => ChainManager::Iptables,
        _ => ChainManager::Unknown,
    }
}

/// Returns the chains that drop forwarded IPv4 packets, and whose table has no rule for the links to replicas.
pub fn chains_that_block_egress(socket: &Netlink) -> io::Result<Vec<DroppingChain>> {
    let legacy = legacy_table().filter(|table| !table.has_rule_for_replicas());
    let mut blocking = legacy.map(|table| table.dropping_chains()).unwrap_or_default();
    blocking.retain(|dropping| dropping.chain.filters_forwarded);
    for dropping in dropping_nftables_chains(socket)? {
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

impl std::fmt::Display for DroppingChain {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let owner = match self.manager {
            ChainManager::Firewalld => " (firewalld)",
            ChainManager::Docker => " (Docker)",
            ChainManager::Ufw => " (ufw)",
            ChainManager::Iptables | ChainManager::Unknown => "",
        };
        let backend = if self.is_legacy { " of iptables-legacy" } else { "" };
        write!(f, "chain {:?} of table {:?}{backend}{owner}", self.chain.name, self.chain.table)
    }
}

impl DroppingChain {
    /// Returns whether the agent adds rules for the egress of replicas with `iptables`.
    pub fn is_opened_by_agent(&self) -> bool {
        self.chain.filters_forwarded && matches!(self.manager, ChainManager::Docker | ChainManager::Ufw)
    }

    /// Describes how to allow egress in this chain.
    pub fn egress_advice(&self) -> String {
        let Chain { family, table, name, .. } = &self.chain;
        let program = if self.is_legacy { "iptables-legacy" } else { "iptables" };
        match self.manager {
            ChainManager::Firewalld => format!("run `{}`", super::firewalld::TRUST_COMMAND),
            ChainManager::Docker => iptables_rules(program, "DOCKER-USER"),
            ChainManager::Ufw => {
                "add `-A ufw-before-forward -i bw+ -j ACCEPT` to /etc/ufw/before.rules, then run `ufw reload`"
                    .to_owned()
            }
            ChainManager::Iptables => iptables_rules(program, "FORWARD"),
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

fn iptables_rules(program: &str, chain: &str) -> String {
    format!(
        "run `{program} -I {chain} -i bw+ -j ACCEPT` and `{program} -I {chain} -o bw+ -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT`"
    )
}
