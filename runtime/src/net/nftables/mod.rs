//! The kernel's nf_tables interface over netlink. The crate `netlink-bindings` encodes and decodes the attributes.
//!
//! Reading order: `expression` (what a rule consists of), `transaction` (changing a table), `read`, `changes` (waiting for changes).

mod changes;
mod expression;
mod read;
mod transaction;

use netlink_bindings::traits::Pusher;
use netlink_bindings::utils::push_header;
use netlink_packet_core::NLM_F_REQUEST;

pub use changes::RuleChanges;
pub use expression::{ConstantSet, Expression, HeaderField, KeyType, MetaKey};
pub use read::{
    Chain, EncodedRules, KernelRule, active_table_handle, chains, chains_of, encoded_rules, has_table, keys_of,
    rules_of, rules_of_chain,
};
pub use transaction::{FailedTransaction, Hook, Transaction};

/// The family of tables for IPv4 and IPv6 together.
pub const INET: u8 = libc::NFPROTO_INET as u8;
pub const IPV4: u8 = libc::NFPROTO_IPV4 as u8;

/// `struct nlmsghdr` and `struct nfgenmsg`.
const HEADER_BYTES: usize = 20;

/// Appends an attribute with a number in network byte order.
///
/// For those that `netlink-bindings` 0.3.5 encodes differently from `linux/netfilter/nf_tables.h`: the attributes of `lookup` have wrong types there,
/// and set ids have the host's byte order. Compare with that header before using another of its attributes.
fn push_number<T: Pusher>(mut to: T, kind: u16, value: u32) -> T {
    push_header(to.as_vec_mut(), kind, 4);
    to.as_vec_mut().extend(value.to_be_bytes());
    to
}

/// Returns a message without its headers.
pub(super) fn attributes(message: &[u8]) -> &[u8] {
    message.get(HEADER_BYTES..).unwrap_or_default()
}

/// Encodes a request of the kind `NFT_MSG_*`. `Netlink` sets its sequence number.
fn request(kind: i32, flags: u16, family: u8, attributes: &[u8]) -> Vec<u8> {
    message(libc::NFNL_SUBSYS_NFTABLES << 8 | kind, flags, family, 0, attributes)
}

/// Encodes a message for any subsystem of netfilter.
pub(super) fn message(kind: i32, flags: u16, family: u8, resource: u16, attributes: &[u8]) -> Vec<u8> {
    const SEQUENCE_AND_PORT: [u8; 8] = [0; 8];
    // The last attribute can lack its padding.
    let length = (HEADER_BYTES + attributes.len()).next_multiple_of(4);
    let mut all = (length as u32).to_ne_bytes().to_vec();
    all.extend((kind as u16).to_ne_bytes());
    all.extend((flags | NLM_F_REQUEST).to_ne_bytes());
    all.extend(SEQUENCE_AND_PORT);
    all.extend([family, libc::NFNETLINK_V0 as u8]);
    all.extend(resource.to_be_bytes());
    all.extend(attributes);
    all.resize(length, 0);
    all
}
