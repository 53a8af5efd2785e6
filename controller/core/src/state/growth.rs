//! Where an app stands in the test of whether more replicas raise its throughput. `autoscale::growth` has the rules.

use bellows_types::time::Timestamp;
use serde::Serialize;

/// What a number of replicas has served.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Throughput {
    pub replicas: u32,
    /// Answers in a second, in thousandths.
    pub per_second_milli: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct GrowthCheck {
    pub phase: GrowthPhase,
    /// When the phase began.
    pub since: Timestamp,
    /// The recent moment with the most answers for each replica, and its time.
    pub best: (Throughput, Timestamp),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub enum GrowthPhase {
    /// The arrivals explain the count.
    #[default]
    Explained,
    /// The count is held at `most`, to measure what the ready replicas serve.
    Before { most: u32 },
    /// The count may rise to `most`, which is at least twice that of `before`. Doubled since `ready_at`.
    After { before: Throughput, most: u32, ready_at: Option<Timestamp> },
    /// The step did not help, so the count is that of `before` again.
    Futile { before: Throughput, after: Throughput },
}

impl GrowthCheck {
    /// Returns the most replicas that the concurrency policy may require, while the arrivals do not explain more.
    pub fn most(&self) -> Option<u32> {
        match self.phase {
            GrowthPhase::Explained => None,
            GrowthPhase::Before { most } | GrowthPhase::After { most, .. } => Some(most),
            GrowthPhase::Futile { before, .. } => Some(before.replicas),
        }
    }

    /// Returns the count to return to, if the last step did not help.
    pub fn taken_back_to(&self) -> Option<u32> {
        self.most().filter(|_| matches!(self.phase, GrowthPhase::Futile { .. }))
    }
}
