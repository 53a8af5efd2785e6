//! Limits how fast a replica count may change: `replicas` within any time of length `per`.

use std::collections::VecDeque;

use serde::Serialize;

use bellows_types::app::ScalingRate;
use bellows_types::time::Timestamp;

/// Recent steps in one direction, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct StepLimiter(VecDeque<(Timestamp, u32)>);

impl StepLimiter {
    /// Returns how many replicas the count may move now. Unlimited without a rate.
    pub fn allowed(&mut self, now: Timestamp, rate: Option<ScalingRate>) -> u32 {
        let Some(ScalingRate { replicas, per }) = rate else {
            self.0.clear();
            return u32::MAX;
        };
        while self.0.front().is_some_and(|(at, _)| *at + per <= now) {
            self.0.pop_front();
        }
        let taken: u32 = self.0.iter().map(|(_, step)| step).sum();
        replicas.saturating_sub(taken)
    }

    pub fn note(&mut self, now: Timestamp, replicas: u32) {
        self.0.push_back((now, replicas));
    }

    /// Returns when the oldest step no longer counts.
    pub fn next(&self, rate: Option<ScalingRate>) -> Option<Timestamp> {
        let (at, _) = self.0.front()?;
        Some(*at + rate?.per)
    }
}
