//! `idle_grace: auto`: how long to keep replicas that are not needed, from what it costs to start them again.

use bellows_types::units::Millis;

use crate::state::burst_gaps::BurstGaps;

/// Even an app that starts at once keeps its replicas this long, so that chance does not start and stop them all the time.
const SHORTEST: Millis = Millis(5_000);
pub const LONGEST: Millis = Millis(600_000);
/// An unneeded replica is kept for this many times its start.
const STARTS: u64 = 4;
/// Pauses between bursts are bridged up to this many times the start.
const STARTS_FOR_GAPS: u64 = 60;
/// After a burst that made requests wait, the longest pause is expected until this many are known.
const KNOWN_GAPS: usize = 3;

/// Returns the longest pause between bursts through which replicas are worth keeping.
pub fn longest_gap(start_time: Millis) -> Millis {
    Millis(start_time.0.saturating_mul(STARTS_FOR_GAPS)).clamp(SHORTEST, LONGEST)
}

/// Returns how long any replica is kept after it was last required.
pub fn for_start(start_time: Millis) -> Millis {
    Millis(start_time.0.saturating_mul(STARTS).next_multiple_of(1_000)).clamp(SHORTEST, LONGEST)
}

/// Returns how long the replicas of a burst are kept for the next one. `None` while the app has shown no bursts.
pub fn for_bursts(start_time: Millis, gaps: &BurstGaps) -> Option<Millis> {
    if gaps.sudden_at.is_some() && gaps.count() < KNOWN_GAPS {
        return Some(longest_gap(start_time));
    }
    // The next pause may be longer than the earlier ones.
    gaps.longest().map(|gap| Millis((gap.0 + gap.0 / 2).next_multiple_of(1_000)).min(LONGEST))
}
