//! What the balancer and its caller tell each other about one request.

use crate::ids::ReplicaId;
use crate::traffic::affinity::RequestAffinity;
use crate::traffic::hold::{LinkFault, Ticket, Unavailable};
use crate::units::{Bytes, Timestamp};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestDecision {
    /// Send the request to this replica. It is counted there until `done` or `declined` is called.
    Forward(ReplicaId),
    /// The request is queued. A [`Dequeued`] follows, unless the caller removes it with `client_gone`.
    Hold,
    /// Answer with status 503.
    Reject(Unavailable),
}

/// The decision about a request that was held.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dequeued {
    pub ticket: Ticket,
    /// `Forward` or `Reject`.
    pub decision: RequestDecision,
    /// For `TrackedRequest::ahead`.
    pub ahead: u32,
}

/// The owner's answer to an ingress of another node, before any byte reaches the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The request is counted until `admitted_done` is called.
    Admitted,
    Declined(DeclineReason),
}

/// Why a replica did not accept a request. No byte of the request has reached it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeclineReason {
    /// At its limit, with this number of requests.
    Full(u32),
    /// Parked, not ready, or stopped.
    Parked,
    /// A replica of this node was not awake within `WAKE_TIMEOUT`, or has ended. Other nodes get `Parked`.
    NotWoken,
    /// It accepts no connection.
    Unreachable,
    /// No connection to its owner.
    NoLink(LinkFault),
}

/// How a request ended that had reached a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestOutcome {
    /// The replica responded, with any status.
    Answered,
    /// The replica closed the connection early, timed out, or sent an invalid response.
    Failed,
    /// The client disconnected, which says nothing about the replica.
    ClientGone,
}

/// The beginning of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseStart {
    /// When the request was forwarded.
    pub sent_at: Timestamp,
    /// See `TrackedRequest::ahead`.
    pub ahead: u32,
    pub is_server_error: bool,
}

/// A request between its arrival and its end. The caller keeps it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrackedRequest {
    pub ticket: Ticket,
    /// Requests that were in its replica when it was forwarded. The caller sets it for a request that was held, and from the
    /// count that the owner of a remote replica sends.
    pub ahead: u32,
    pub(super) since: Timestamp,
    pub(super) bytes: Bytes,
    pub(super) affinity: RequestAffinity,
    pub(super) tried: Vec<ReplicaId>,
}
