//! Rules that a caller may replace: benchmarks compare others with ours, and tests prove that the invariants notice bad ones.

use std::cmp::Reverse;

use crate::input::Activity;
use crate::state::replica::Replica;
use bellows_types::units::Resources;

#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// The replica with the lowest cost is retired first.
    pub retirement_cost: fn(&Replica) -> RetirementCost,
    /// Parks a replica and waits until it is idle before its stop.
    pub park_first: bool,
    /// Returns what is reserved on a node for a replica that declares these resources.
    pub reservation: fn(Resources) -> Resources,
}

impl Default for Rules {
    fn default() -> Self {
        Self { retirement_cost, park_first: true, reservation: |declared| declared }
    }
}

/// How much clients would notice if a replica ended; the least first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RetirementCost {
    NeverReady,
    Parked,
    Unready,
    /// Idle for this many seconds, the longest first. Finer units would never find two equals.
    Idle(Reverse<u64>),
    /// Requests in flight.
    Busy(u32),
}

pub fn retirement_cost(replica: &Replica) -> RetirementCost {
    let observed = &replica.observed;
    match observed.activity {
        _ if replica.was_never_ready() => RetirementCost::NeverReady,
        _ if observed.parked => RetirementCost::Parked,
        _ if !observed.ready => RetirementCost::Unready,
        Activity::Idle { duration } => RetirementCost::Idle(Reverse(duration.0 / 1_000)),
        Activity::Busy { requests } => RetirementCost::Busy(requests),
    }
}
