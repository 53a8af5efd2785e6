//! State of an app that is scaled by policies. `autoscale` decides with it.

use serde::Serialize;

use super::required_history::RequiredHistory;
use super::step_limiter::StepLimiter;
use crate::model::CountRecord;
use bellows_types::reason::Reason;
use bellows_types::time::Timestamp;

#[derive(Clone, Debug, Serialize)]
pub struct ScalingState {
    pub wanted: u32,
    pub reason: Reason,
    /// When `wanted` was decided.
    pub decided_at: Timestamp,
    /// Required replicas during the idle grace.
    pub history: RequiredHistory,
    pub reading: DemandReading,
    pub up: StepLimiter,
    pub down: StepLimiter,
    /// Replicas that were not required lately. They are stopped when the idle grace ends, unless demand returns.
    pub surplus: u32,
    /// Since when some replica has been starting.
    pub starting_since: Option<Timestamp>,
}

/// Everything that one decision rests on.
#[derive(Clone, Debug, Default, Serialize)]
pub struct DemandReading {
    pub at: Timestamp,
    pub policies: Vec<PolicyResult>,
    pub demand: ScalingDemand,
    /// Replicas and ingresses that cannot be read now and may be busy.
    pub unreadable: u32,
    /// An ingress has a new session and did not send its counts yet. The wanted count does not fall before that.
    pub incomplete: bool,
}

/// Replicas that one policy requires, with the calculation in words.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PolicyResult {
    pub required: u32,
    pub text: String,
}

/// Requests for one app in the whole cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ScalingDemand {
    /// In replicas, counted by their owners.
    pub in_flight: u64,
    /// Waiting at ingresses, because no replica can take them.
    pub held: u64,
    /// Arrivals per second.
    pub per_second: u64,
}

impl DemandReading {
    /// Returns what the largest policy requires, at least one replica while there are requests, plus the spare ones.
    pub fn required(&self, spare: u32) -> u32 {
        let largest = self.policies.iter().map(|policy| policy.required).max().unwrap_or(0);
        let least = u32::from(self.demand.held + self.demand.in_flight > 0);
        largest.max(least).saturating_add(spare)
    }
}

impl ScalingState {
    /// Starts with the recorded count, which stands until the history covers the idle grace.
    pub fn new(wanted: u32, recorded: &CountRecord) -> Self {
        let (reason, decided_at) = (recorded.why.clone(), recorded.at);
        let (history, reading, up, down) = Default::default();
        Self { wanted, reason, decided_at, history, reading, up, down, surplus: 0, starting_since: None }
    }
}
