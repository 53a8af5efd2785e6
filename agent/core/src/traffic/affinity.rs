//! Which replicas a request prefers: the one of its session, or those of the revision that its share gives it.

use super::outliers::{hash_bytes, mix};
use crate::ids::ReplicaId;

/// The session of a request for an app with `sticky`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StickySession {
    /// The replica that the client's cookie names.
    Replica(ReplicaId),
    /// The hash of a header field's value.
    Key(u64),
}

impl StickySession {
    pub fn of_header(value: &str) -> Self {
        Self::Key(hash_bytes(value.bytes()))
    }
}

/// What decides a request's lane. It stays the same while replicas and shares change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RequestAffinity {
    pub(super) session: Option<StickySession>,
    /// From 0 to 999. The request is for the new revision if this is below that revision's share in permille.
    pub(super) draw: u32,
    /// It may be taken out of its session, to test a new revision.
    pub(super) is_sample: bool,
}

impl RequestAffinity {
    /// `number` counts the requests of this ingress.
    pub(super) fn new(session: Option<StickySession>, number: u64) -> Self {
        // Multiples of the golden ratio fill each share evenly, and do not fall into step with a client that repeats a
        // few requests.
        let fraction = match session {
            Some(StickySession::Key(key)) => key,
            _ => number.wrapping_mul(0x9e37_79b9_7f4a_7c15),
        };
        Self { session, draw: (((fraction >> 32) * 1_000) >> 32) as u32, is_sample: mix(number).is_multiple_of(4) }
    }
}

/// The replicas that may take a request. Held requests wait only behind those of the same lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    Any,
    Revision {
        is_canary: bool,
    },
    Replica(ReplicaId),
    /// This ingress does not know the session's replica yet, and waits for the leader's next report.
    Unrouted,
}

/// The replica with the highest weight gets a key (rendezvous hashing). A new replica therefore moves only the keys
/// that it wins.
pub(super) fn weight(key: u64, replica: ReplicaId) -> u64 {
    mix(mix(key ^ replica.fence.term).wrapping_add(replica.counter))
}
