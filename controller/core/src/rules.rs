//! Rules that a caller may replace: benchmarks compare others with ours, and tests prove that the invariants notice bad ones.

use std::cmp::Reverse;
use std::fmt::Debug;

use crate::input::Activity;
use crate::state::replica::Replica;
use bellows_types::{AppSpec, Resources, SpecDigest};

#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// The replica with the lowest cost is retired first.
    pub retirement_cost: fn(&Replica) -> RetirementCost,
    /// Parks a replica and waits until it is idle before its stop.
    pub park_first: bool,
    /// Returns what is reserved on a node for a replica that declares these resources.
    pub reservation: fn(Resources) -> Resources,
    /// The live controller uses the SHA-256 of the protobuf encoding, which this crate does not know.
    pub spec_digest: fn(&AppSpec) -> SpecDigest,
    /// Stops replicas on outdated data of a volume, and starts none there.
    pub compare_generations: bool,
    /// After a restore, skips ids and checks the specs of earlier replicas.
    pub distrust_restored_ids: bool,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            retirement_cost,
            park_first: true,
            reservation: |declared| declared,
            spec_digest,
            compare_generations: true,
            distrust_restored_ids: true,
        }
    }
}

/// How much clients would notice if a replica ended; the least first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RetirementCost {
    NeverReady,
    Parked,
    /// Not ready, and without requests. One with requests may only be too busy for its readiness check.
    Unready,
    /// Idle for this many seconds, the longest first. Finer units would never find two equals.
    Idle(Reverse<u64>),
    /// Requests in flight.
    Busy(u32),
    /// It holds the busy mark.
    Marked,
}

pub fn retirement_cost(replica: &Replica) -> RetirementCost {
    let observed = &replica.observed;
    match observed.activity {
        _ if observed.busy_mark => RetirementCost::Marked,
        _ if replica.was_never_ready() => RetirementCost::NeverReady,
        _ if observed.parked || !replica.is_awake() => RetirementCost::Parked,
        _ if !observed.ready && observed.requests == 0 => RetirementCost::Unready,
        Activity::Idle { duration } => RetirementCost::Idle(Reverse(duration.0 / 1_000)),
        Activity::Busy { requests } => RetirementCost::Busy(requests),
    }
}

/// Tells specs apart in tests and in the simulator.
pub fn spec_digest(spec: &AppSpec) -> SpecDigest {
    let mut digest = [0; 32];
    digest[..8].copy_from_slice(&fingerprint(spec).to_le_bytes());
    SpecDigest(digest)
}

/// Returns the FNV-1a hash of a value's debug output. It detects mistakes, not forgeries.
pub fn fingerprint(value: &impl Debug) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    format!("{value:?}").bytes().fold(0xcbf2_9ce4_8422_2325, step)
}
