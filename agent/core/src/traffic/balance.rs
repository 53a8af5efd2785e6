//! Chooses the replica for a request.

use super::backend::Backend;
use super::update::TrafficPolicy;
use crate::ids::ReplicaId;
use crate::units::{Millis, Timestamp};

/// Order of preference: the smallest rank gets the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Surplus replicas get requests last, so that they become idle and can be stopped.
    surplus: bool,
    /// In thousandths of a request. Slow replicas have more open requests and therefore get fewer new ones.
    load: u64,
    /// Number of the replica's latest request. Equally busy replicas take turns.
    last_chosen: u64,
    replica: ReplicaId,
}

impl Rank {
    fn new(backend: &Backend, now: Timestamp, slow_start: Millis) -> Self {
        Self {
            surplus: backend.surplus,
            load: backend.weighted_load(now, slow_start),
            last_chosen: backend.last_chosen,
            replica: backend.replica,
        }
    }
}

/// Returns the replica for the next request, or `None` if none accepts it.
pub(super) fn choose<'a>(
    backends: impl Iterator<Item = &'a Backend> + Clone,
    policy: &TrafficPolicy,
    limit: Option<u32>,
    now: Timestamp,
    tried: &[ReplicaId],
) -> Option<ReplicaId> {
    let released = backends.filter(|backend| backend.is_released());
    let available = released.filter(|backend| backend.accepts(now, limit) && !tried.contains(&backend.replica));
    let healthy = available.clone().filter(|backend| !backend.is_ejected(now));
    let rank = |backend| Rank::new(backend, now, policy.slow_start);
    // When all replicas are ejected, the requests are the likelier cause.
    let best = healthy.map(rank).min().or_else(|| available.map(rank).min());
    best.map(|rank| rank.replica)
}
