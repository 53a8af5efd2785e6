//! The steps of a rule. Each loads a value into a register, tests that value, or decides about the packet. A test that fails ends the rule.
//!
//! `nft --debug=netlink list ruleset` shows the same steps.

use std::ops::RangeInclusive;

use netlink_bindings::nftables::{
    CmpOps, ExprOps, FibFlags, IterableExprAttrs, MetaKeys, PayloadBase, PushExprAttrs, PushExprListAttrs, Registers,
    RejectInetCode, RejectTypes, VerdictCode,
};
use netlink_bindings::traits::Pusher;
use netlink_bindings::utils::push_header;

use super::push_number;
use crate::net::netlink::attribute;

/// All expressions use the same register.
const REGISTER: u32 = Registers::Reg1 as u32;
/// `enum nft_fib_result`. The values of `FibResult` in `netlink-bindings` 0.3.5 are one too low.
const FIB_RESULT_OIF: u32 = 1;
const FIB_RESULT_ADDRTYPE: u32 = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expression {
    Meta(MetaKey),
    Load(HeaderField),
    /// Loads whether a route to the packet's source leads through the link on which it arrived.
    HasReturnRoute,
    /// Loads the route type (`RTN_*`) of the packet's destination.
    DestinationType,
    /// Loads the state of the packet's connection, one bit for each state.
    ConnectionState,
    /// Clears the bits of the loaded value that are not in the mask.
    Mask(Vec<u8>),
    /// Compares as many bytes as the value has.
    Equal(Vec<u8>),
    NotEqual(Vec<u8>),
    /// Looks the loaded value up in the set with this name.
    InSet(String),
    /// Looks the loaded value up in a set that the kernel removes together with the rule.
    InConstants(ConstantSet),
    Accept,
    Drop,
    Jump(String),
    RejectWithReset,
    RejectAsProhibited,
    Masquerade,
    /// Lowers the TCP option "maximum segment size" to what fits the routes in both directions.
    ClampSegmentSize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetaKey {
    /// `NFPROTO_*`.
    Family = MetaKeys::Nfproto as isize,
    /// `IPPROTO_*`.
    Protocol = MetaKeys::L4Proto as isize,
    InputLink = MetaKeys::Iifname as isize,
    OutputLink = MetaKeys::Oifname as isize,
}

/// Bytes of one of the packet's headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeaderField {
    Network { offset: u32, bytes: u32 },
    Transport { offset: u32, bytes: u32 },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConstantSet {
    /// Distinct values, in network byte order.
    Values(KeyType, Vec<Vec<u8>>),
    /// Ranges of IPv4 addresses, in ascending order, that neither overlap nor touch.
    AddressRanges(Vec<RangeInclusive<u32>>),
}

/// The numbers are `nft`'s data types. The kernel only stores them, and `nft list` needs them to print a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyType {
    Address = 7,
    Port = 13,
    IcmpType = 14,
}

impl KeyType {
    pub(super) fn bytes(self) -> u32 {
        match self {
            Self::Address => 4,
            Self::Port => 2,
            Self::IcmpType => 1,
        }
    }
}

/// The kernel replaces `%d` by a free number. Within a transaction, such a set is found by its id.
pub(super) const CONSTANT_SET_NAME: &[u8] = b"__set%d";

impl Expression {
    /// `set_id` is the id of the set of [`Self::InConstants`]. The encoders complete their attributes when they are dropped.
    pub(super) fn encode(&self, list: &mut Vec<u8>, set_id: u32) {
        let to = PushExprListAttrs::new(&mut *list).nested_elem();
        match self {
            Self::Meta(key) => drop(to.nested_data_meta().push_key(*key as u32).push_dreg(REGISTER)),
            Self::Load(HeaderField::Network { offset, bytes }) => load(to, PayloadBase::NetworkHeader, *offset, *bytes),
            Self::Load(HeaderField::Transport { offset, bytes }) => {
                load(to, PayloadBase::TransportHeader, *offset, *bytes)
            }
            Self::HasReturnRoute => {
                route(to, FIB_RESULT_OIF, FibFlags::Saddr as u32 | FibFlags::Iif as u32 | FibFlags::Present as u32)
            }
            Self::DestinationType => route(to, FIB_RESULT_ADDRTYPE, FibFlags::Daddr as u32),
            Self::ConnectionState => drop(to.nested_data_ct().push_key(libc::NFT_CT_STATE as u32).push_dreg(REGISTER)),
            Self::Mask(bits) => mask(to, bits),
            Self::Equal(value) => compare(to, CmpOps::Eq, value),
            Self::NotEqual(value) => compare(to, CmpOps::Neq, value),
            Self::InSet(name) => look_up(to, name.as_bytes(), None),
            Self::InConstants(_) => look_up(to, CONSTANT_SET_NAME, Some(set_id)),
            Self::Accept => verdict(to, VerdictCode::Accept, None),
            Self::Drop => verdict(to, VerdictCode::Drop, None),
            Self::Jump(chain) => verdict(to, VerdictCode::Jump, Some(chain)),
            Self::RejectWithReset => drop(to.nested_data_reject().push_type(RejectTypes::TcpRst as u32)),
            Self::RejectAsProhibited => {
                let reject = to.nested_data_reject().push_type(RejectTypes::IcmpxUnreach as u32);
                reject.push_icmp_code(RejectInetCode::IcmpxAdminProhibited as u8);
            }
            Self::Masquerade => drop(to.push_name(c"masq")),
            Self::ClampSegmentSize => {
                // A list has one element for each step of the kernel, and this takes three.
                let [mtu, byte_order, option] = CLAMP_STEPS;
                mtu.encode(to);
                byte_order.encode(PushExprListAttrs::new(&mut *list).nested_elem());
                option.encode(PushExprListAttrs::new(list).nested_elem());
            }
        }
    }

    /// Decodes the expressions that are needed to recognize egress rules. Returns `None` for others. Every set becomes [`Self::InSet`].
    pub(super) fn decode(encoded: &IterableExprAttrs<'_>) -> Option<Self> {
        if encoded.get_name().ok()? == c"masq" {
            return Some(Self::Masquerade);
        }
        match encoded.get_data().ok()? {
            ExprOps::Meta(meta) => {
                let key = meta.get_dreg().and(meta.get_key()).ok()?;
                let known = [MetaKey::Family, MetaKey::Protocol, MetaKey::InputLink, MetaKey::OutputLink];
                known.into_iter().find(|known| *known as u32 == key).map(Self::Meta)
            }
            ExprOps::Payload(payload) => {
                let offset = payload.get_dreg().and(payload.get_offset()).ok()?;
                let bytes = payload.get_len().ok()?;
                match PayloadBase::from_value(payload.get_base().ok()?.into())? {
                    PayloadBase::NetworkHeader => Some(Self::Load(HeaderField::Network { offset, bytes })),
                    PayloadBase::TransportHeader => Some(Self::Load(HeaderField::Transport { offset, bytes })),
                    _ => None,
                }
            }
            ExprOps::Bitwise(bitwise) => {
                let bits = bitwise.get_mask().ok()?.get_value().ok()?;
                let flipped = bitwise.get_xor().ok()?.get_value().ok()?;
                flipped.iter().all(|byte| *byte == 0).then(|| Self::Mask(bits.to_vec()))
            }
            ExprOps::Cmp(comparison) => {
                let value = comparison.get_data().ok()?.get_value().ok()?;
                match CmpOps::from_value(comparison.get_op().ok()?.into())? {
                    CmpOps::Eq => Some(Self::Equal(value.to_vec())),
                    CmpOps::Neq => Some(Self::NotEqual(value.to_vec())),
                    _ => None,
                }
            }
            ExprOps::Lookup(lookup) => {
                let is_inverted = lookup.get_flags().is_ok_and(|flags| flags != 0);
                let name = lookup.get_set().ok()?.to_str().ok()?;
                (!is_inverted).then(|| Self::InSet(name.to_owned()))
            }
            ExprOps::Immediate(immediate) => {
                let verdict = immediate.get_data().ok()?.get_verdict().ok()?;
                match verdict.get_code().ok()? {
                    code if code == VerdictCode::Accept as u32 => Some(Self::Accept),
                    code if code == VerdictCode::Drop as u32 => Some(Self::Drop),
                    code if code == VerdictCode::Jump as u32 => {
                        Some(Self::Jump(verdict.get_chain().ok()?.to_str().ok()?.to_owned()))
                    }
                    _ => None,
                }
            }
            _ => None,
        }
    }
}

/// A step that `netlink-bindings` 0.3.5 does not know. The numbers are those of `linux/netfilter/nf_tables.h`.
struct RawStep {
    name: &'static std::ffi::CStr,
    attributes: &'static [(u16, &'static [u8])],
}

const IN_REGISTER: &[u8] = &REGISTER.to_be_bytes();
const TWO: &[u8] = &2_u32.to_be_bytes();

const CLAMP_STEPS: [RawStep; 3] = [
    // Destination register, key NFT_RT_TCPMSS.
    RawStep { name: c"rt", attributes: &[(1, IN_REGISTER), (2, &3_u32.to_be_bytes())] },
    // Source and destination register, NFT_BYTEORDER_HTON, length, size of a value.
    RawStep {
        name: c"byteorder",
        attributes: &[(1, IN_REGISTER), (2, IN_REGISTER), (3, &1_u32.to_be_bytes()), (4, TWO), (5, TWO)],
    },
    // Source register, TCPOPT_MAXSEG, offset, length, NFT_EXTHDR_OP_TCPOPT. The kernel never raises this option.
    RawStep {
        name: c"exthdr",
        attributes: &[(7, IN_REGISTER), (2, &[2]), (3, TWO), (4, TWO), (6, &1_u32.to_be_bytes())],
    },
];

impl RawStep {
    fn encode(&self, to: PushExprAttrs<impl Pusher>) {
        const NFTA_EXPR_DATA: u16 = 2 | libc::NLA_F_NESTED as u16;
        let data: Vec<u8> = self.attributes.iter().flat_map(|(kind, value)| attribute(*kind, value)).collect();
        let mut to = to.push_name(self.name);
        push_header(to.as_vec_mut(), NFTA_EXPR_DATA, data.len() as u16);
        to.as_vec_mut().extend(data);
    }
}

/// Returns whether these steps drop or reject every packet.
pub(super) fn refuses_all<'a>(mut steps: impl Iterator<Item = IterableExprAttrs<'a>>) -> bool {
    let contains =
        |step: &IterableExprAttrs<'_>, name: &[u8]| step.get_buf().windows(name.len()).any(|part| part == name);
    let name =
        |step: &IterableExprAttrs<'a>| step.get_name().map(std::ffi::CStr::to_bytes).unwrap_or_default().to_vec();
    let has_no_effect = |step: &IterableExprAttrs<'a>| match &name(step)[..] {
        b"counter" | b"log" => true,
        // The extensions of iptables are steps with a name inside.
        b"match" => contains(step, b"comment\0"),
        _ => false,
    };
    steps.find(|step| !has_no_effect(step)).is_some_and(|step| match &name(&step)[..] {
        b"reject" => true,
        b"target" => contains(&step, b"REJECT\0"),
        _ => Expression::decode(&step) == Some(Expression::Drop),
    })
}

fn load(to: PushExprAttrs<impl Pusher>, header: PayloadBase, offset: u32, bytes: u32) {
    to.nested_data_payload().push_dreg(REGISTER).push_base(header as u32).push_offset(offset).push_len(bytes);
}

fn route(to: PushExprAttrs<impl Pusher>, result: u32, flags: u32) {
    to.nested_data_fib().push_dreg(REGISTER).push_result(result).push_flags(flags);
}

fn mask(to: PushExprAttrs<impl Pusher>, bits: &[u8]) {
    let bitwise = to.nested_data_bitwise().push_sreg(REGISTER).push_dreg(REGISTER).push_len(bits.len() as u32);
    bitwise.nested_mask().push_value(bits).end_nested().nested_xor().push_value(&vec![0; bits.len()]);
}

fn compare(to: PushExprAttrs<impl Pusher>, operator: CmpOps, value: &[u8]) {
    to.nested_data_cmp().push_sreg(REGISTER).push_op(operator as u32).nested_data().push_value(value);
}

fn look_up(to: PushExprAttrs<impl Pusher>, set: &[u8], set_id: Option<u32>) {
    const NFTA_LOOKUP_SREG: u16 = 2;
    const NFTA_LOOKUP_SET_ID: u16 = 4;
    let lookup = push_number(to.nested_data_lookup().push_set_bytes(set), NFTA_LOOKUP_SREG, REGISTER);
    if let Some(id) = set_id {
        push_number(lookup, NFTA_LOOKUP_SET_ID, id);
    }
}

fn verdict(to: PushExprAttrs<impl Pusher>, code: VerdictCode, chain: Option<&str>) {
    let immediate = to.nested_data_immediate().push_dreg(Registers::RegVerdict as u32);
    let verdict = immediate.nested_data().nested_verdict().push_code(code as u32);
    if let Some(chain) = chain {
        verdict.push_chain_bytes(chain.as_bytes());
    }
}
