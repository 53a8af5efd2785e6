//! `idle_grace: auto`: how long to keep replicas that are not needed, from what it costs to start them again.

use bellows_types::units::Millis;

use crate::state::burst_gaps::BurstGaps;
use crate::state::scaling::DemandReading;

/// Even an app that starts at once keeps its replicas this long, so that chance does not start and stop them all the time.
const SHORTEST: Millis = Millis(5_000);
pub const LONGEST: Millis = Millis(600_000);
/// An unneeded replica is kept for this many times its start.
const STARTS: u64 = 4;
/// Pauses between bursts are bridged up to this many times the start.
const STARTS_FOR_GAPS: u64 = 60;
/// After a burst that made requests wait, a long pause is expected until this many are known.
const KNOWN_GAPS: usize = 3;

/// Returns the longest pause between bursts through which replicas are worth keeping.
///
/// A wait for a start matters little to a request that takes as long itself.
pub fn longest_gap(reading: &DemandReading) -> Millis {
    let delay_ms = reading.start_time.0.saturating_sub(reading.demand.duration.0);
    Millis(delay_ms.saturating_mul(STARTS_FOR_GAPS)).clamp(SHORTEST, LONGEST)
}

/// Returns how long a replica is kept that has only worked off a backlog.
pub fn for_backlog(start_time: Millis) -> Millis {
    start_time.max(SHORTEST)
}

/// Returns how long a replica is kept after the arrivals have last required it.
pub fn for_start(start_time: Millis) -> Millis {
    Millis(start_time.0.saturating_mul(STARTS).next_multiple_of(1_000)).clamp(SHORTEST, LONGEST)
}

/// Returns how long the replicas of a burst are kept for the next one. `None` while the app has shown no bursts.
pub fn for_bursts(reading: &DemandReading, gaps: &BurstGaps) -> Option<Millis> {
    if gaps.sudden_at.is_some() && gaps.count() < KNOWN_GAPS {
        return Some(longest_gap(reading).min(Millis(LONGEST.0 / KNOWN_GAPS as u64)));
    }
    // The next pause may be longer than the earlier ones.
    gaps.longest().map(|gap| Millis((gap.0 + gap.0 / 2).next_multiple_of(1_000)).min(LONGEST))
}
