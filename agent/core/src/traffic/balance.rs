//! Chooses the replica for a request.

use super::backend::Backend;
use crate::ids::ReplicaId;
use crate::units::{Millis, Timestamp};

/// Order of preference: the smallest rank gets the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// It is tried only when no other replica accepts the request.
    is_unreachable: bool,
    /// A replica that fails at once is always the least busy. After a failure it therefore waits until the others have
    /// had their turn.
    is_ahead_of_turn: bool,
    /// Without a limit, a further request may have to wait inside it, however long the others take.
    is_at_target: bool,
    /// Surplus replicas get requests last, so that they become idle and can be stopped.
    surplus: bool,
    /// In thousandths of a request. Slow replicas have more open requests and therefore get fewer new ones.
    load: u64,
    /// Number of the replica's latest request. Equally busy replicas take turns.
    last_chosen: u64,
    replica: ReplicaId,
}

pub(super) struct ChoiceTerms<'a> {
    pub(super) now: Timestamp,
    pub(super) limit: Option<u32>,
    pub(super) target: Option<u32>,
    pub(super) slow_start: Millis,
    /// Replicas that have declined this request.
    pub(super) tried: &'a [ReplicaId],
    /// Ejected replicas whose next probe is not due.
    pub(super) paused: &'a [ReplicaId],
    /// A replica whose latest request has a higher number has had its turn.
    pub(super) turn_began: u64,
}

/// Returns the replica for the next request, or `None` if none accepts it.
pub(super) fn choose<'a>(backends: impl Iterator<Item = &'a Backend>, terms: &ChoiceTerms<'_>) -> Option<ReplicaId> {
    let ChoiceTerms { now, limit, target, slow_start, tried, paused, turn_began } = *terms;
    let available = backends.filter(|backend| backend.is_released() && backend.accepts(now, limit));
    let candidates =
        available.filter(|backend| !tried.contains(&backend.replica) && !paused.contains(&backend.replica));
    let rank = |backend: &Backend| {
        let has_had_turn = backend.last_chosen > turn_began;
        let is_tested = backend.needs_test() && !has_had_turn;
        let is_at_target = !is_tested && limit.is_none() && target.is_some_and(|most| backend.in_flight(now) >= most);
        Rank {
            is_unreachable: backend.is_unreachable(now),
            is_ahead_of_turn: backend.health.has_just_failed && has_had_turn,
            is_at_target,
            surplus: backend.surplus && !is_at_target,
            load: if is_tested { 0 } else { backend.weighted_load(now, slow_start) },
            last_chosen: backend.last_chosen,
            replica: backend.replica,
        }
    };
    candidates.map(rank).min().map(|rank| rank.replica)
}
