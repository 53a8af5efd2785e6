//! A DNS question, and the replies to it.

use std::net::IpAddr;

use bellows_agent_core::names::{QueryOutcome, SearchCandidate};
use hickory_proto::op::{Header, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder};

/// Of the records that the ingress makes. Apps, hosts files and search lists may change at any time.
const TTL_SECONDS: u32 = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DnsTransport {
    Udp,
    Tcp,
}

/// A message with one question. The methods that make a reply return `None` if it cannot be encoded.
#[derive(Debug, Clone)]
pub(crate) struct DnsQuestion {
    bytes: Vec<u8>,
    /// Without its question, which is `query`.
    message: Message,
    query: Query,
    pub(super) transport: DnsTransport,
}

/// What a server has sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplyKind {
    /// It is no reply to this question.
    Unrelated,
    Truncated,
    Complete(QueryOutcome),
}

impl DnsQuestion {
    /// Returns `None` for bytes that are not one question.
    pub(crate) fn parse(bytes: Vec<u8>, transport: DnsTransport) -> Option<Self> {
        let mut message = Message::from_vec(&bytes).ok()?;
        let query = message.queries.pop().filter(|_| message.queries.is_empty())?;
        let is_question =
            message.metadata.message_type == MessageType::Query && message.metadata.op_code == OpCode::Query;
        is_question.then_some(Self { bytes, message, query, transport })
    }

    /// Returns the name in lower case, without a final dot.
    pub(crate) fn name(&self) -> String {
        let name = self.query.name.to_ascii().to_ascii_lowercase();
        name.strip_suffix('.').unwrap_or(&name).to_owned()
    }

    pub(crate) fn record_type(&self) -> RecordType {
        self.query.query_type
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn max_reply_size(&self) -> usize {
        usize::from(if self.transport == DnsTransport::Tcp { u16::MAX } else { self.message.max_payload() })
    }

    /// Returns the same question for a candidate's name, or `None` if that is no valid name.
    pub(super) fn for_candidate(&self, candidate: &SearchCandidate) -> Option<Self> {
        let SearchCandidate::Searched(name) = candidate else { return Some(self.clone()) };
        let mut query = self.query.clone();
        query.name = Name::from_ascii(format!("{name}.")).ok()?;
        let bytes = self.message.clone().add_query(query.clone()).to_vec().ok()?;
        Some(Self { bytes, query, message: self.message.clone(), transport: self.transport })
    }

    /// Reads only the header and the question, so that records of any type pass.
    pub(super) fn classify(&self, reply: &[u8]) -> ReplyKind {
        let mut decoder = BinDecoder::new(reply);
        let Ok(Header { metadata, counts }) = Header::read(&mut decoder) else { return ReplyKind::Unrelated };
        let repeats_question = match counts.queries {
            // A server may reject a question without reading it.
            0 => !matches!(metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain),
            1 => Query::read(&mut decoder).is_ok_and(|query| query == self.query),
            _ => false,
        };
        if metadata.id != self.message.metadata.id
            || metadata.message_type != MessageType::Response
            || !repeats_question
        {
            return ReplyKind::Unrelated;
        }
        let knows = metadata.authoritative || metadata.recursion_available || counts.additionals > 0;
        ReplyKind::Complete(match metadata.response_code {
            ResponseCode::ServFail => QueryOutcome::ServerFailure,
            ResponseCode::Refused | ResponseCode::NotImp => QueryOutcome::Refused,
            _ if metadata.truncation => return ReplyKind::Truncated,
            ResponseCode::NXDomain => QueryOutcome::NoName,
            ResponseCode::NoError if counts.answers == 0 && knows => QueryOutcome::NoData,
            // A server without recursion refers to others. glibc asks the next one.
            ResponseCode::NoError if counts.answers == 0 => QueryOutcome::Refused,
            _ => QueryOutcome::Answer,
        })
    }

    pub(crate) fn reply_without_records(&self, code: ResponseCode) -> Option<Vec<u8>> {
        let mut reply = self.empty_reply();
        reply.metadata.response_code = code;
        self.encode(&reply)
    }

    pub(crate) fn reply_with_addresses(&self, addresses: &[IpAddr]) -> Option<Vec<u8>> {
        let record = |address: &IpAddr| Record::from_rdata(self.query.name.clone(), TTL_SECONDS, RData::from(*address));
        let mut reply = self.empty_reply();
        reply.answers = addresses.iter().map(record).collect();
        self.encode(&reply)
    }

    /// Turns the reply for a name in a search domain into one for this question. Clients accept only records that a chain of aliases leads to.
    pub(super) fn reply_with_alias(&self, sent: &Self, received: &[u8]) -> Option<Vec<u8>> {
        let mut reply = decode(received)?;
        reply.queries = vec![self.query.clone()];
        reply.metadata.authentic_data = false;
        reply.authorities.clear();
        if reply.metadata.response_code == ResponseCode::NoError {
            let alias = RData::CNAME(CNAME(sent.query.name.clone()));
            reply.answers.insert(0, Record::from_rdata(self.query.name.clone(), TTL_SECONDS, alias));
        }
        self.encode(&reply)
    }

    /// Returns a server's reply to this question unchanged, unless it is too large for the client.
    pub(super) fn fit(&self, received: Vec<u8>) -> Option<Vec<u8>> {
        if received.len() <= self.max_reply_size() {
            return Some(received);
        }
        let mut reply = decode(&received)?;
        reply.authorities.clear();
        reply.additionals.clear();
        self.encode(&reply)
    }

    fn empty_reply(&self) -> Message {
        let mut reply = Message::response(self.message.metadata.id, OpCode::Query);
        reply.metadata.recursion_desired = self.message.metadata.recursion_desired;
        reply.metadata.recursion_available = true;
        reply.add_query(self.query.clone());
        reply
    }

    /// Keeps the records that fit, for clients without TCP, and marks the reply as truncated if others are left.
    fn encode(&self, reply: &Message) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        let mut encoder = BinEncoder::new(&mut bytes);
        encoder.set_max_size(u16::try_from(self.max_reply_size()).unwrap_or(u16::MAX));
        reply.emit(&mut encoder).inspect_err(|error| tracing::debug!(%error, "cannot encode a DNS reply")).ok()?;
        encoder.trim();
        Some(bytes)
    }
}

fn decode(received: &[u8]) -> Option<Message> {
    Message::from_vec(received).inspect_err(|error| tracing::debug!(%error, "a name server's reply is malformed")).ok()
}
