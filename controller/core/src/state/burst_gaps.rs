//! The pauses between an app's recent bursts of demand. `idle_grace: auto` keeps replicas through pauses like them.

use std::collections::VecDeque;

use bellows_types::time::Timestamp;
use bellows_types::units::Millis;
use serde::Serialize;

const MAX_GAPS: usize = 4;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct BurstGaps {
    /// The most replicas that recent bursts required.
    peak: u32,
    /// When more than half of them were last required.
    high_at: Timestamp,
    /// When demand last rose so fast that requests piled up.
    pub sudden_at: Option<Timestamp>,
    /// Oldest first.
    gaps: VecDeque<Millis>,
}

impl BurstGaps {
    /// Takes in what is required now. Pauses below `shortest` do not count. After one above `longest`, earlier bursts are forgotten.
    pub fn note(&mut self, now: Timestamp, required: u32, (shortest, longest): (Millis, Millis)) {
        let gap = now - self.high_at;
        if gap > longest {
            *self = Self { peak: required, high_at: now, ..Self::default() };
        } else if required > self.peak / 2 {
            if gap >= shortest && self.peak > 0 {
                self.gaps.push_back(gap);
                self.gaps.drain(..self.gaps.len().saturating_sub(MAX_GAPS));
            }
            self.peak = self.peak.max(required);
            self.high_at = now;
        }
        self.sudden_at.take_if(|at| now - *at > longest);
    }

    pub fn count(&self) -> usize {
        self.gaps.len()
    }

    pub fn longest(&self) -> Option<Millis> {
        self.gaps.iter().copied().max()
    }
}
