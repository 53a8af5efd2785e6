//! Tells an app that is stuck at its `max` from one that reaches it in a burst.

use bellows_types::{Millis, Timestamp};
use serde::Serialize;

const STUCK_AFTER: Millis = Millis(15_000);
/// Demand varies from second to second, so a shorter dip does not end a shortage.
const LONGEST_DIP: Millis = Millis(5_000);

/// A time in which the load has required more replicas than `max`.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct MaxShortage {
    since: Timestamp,
    last_seen: Timestamp,
    /// What the load required at `last_seen`.
    pub required: u32,
}

impl MaxShortage {
    /// Continues or ends a shortage. `required` is `None` while `max` is enough.
    pub fn next(earlier: Option<Self>, now: Timestamp, required: Option<u32>) -> Option<Self> {
        let Some(required) = required else { return earlier.filter(|one| now <= one.last_seen + LONGEST_DIP) };
        Some(Self { since: earlier.map_or(now, |one| one.since), last_seen: now, required })
    }

    pub fn is_stuck(&self) -> bool {
        self.last_seen >= self.since + STUCK_AFTER
    }
}
