//! `idle_grace: auto`: how long to keep replicas that are not needed, from what it costs to start them again.

use bellows_types::units::Millis;

use crate::state::burst_gaps::BurstGaps;

/// Even an app that starts at once keeps its replicas this long, so that chance does not start and stop them all the time.
const SHORTEST: Millis = Millis(5_000);
pub const LONGEST: Millis = Millis(600_000);
/// An unneeded replica is kept for this many times its start.
const STARTS: u64 = 4;
/// Pauses between bursts are bridged up to this many times the start.
const STARTS_FOR_GAPS: u64 = 30;

/// Returns the longest pause between bursts through which replicas are worth keeping.
pub fn longest_gap(start_time: Millis) -> Millis {
    Millis(start_time.0.saturating_mul(STARTS_FOR_GAPS)).clamp(SHORTEST, LONGEST)
}

pub fn automatic(start_time: Millis, gaps: &BurstGaps) -> Millis {
    let for_start = start_time.0.saturating_mul(STARTS);
    // The next pause may be a little longer than the earlier ones.
    let for_gaps = gaps.longest().map_or(0, |gap| gap.0 + gap.0 / 4);
    Millis(for_start.max(for_gaps).next_multiple_of(1_000)).clamp(SHORTEST, LONGEST)
}
