//! Shares held requests among the replicas that start for them. Otherwise the first one that is ready would get all.

use crate::units::{Millis, Timestamp};

/// Replicas that start together are ready within this time of each other, plus a quarter of their start.
const READY_WITHIN: Millis = Millis(2_000);

/// What the leader reports about replicas that are on their way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StartingReplicas {
    pub count: u32,
    /// A ready replica gets this many requests at once without waiting for the others.
    pub target: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Sharing {
    #[default]
    Off,
    /// Requests are held since this time, and no replica is ready.
    Waiting(Timestamp),
    /// Until this time, ready replicas leave the share of the starting ones in the queue.
    Until(Timestamp),
}

impl Sharing {
    /// Call when a replica accepts held requests.
    pub(super) fn replica_accepts(&mut self, now: Timestamp) {
        *self = match *self {
            Self::Waiting(since) => Self::Until(now + READY_WITHIN + Millis((now - since).0 / 4)),
            Self::Until(end) if now < end => Self::Until(end),
            Self::Until(_) | Self::Off => Self::Off,
        };
    }

    pub(super) fn ends_at(self) -> Option<Timestamp> {
        match self {
            Self::Until(end) => Some(end),
            Self::Off | Self::Waiting(_) => None,
        }
    }
}

impl StartingReplicas {
    /// Returns how many of the `open` requests one of the `ready` replicas may have.
    pub(super) fn share(self, open: u32, ready: u32) -> u32 {
        open.div_ceil(ready.saturating_add(self.count).max(1)).max(self.target)
    }
}
