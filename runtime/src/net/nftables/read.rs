//! Reads tables, chains, rules and sets from the kernel.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::io;

use netlink_bindings::nftables::{
    ChainAttrs, PushRuleAttrs, PushSetelemListAttrs, PushTableAttrs, RuleAttrs, SetelemListAttrs, TableAttrs,
    TableFlags, VerdictCode,
};
use netlink_packet_core::NLM_F_DUMP;

use super::expression::{Expression, refuses_all};
use super::{INET, attributes, request};
use crate::net::netlink::Netlink;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Chain {
    /// `NFPROTO_*`.
    pub family: u8,
    pub table: String,
    pub name: String,
    /// A base chain that drops packets unless a rule accepts them.
    pub drops_by_default: bool,
    /// A base chain for packets to this machine.
    pub filters_input: bool,
    /// A base chain for forwarded packets.
    pub filters_forwarded: bool,
}

#[derive(Debug)]
pub struct KernelRule {
    pub chain: String,
    /// `None` stands for an expression that [`Expression::decode`] does not know.
    pub expressions: Vec<Option<Expression>>,
    /// It drops or rejects without a condition.
    pub refuses_all: bool,
}

/// The handle of each rule and its expressions in the kernel's encoding, by chain. For comparisons: rules that were loaded again have other handles.
pub type EncodedRules = BTreeMap<String, Vec<(u64, Vec<u8>)>>;

pub fn has_table(socket: &Netlink, table: &str) -> io::Result<bool> {
    Ok(get_table(socket, table)?.is_some())
}

/// Returns `None` if the table is missing, or dormant so that no packet passes its chains.
pub fn active_table_handle(socket: &Netlink, table: &str) -> io::Result<Option<u64>> {
    let Some(message) = get_table(socket, table)? else { return Ok(None) };
    let found = TableAttrs::new(attributes(&message));
    let is_dormant = found.get_flags().map_err(invalid)? & TableFlags::Dormant as u32 != 0;
    Ok((!is_dormant).then_some(found.get_handle().map_err(invalid)?))
}

fn get_table(socket: &Netlink, table: &str) -> io::Result<Option<Vec<u8>>> {
    let name = PushTableAttrs::new(Vec::new()).push_name_bytes(table.as_bytes());
    socket.get(&request(libc::NFT_MSG_GETTABLE, 0, INET, &name.end_nested()))
}

/// Returns the chains of all tables.
pub fn chains(socket: &Netlink) -> io::Result<Vec<Chain>> {
    let all = request(libc::NFT_MSG_GETCHAIN, NLM_F_DUMP, libc::NFPROTO_UNSPEC as u8, &[]);
    Ok(socket.dump(&all)?.iter().map(|chain| parse_chain(chain)).collect())
}

pub fn chains_of(socket: &Netlink, table: &str) -> io::Result<Vec<Chain>> {
    // The kernel can only filter by family.
    let all = socket.dump(&request(libc::NFT_MSG_GETCHAIN, NLM_F_DUMP, INET, &[]))?;
    Ok(all.iter().map(|chain| parse_chain(chain)).filter(|chain| chain.table == table).collect())
}

pub fn encoded_rules(socket: &Netlink, table: &str) -> io::Result<EncodedRules> {
    let mut rules = EncodedRules::new();
    for message in dump_rules(socket, INET, table)? {
        let rule = RuleAttrs::new(attributes(&message));
        let expressions = rule.get_expressions().map(|list| list.get_buf().to_vec()).unwrap_or_default();
        rules.entry(text(rule.get_chain().ok())).or_default().push((rule.get_handle().map_err(invalid)?, expressions));
    }
    Ok(rules)
}

pub fn rules_of(socket: &Netlink, family: u8, table: &str) -> io::Result<Vec<KernelRule>> {
    Ok(dump_rules(socket, family, table)?.iter().map(|rule| parse_rule(rule)).collect())
}

pub fn rules_of_chain(socket: &Netlink, chain: &Chain) -> io::Result<Vec<KernelRule>> {
    let filter = PushRuleAttrs::new(Vec::new()).push_table_bytes(chain.table.as_bytes());
    let filter = filter.push_chain_bytes(chain.name.as_bytes()).end_nested();
    let rules = socket.dump(&request(libc::NFT_MSG_GETRULE, NLM_F_DUMP, chain.family, &filter))?;
    Ok(rules.iter().map(|rule| parse_rule(rule)).collect())
}

/// Returns the values in a set, in no particular order. Fails with `InvalidData` for an element of another kind.
pub fn keys_of<const BYTES: usize>(socket: &Netlink, table: &str, set: &str) -> io::Result<Vec<[u8; BYTES]>> {
    let name = PushSetelemListAttrs::new(Vec::new()).push_table_bytes(table.as_bytes()).push_set_bytes(set.as_bytes());
    let mut keys = Vec::new();
    for message in socket.dump(&request(libc::NFT_MSG_GETSETELEM, NLM_F_DUMP, INET, &name.end_nested()))? {
        let elements = SetelemListAttrs::new(attributes(&message)).get_elements().map_err(invalid)?;
        for element in elements.get_elem() {
            let key = element.get_key().and_then(|key| key.get_value()).map_err(invalid)?;
            keys.push(key.try_into().map_err(invalid)?);
        }
    }
    Ok(keys)
}

fn dump_rules(socket: &Netlink, family: u8, table: &str) -> io::Result<Vec<Vec<u8>>> {
    let filter = PushRuleAttrs::new(Vec::new()).push_table_bytes(table.as_bytes());
    socket.dump(&request(libc::NFT_MSG_GETRULE, NLM_F_DUMP, family, &filter.end_nested()))
}

fn parse_rule(message: &[u8]) -> KernelRule {
    let rule = RuleAttrs::new(attributes(message));
    let expressions = || rule.get_expressions().into_iter().flat_map(|list| list.get_elem());
    KernelRule {
        chain: text(rule.get_chain().ok()),
        expressions: expressions().map(|one| Expression::decode(&one)).collect(),
        refuses_all: refuses_all(expressions()),
    }
}

fn parse_chain(message: &[u8]) -> Chain {
    const FAMILY: usize = 16;
    let chain = ChainAttrs::new(attributes(message));
    let is_at = |hook: i32| chain.get_hook().and_then(|hook| hook.get_num()).is_ok_and(|number| number == hook as u32);
    let drops_by_default = chain.get_policy().is_ok_and(|policy| policy == VerdictCode::Drop as u32);
    Chain {
        family: message.get(FAMILY).copied().unwrap_or_default(),
        table: text(chain.get_table().ok()),
        name: text(chain.get_name().ok()),
        drops_by_default,
        filters_input: is_at(libc::NF_INET_LOCAL_IN),
        filters_forwarded: is_at(libc::NF_INET_FORWARD),
    }
}

fn text(value: Option<&CStr>) -> String {
    value.unwrap_or_default().to_string_lossy().into_owned()
}

fn invalid(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

#[cfg(test)]
mod tests {
    use netlink_bindings::nftables::PushChainAttrs;

    use super::*;

    fn base_chain(policy: u32) -> Vec<u8> {
        let chain = PushChainAttrs::new(Vec::new()).push_table(c"filter").push_handle(7).push_name(c"FORWARD");
        let chain = chain.nested_hook().push_num(2).push_priority(0).end_nested().push_policy(policy);
        request(libc::NFT_MSG_NEWCHAIN, 0, 2, &chain.end_nested())
    }

    #[test]
    fn recognizes_chains_that_drop_forwarded_packets() {
        let chain = parse_chain(&base_chain(0));
        assert_eq!((chain.family, chain.table.as_str(), chain.name.as_str()), (2, "filter", "FORWARD"));
        assert!(chain.filters_forwarded && chain.drops_by_default && !parse_chain(&base_chain(1)).drops_by_default);
        assert_eq!(parse_chain(&[]), Chain::default());
    }
}
