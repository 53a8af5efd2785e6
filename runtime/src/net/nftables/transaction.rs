//! Changes of one table. The kernel applies all changes of a transaction at once, or none.

use std::io;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use netlink_bindings::nftables::{
    PushChainAttrs, PushRuleAttrs, PushSetAttrs, PushSetelemListAttrs, PushTableAttrs, SetElemFlags, SetFlags,
    VerdictCode,
};
use netlink_bindings::traits::Pusher;
use netlink_packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE};

use super::expression::{CONSTANT_SET_NAME, ConstantSet, Expression, KeyType};
use super::{INET, message, push_number, request};
use crate::net::error::KernelModule;
use crate::net::netlink::Netlink;

/// The length of an attribute has 16 bits, which limits a list of elements to 64 KiB.
const ELEMENTS_PER_MESSAGE: usize = 1024;

/// Where a base chain receives packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// Before connection tracking and routing.
    RawPrerouting,
    Input,
    Forward,
    SourceNat,
}

#[derive(Debug)]
pub struct Transaction<'a> {
    table: &'a str,
    changes: Vec<Change>,
    last_set_id: u32,
}

#[derive(Debug)]
struct Change {
    kind: i32,
    flags: u16,
    attributes: Vec<u8>,
    needs: KernelModule,
}

/// Why a transaction changed nothing.
#[derive(Debug)]
pub struct FailedTransaction {
    /// What the kernel needs for the first change that it rejected.
    pub needs: KernelModule,
    pub error: io::Error,
}

#[derive(Debug)]
enum Element {
    /// A value, or the first value of a range.
    Value(Vec<u8>),
    /// The first value after a range.
    RangeEnd(Vec<u8>),
    /// The first value of a range that includes the highest value, and so has no end.
    OpenRange(Vec<u8>),
}

impl<'a> Transaction<'a> {
    pub fn new(table: &'a str) -> Self {
        Self { table, changes: Vec::new(), last_set_id: 0 }
    }

    /// Creates the table unless it exists. Activates a dormant one.
    pub fn add_table(&mut self) {
        let table = PushTableAttrs::new(Vec::new()).push_name_bytes(self.table.as_bytes()).push_flags(0);
        self.push(libc::NFT_MSG_NEWTABLE, NLM_F_CREATE, table.end_nested(), KernelModule::TABLES);
    }

    pub fn delete_table(&mut self) {
        let table = PushTableAttrs::new(Vec::new()).push_name_bytes(self.table.as_bytes());
        self.push(libc::NFT_MSG_DELTABLE, 0, table.end_nested(), KernelModule::TABLES);
    }

    /// Removes the rules of a chain.
    pub fn flush_chain(&mut self, name: &str) {
        let all =
            PushRuleAttrs::new(Vec::new()).push_table_bytes(self.table.as_bytes()).push_chain_bytes(name.as_bytes());
        self.push(libc::NFT_MSG_DELRULE, 0, all.end_nested(), KernelModule::TABLES);
    }

    /// Creates a chain unless it exists. A base chain accepts the packets that no rule decides about.
    pub fn add_chain(&mut self, name: &str, hook: Option<Hook>) {
        let mut chain =
            PushChainAttrs::new(Vec::new()).push_table_bytes(self.table.as_bytes()).push_name_bytes(name.as_bytes());
        if let Some(hook) = hook {
            let (kind, number, priority) = match hook {
                Hook::RawPrerouting => (c"filter", libc::NF_INET_PRE_ROUTING, libc::NF_IP_PRI_RAW),
                Hook::Input => (c"filter", libc::NF_INET_LOCAL_IN, libc::NF_IP_PRI_FILTER),
                Hook::Forward => (c"filter", libc::NF_INET_FORWARD, libc::NF_IP_PRI_FILTER),
                Hook::SourceNat => (c"nat", libc::NF_INET_POST_ROUTING, libc::NF_IP_PRI_NAT_SRC),
            };
            chain = chain.push_type(kind).push_policy(VerdictCode::Accept as u32);
            chain = chain.nested_hook().push_num(number as u32).push_priority(priority).end_nested();
        }
        let needs = if hook == Some(Hook::SourceNat) { KernelModule::NAT } else { KernelModule::TABLES };
        self.push(libc::NFT_MSG_NEWCHAIN, NLM_F_CREATE, chain.end_nested(), needs);
    }

    /// The chain must be empty, and no rule may jump to it.
    pub fn delete_chain(&mut self, name: &str) {
        let chain =
            PushChainAttrs::new(Vec::new()).push_table_bytes(self.table.as_bytes()).push_name_bytes(name.as_bytes());
        self.push(libc::NFT_MSG_DELCHAIN, 0, chain.end_nested(), KernelModule::TABLES);
    }

    /// Appends a rule to a chain. The chains and named sets that it refers to must have been added before.
    pub fn add_rule(&mut self, chain: &str, expressions: &[Expression]) {
        let rule = PushRuleAttrs::new(Vec::new()).push_table_bytes(self.table.as_bytes());
        let mut list = rule.push_chain_bytes(chain.as_bytes()).nested_expressions();
        for expression in expressions {
            if let Expression::InConstants(set) = expression {
                self.add_constant_set(set);
            }
            expression.encode(list.as_vec_mut(), self.last_set_id);
        }
        let needs = expressions.iter().find_map(module_of).unwrap_or(KernelModule::TABLES);
        self.push(libc::NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, list.end_nested().end_nested(), needs);
    }

    /// Creates a set of addresses unless it exists.
    pub fn add_address_set(&mut self, name: &str) {
        let set = self.new_set(name.as_bytes(), KeyType::Address, 0);
        self.push(libc::NFT_MSG_NEWSET, NLM_F_CREATE, set.end_nested(), KernelModule::TABLES);
    }

    /// Removes all elements of a set.
    pub fn flush_set(&mut self, name: &str) {
        let all = self.element_list(name.as_bytes());
        self.push(libc::NFT_MSG_DELSETELEM, 0, all.end_nested(), KernelModule::TABLES);
    }

    pub fn add_addresses(&mut self, set: &str, addresses: impl IntoIterator<Item = Ipv4Addr>) {
        let elements: Vec<_> = addresses.into_iter().map(|address| Element::Value(address.octets().into())).collect();
        self.push_elements(libc::NFT_MSG_NEWSETELEM, set.as_bytes(), &elements);
    }

    pub fn delete_address(&mut self, set: &str, address: Ipv4Addr) {
        self.push_elements(libc::NFT_MSG_DELSETELEM, set.as_bytes(), &[Element::Value(address.octets().into())]);
    }

    pub fn commit(self, socket: &Netlink) -> Result<(), FailedTransaction> {
        let boundary = |kind| message(kind, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u16, &[]);
        let mut messages = vec![boundary(libc::NFNL_MSG_BATCH_BEGIN)];
        for (number, change) in (1..).zip(&self.changes) {
            // Kernels before 6.10 do not acknowledge the end of a batch.
            let ack = if number == self.changes.len() { NLM_F_ACK } else { 0 };
            messages.push(request(change.kind, change.flags | ack, INET, &change.attributes));
        }
        messages.push(boundary(libc::NFNL_MSG_BATCH_END));
        socket.batch(&messages).map_err(|(index, error)| {
            let change = index.checked_sub(1).and_then(|index| self.changes.get(index));
            FailedTransaction { needs: change.map_or(KernelModule::TABLES, |change| change.needs), error }
        })
    }

    fn add_constant_set(&mut self, constants: &ConstantSet) {
        let flags = SetFlags::Anonymous as u32 | SetFlags::Constant as u32;
        let (set, elements) = match constants {
            ConstantSet::Values(key, values) => {
                // With the size, the kernel chooses a hash table that never grows, which is faster.
                let set = self.new_set(CONSTANT_SET_NAME, *key, flags).nested_desc().push_size(values.len() as u32);
                (set.end_nested(), values.iter().cloned().map(Element::Value).collect::<Vec<_>>())
            }
            ConstantSet::AddressRanges(ranges) => {
                let set = self.new_set(CONSTANT_SET_NAME, KeyType::Address, flags | SetFlags::Interval as u32);
                (set, ranges.iter().flat_map(range_elements).collect())
            }
        };
        self.push(libc::NFT_MSG_NEWSET, NLM_F_CREATE, set.end_nested(), KernelModule::TABLES);
        self.push_elements(libc::NFT_MSG_NEWSETELEM, CONSTANT_SET_NAME, &elements);
    }

    fn new_set(&mut self, name: &[u8], key: KeyType, flags: u32) -> PushSetAttrs<Vec<u8>> {
        const NFTA_SET_ID: u16 = 10;
        const KEY_BYTE_ORDER: u8 = 0;
        const BIG_ENDIAN: u32 = 2;
        self.last_set_id += 1;
        let set = PushSetAttrs::new(Vec::new()).push_table_bytes(self.table.as_bytes()).push_name_bytes(name);
        push_number(set, NFTA_SET_ID, self.last_set_id)
            .push_flags(flags)
            .push_key_type(key as u32)
            .push_key_len(key.bytes())
            .push_userdata(&user_data(KEY_BYTE_ORDER, BIG_ENDIAN))
    }

    fn element_list(&self, set: &[u8]) -> PushSetelemListAttrs<Vec<u8>> {
        const NFTA_SET_ELEM_LIST_SET_ID: u16 = 4;
        let list = PushSetelemListAttrs::new(Vec::new()).push_table_bytes(self.table.as_bytes()).push_set_bytes(set);
        if set == CONSTANT_SET_NAME { push_number(list, NFTA_SET_ELEM_LIST_SET_ID, self.last_set_id) } else { list }
    }

    fn push_elements(&mut self, kind: i32, set: &[u8], elements: &[Element]) {
        const ELEMENT_FLAGS: u8 = 1;
        const OPEN_RANGE: u32 = 1;
        let flags = if kind == libc::NFT_MSG_NEWSETELEM { NLM_F_CREATE } else { 0 };
        for chunk in elements.chunks(ELEMENTS_PER_MESSAGE) {
            let mut list = self.element_list(set).nested_elements();
            for element in chunk {
                let encoded = list.nested_elem();
                let (encoded, key) = match element {
                    Element::Value(key) => (encoded, key),
                    Element::RangeEnd(key) => {
                        (encoded.push_flags(&(SetElemFlags::IntervalEnd as u32).to_be_bytes()), key)
                    }
                    Element::OpenRange(key) => (encoded.push_userdata(&user_data(ELEMENT_FLAGS, OPEN_RANGE)), key),
                };
                list = encoded.nested_key().push_value(key).end_nested().end_nested();
            }
            self.push(kind, flags, list.end_nested().end_nested(), KernelModule::TABLES);
        }
    }

    fn push(&mut self, kind: i32, flags: u16, attributes: Vec<u8>, needs: KernelModule) {
        self.changes.push(Change { kind, flags, attributes, needs });
    }
}

fn range_elements(range: &RangeInclusive<u32>) -> Vec<Element> {
    let first = range.start().to_be_bytes().to_vec();
    match range.end().checked_add(1) {
        Some(after) => vec![Element::Value(first), Element::RangeEnd(after.to_be_bytes().into())],
        None => vec![Element::OpenRange(first)],
    }
}

/// Encodes a number that the kernel stores for `nft list`: type, length, value.
fn user_data(kind: u8, value: u32) -> Vec<u8> {
    [&[kind, 4][..], &value.to_ne_bytes()].concat()
}

/// Returns `None` for the expressions that are part of nf_tables itself.
fn module_of(expression: &Expression) -> Option<KernelModule> {
    match expression {
        Expression::HasReturnRoute | Expression::DestinationType => Some(KernelModule::ROUTES),
        Expression::RejectWithReset | Expression::RejectAsProhibited => Some(KernelModule::REJECT),
        Expression::ConnectionState => Some(KernelModule::CONNECTIONS),
        Expression::Masquerade => Some(KernelModule::MASQUERADE),
        _ => None,
    }
}
