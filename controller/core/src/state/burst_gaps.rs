//! The pauses between an app's recent bursts of demand. `idle_grace: auto` keeps replicas through pauses like them.

use std::collections::VecDeque;

use bellows_types::time::Timestamp;
use bellows_types::units::Millis;
use serde::Serialize;

/// Shorter dips are chance.
const SHORTEST_GAP: Millis = Millis(2_000);
const MAX_GAPS: usize = 4;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct BurstGaps {
    /// The most replicas that recent bursts required.
    peak: u32,
    /// When more than half of them were last required.
    high_at: Timestamp,
    /// Oldest first.
    gaps: VecDeque<Millis>,
}

impl BurstGaps {
    /// Takes in what is required now. After a pause of `longest`, earlier bursts are forgotten.
    pub fn note(&mut self, now: Timestamp, required: u32, longest: Millis) {
        let gap = now - self.high_at;
        if gap > longest {
            *self = Self { peak: required, high_at: now, gaps: VecDeque::new() };
        } else if required > self.peak / 2 {
            if gap >= SHORTEST_GAP && self.peak > 0 {
                self.gaps.push_back(gap);
                self.gaps.drain(..self.gaps.len().saturating_sub(MAX_GAPS));
            }
            self.peak = self.peak.max(required);
            self.high_at = now;
        }
    }

    pub fn longest(&self) -> Option<Millis> {
        self.gaps.iter().copied().max()
    }
}
