//! Chooses the standby replica that a request wakes, and measures the wake.
//!
//! The request is counted in the replica at once. The replica's agent sees that count, wakes the replica and reports it as awake.
//! Only then does the ingress of that node connect, because the replica's memory may not be reserved before.

use super::backend::Backend;
use super::update::{Owner, TrafficPolicy};
use crate::ids::ReplicaId;
use crate::units::{Millis, Timestamp};

/// Longest wait of a request for the wake of a replica, or for the route to the replica of its sticky session. It is
/// shorter than the time that other nodes wait for an admission.
pub const WAKE_TIMEOUT: Millis = Millis(1_000);
/// Requests that share one wake if the app has neither a concurrency target nor a limit.
const DEFAULT_TARGET: u32 = 8;

/// The latest wake of a local replica by a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum WakeProgress {
    #[default]
    NotRequested,
    /// The first request was counted at this time, and the replica has not answered.
    Since(Timestamp),
    Took(Millis),
}

impl WakeProgress {
    pub(super) fn since(self) -> Option<Timestamp> {
        match self {
            Self::Since(since) => Some(since),
            Self::NotRequested | Self::Took(_) => None,
        }
    }

    pub(super) fn took(self) -> Option<Millis> {
        match self {
            Self::Took(took) => Some(took),
            Self::NotRequested | Self::Since(_) => None,
        }
    }
}

/// The requests that wait for a standby replica, in order of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WakeLoad {
    /// It is being woken anyway.
    BelowTarget,
    Unused,
    AtTarget {
        requests: u32,
    },
}

/// Order of preference: the smallest rank gets the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WakeRank {
    is_unreachable: bool,
    load: WakeLoad,
    is_remote: bool,
    /// All ingresses without a local replica choose the same one.
    replica: ReplicaId,
}

impl WakeRank {
    fn new(backend: &Backend, now: Timestamp, target: u32) -> Self {
        let load = match backend.counted_requests() {
            0 => WakeLoad::Unused,
            requests if requests < target => WakeLoad::BelowTarget,
            requests => WakeLoad::AtTarget { requests },
        };
        let is_remote = backend.owner != Owner::Local;
        Self { is_unreachable: backend.is_unreachable(now), load, is_remote, replica: backend.replica }
    }
}

/// Returns the standby replica for a request that no awake replica accepts.
pub(super) fn choose_standby<'a>(
    backends: impl Iterator<Item = &'a Backend>,
    policy: &TrafficPolicy,
    limit: Option<u32>,
    now: Timestamp,
    tried: &[ReplicaId],
) -> Option<ReplicaId> {
    let target = policy.target.or(policy.limit).unwrap_or(DEFAULT_TARGET);
    let wakeable = backends.filter(|backend| backend.can_wake(now) && backend.is_released());
    let available = wakeable.filter(|backend| backend.is_below(limit) && !backend.is_backing_off(now));
    let untried = available.filter(|backend| !tried.contains(&backend.replica));
    untried.map(|backend| WakeRank::new(backend, now, target)).min().map(|rank| rank.replica)
}
