//! The queue of held requests: first in, first out within each lane, limited in number, bytes and time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::affinity::{Lane, RequestAffinity};
use super::backend::Backend;
use super::balancer::DeclineReason;
use super::update::Owner;
use crate::units::{Bytes, Millis, Timestamp};

pub use bellows_types::app::HoldLimits;

/// A request's position in the order of arrival.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// Why a request gets status 503.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unavailable {
    /// The queue holds its maximum of requests.
    QueueFull(u32),
    /// The queue holds its maximum of bytes.
    QueueBytesFull(Bytes),
    /// No replica accepted the request in time.
    HeldTooLong {
        waited: Millis,
        /// Counts of replicas.
        reason: String,
        /// The leader's reason. May contain output and settings of the app, so clients must not see it.
        private_reason: String,
    },
    AppRemoved,
    /// The request matches `no_wake`, and no replica is wanted. It gets status 200.
    Asleep,
}

impl Unavailable {
    /// Returns the reason for the app's owner. `Display` is for clients and leaves out what only the owner may know.
    pub fn full_reason(&self) -> String {
        match self {
            Self::HeldTooLong { private_reason, .. } if !private_reason.is_empty() => {
                format!("{self}; {private_reason}")
            }
            _ => self.to_string(),
        }
    }

    /// Returns the value of `Retry-After` in seconds. A queue shrinks soon; a replica that did not start in time needs longer.
    pub fn retry_after(&self) -> u32 {
        match self {
            Self::QueueFull(_) | Self::QueueBytesFull(_) => 1,
            Self::HeldTooLong { .. } => 5,
            Self::AppRemoved | Self::Asleep => 60,
        }
    }
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::QueueFull(limit) => write!(f, "the app's request queue is full ({limit} requests)"),
            Self::QueueBytesFull(limit) => write!(f, "the app's request queue is full ({limit})"),
            Self::HeldTooLong { waited, reason, .. } => {
                write!(f, "no replica accepted the request within {waited}: {reason}")
            }
            Self::AppRemoved => f.write_str("the app was removed"),
            Self::Asleep => f.write_str("the app is scaled to zero, and this request does not wake it"),
        }
    }
}

/// Why there is no connection to the ingress of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkFault {
    TimedOut,
    Refused,
    NoRoute,
    /// In TLS or HTTP/2.
    Handshake,
    /// This node has no certificate, or that one no address.
    NotConfigured,
}

impl fmt::Display for LinkFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::TimedOut => "it does not answer; a firewall may drop the packets",
            Self::Refused => "the connection is refused; nothing listens there, or a firewall rejects it",
            Self::NoRoute => "there is no route to it, or a firewall rejects the connection",
            Self::Handshake => "the connection fails after it has opened; another program may have this port",
            Self::NotConfigured => "its agent runs without --links",
        })
    }
}

/// Returns why none of these replicas accepts a request.
pub(super) fn hold_reason<'b>(backends: impl Iterator<Item = &'b Backend>) -> String {
    let (mut starting, mut parked, mut full, mut refusing) = (0, 0, 0, 0);
    let mut unwoken = 0;
    for backend in backends.filter(|backend| !backend.excluded) {
        match (&backend.owner, backend.last_decline) {
            (_, Some(DeclineReason::NotWoken)) if backend.parked => unwoken += 1,
            _ if backend.parked && !backend.standby => parked += 1,
            (Owner::Remote(address), _) if address.is_empty() => {
                return format!("a replica's node cannot be reached: {}", LinkFault::NotConfigured);
            }
            _ if !backend.ready => starting += 1,
            (Owner::Remote(address), Some(DeclineReason::NoLink(fault))) => {
                return format!("a replica's node cannot be reached at {address}: {fault}");
            }
            (_, Some(DeclineReason::Unreachable | DeclineReason::NoLink(_))) => refusing += 1,
            _ if backend.standby => unwoken += 1,
            (_, Some(DeclineReason::Parked | DeclineReason::NotWoken)) => parked += 1,
            _ => full += 1,
        }
    }
    match (starting + parked, full, refusing) {
        (_, 0, 0) if unwoken > 0 => {
            format!(
                "{unwoken} standby replicas were not woken: their node has no free capacity, or its agent does not run"
            )
        }
        (0, 0, 0) => "the app has no ready replica".to_owned(),
        (_, 0, 0) => format!("no replica is ready ({starting} starting, {parked} parked)"),
        (_, _, 0) => format!("all {full} ready replicas are at their concurrency limit"),
        (_, 0, _) => format!("{refusing} ready replicas accept no connection on this port"),
        _ => format!(
            "{refusing} ready replicas accept no connection on this port, {full} are at their concurrency limit"
        ),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct QueuedRequest {
    /// Its arrival, which may precede an attempt to forward it.
    pub(super) since: Timestamp,
    bytes: Bytes,
    pub(super) affinity: RequestAffinity,
    pub(super) lane: Lane,
    /// See [`HoldQueue::keep_hold_time`].
    kept_hold_time: Millis,
}

impl QueuedRequest {
    pub(super) fn new(since: Timestamp, bytes: Bytes, affinity: RequestAffinity, lane: Lane) -> Self {
        Self { since, bytes, affinity, lane, kept_hold_time: Millis(0) }
    }

    pub(super) fn expires_at(&self, limits: &HoldLimits) -> Timestamp {
        self.since + limits.time.max(self.kept_hold_time)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HoldQueue {
    requests: BTreeMap<Ticket, QueuedRequest>,
    /// The same requests. No lane is empty.
    lanes: BTreeMap<Lane, BTreeSet<Ticket>>,
    bytes: Bytes,
}

impl HoldQueue {
    pub(super) fn len(&self) -> u32 {
        u32::try_from(self.requests.len()).unwrap_or(u32::MAX)
    }

    /// Returns the arrival of the request that has waited longest.
    pub(super) fn oldest(&self) -> Option<Timestamp> {
        self.requests.first_key_value().map(|(_, request)| request.since)
    }

    /// Returns when the first request has waited too long. None is refused before it.
    pub(super) fn next_expiry(&self, limits: &HoldLimits) -> Option<Timestamp> {
        self.requests.first_key_value().map(|(_, request)| request.expires_at(limits))
    }

    /// Lets the present requests wait this long, also under lower limits. A new leader does not know yet why they are held for longer.
    pub(super) fn keep_hold_time(&mut self, time: Millis) {
        self.requests.values_mut().for_each(|request| request.kept_hold_time = request.kept_hold_time.max(time));
    }

    /// Inserts a request in the order of arrival.
    pub(super) fn insert(
        &mut self,
        ticket: Ticket,
        request: QueuedRequest,
        limits: &HoldLimits,
    ) -> Result<(), Unavailable> {
        if self.len() >= limits.requests {
            return Err(Unavailable::QueueFull(limits.requests));
        }
        if self.bytes + request.bytes > limits.bytes {
            return Err(Unavailable::QueueBytesFull(limits.bytes));
        }
        self.add(ticket, request);
        Ok(())
    }

    fn add(&mut self, ticket: Ticket, request: QueuedRequest) {
        self.requests.insert(ticket, request);
        self.lanes.entry(request.lane).or_default().insert(ticket);
        self.bytes += request.bytes;
    }

    pub(super) fn get(&self, ticket: Ticket) -> Option<QueuedRequest> {
        self.requests.get(&ticket).copied()
    }

    pub(super) fn first_in(&self, lane: Lane) -> Option<Ticket> {
        self.lanes.get(&lane)?.first().copied()
    }

    /// Returns the first request of each lane.
    pub(super) fn firsts(&self) -> impl Iterator<Item = Ticket> {
        self.lanes.values().filter_map(|tickets| tickets.first().copied())
    }

    pub(super) fn change_lane(&mut self, ticket: Ticket, lane: Lane) {
        if let Some(request) = self.get(ticket) {
            self.remove(ticket);
            self.add(ticket, QueuedRequest { lane, ..request });
        }
    }

    /// Removes a request. Returns false if it was not queued.
    pub(super) fn remove(&mut self, ticket: Ticket) -> bool {
        let Some(removed) = self.requests.remove(&ticket) else { return false };
        self.bytes = self.bytes - removed.bytes;
        let tickets = self.lanes.entry(removed.lane).or_default();
        tickets.remove(&ticket);
        if tickets.is_empty() {
            self.lanes.remove(&removed.lane);
        }
        true
    }

    /// Returns the requests that have waited too long, and how long.
    pub(super) fn overdue(&self, now: Timestamp, limits: &HoldLimits) -> Vec<(Ticket, Millis)> {
        let overdue = self.requests.iter().take_while(|(_, request)| request.expires_at(limits) <= now);
        overdue.map(|(ticket, request)| (*ticket, now - request.since)).collect()
    }

    pub(super) fn tickets(&self) -> Vec<Ticket> {
        self.requests.keys().copied().collect()
    }
}
