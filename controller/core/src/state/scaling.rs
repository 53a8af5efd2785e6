//! State of an app that is scaled by policies. `autoscale` decides with it.

use std::collections::BTreeMap;

use serde::Serialize;

use super::burst_gaps::BurstGaps;
use super::growth::GrowthCheck;
use super::max_shortage::MaxShortage;
use super::metrics::{MissingMetric, ObservedMetric};
use super::required_history::{RequiredHistory, RequiredMean};
use super::schedule::ActiveBounds;
use super::step_limiter::StepLimiter;
use crate::ids::RevisionNumber;
use crate::model::CountRecord;
use bellows_types::app::Autoscaling;
use bellows_types::reason::Reason;
use bellows_types::time::Timestamp;
use bellows_types::units::{Bytes, Millis};

#[derive(Clone, Debug, Serialize)]
pub struct ScalingState {
    pub wanted: u32,
    pub reason: Reason,
    /// When `wanted` was decided.
    pub decided_at: Timestamp,
    /// Required replicas during the idle grace.
    pub history: RequiredHistory,
    /// The same without what is kept only because demand cannot be read. Covers half a minute.
    pub measured: RequiredHistory,
    /// The app's `idle_grace`, or what `auto` comes to.
    pub idle_grace: Millis,
    pub has_auto_grace: bool,
    pub gaps: BurstGaps,
    /// With `idle_grace: auto`: what was required without backlogs. That many are kept for the next burst, which then has none.
    pub bursts: RequiredHistory,
    pub burst_mean: RequiredMean,
    /// Replicas of an earlier leader, and since when this one has them. With `idle_grace: auto` that leader's grace is not known.
    pub inherited: Option<(u32, Timestamp)>,
    pub reading: DemandReading,
    pub growth: GrowthCheck,
    pub up: StepLimiter,
    pub down: StepLimiter,
    /// Replicas that were not required lately. They are stopped when the idle grace ends, unless demand returns.
    pub surplus: u32,
    /// Since when some replica has been starting.
    pub starting_since: Option<Timestamp>,
    /// When the app last had demand, or its first replica was starting. A new leader assumes that this was just now.
    pub used_at: Timestamp,
    /// With a memory policy: the least that an idle replica of this revision has used.
    pub idle_memory: Option<(RevisionNumber, Bytes)>,
    pub bounds: ActiveBounds,
    pub max_shortage: Option<MaxShortage>,
    /// By name.
    pub metrics: BTreeMap<String, ObservedMetric>,
}

/// Everything that one decision rests on.
#[derive(Clone, Debug, Default, Serialize)]
pub struct DemandReading {
    pub at: Timestamp,
    pub policies: Vec<PolicyResult>,
    /// The most that the value of a metric requires.
    pub required_by_metrics: u32,
    pub demand: ScalingDemand,
    /// Replicas and ingresses that cannot be read now and may be busy.
    pub unreadable: u32,
    /// An ingress has a new session and did not send its counts yet. The wanted count does not fall before that.
    pub incomplete: bool,
    /// Requests wait, or replicas fail their readiness checks while they work. The wanted count does not fall meanwhile.
    pub overloaded: bool,
    /// Replicas that the lasting requests fill at the concurrency target. The wanted count does not fall below that.
    pub filled: u32,
    /// Ready replicas of all revisions.
    pub ready: u32,
    /// Until a new replica gives its first answer. Zero while that is not measured.
    pub start_time: Millis,
    /// See `CallerNeeds::requires_replica`.
    pub is_required_by_callers: bool,
    /// See `autoscale::overdue_starts`. Each one needs another replica beside it.
    pub overdue_starts: u32,
    /// The wanted count does not fall while there are some.
    pub missing_metrics: Vec<MissingMetric>,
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
    /// Requests to serve at once. See `autoscale::concurrency`.
    pub concurrent: u64,
    /// Replicas for them that the arrivals alone would not need: they work off queued or earlier requests.
    pub replicas_for_backlog: u32,
    /// How long a request usually occupies a replica. Zero while that is not measured.
    pub duration: Millis,
    /// The backlog needs more replicas than the arrivals do.
    pub is_sudden: bool,
    /// A request has arrived since the previous reading.
    pub was_used: bool,
}

impl DemandReading {
    /// Returns what the largest policy requires, and at least one replica while there are requests.
    pub fn required_by_load(&self) -> u32 {
        let largest = self.policies.iter().map(|policy| policy.required).max().unwrap_or(0);
        largest.max(u32::from(self.demand.held + self.demand.in_flight > 0 || self.demand.was_used))
    }

    /// Returns what the load or the app's callers require, plus the spare replicas.
    pub fn required(&self, spare: u32) -> u32 {
        self.required_by_load().max(self.is_required_by_callers.into()).saturating_add(spare)
    }

    /// Applies the bounds. Overdue starts accept no requests, so each adds one replica while any is required.
    pub fn required_within(&self, bounds: &Autoscaling) -> u32 {
        let required = self.required(bounds.spare).max(bounds.min);
        required.saturating_add(if required > 0 { self.overdue_starts } else { 0 }).min(bounds.max)
    }
}

impl ScalingState {
    /// Starts with the recorded count, which stands until the history covers the idle grace.
    pub fn new(now: Timestamp, wanted: u32, recorded: &CountRecord) -> Self {
        Self {
            wanted,
            reason: recorded.why.clone(),
            decided_at: recorded.at,
            history: RequiredHistory::default(),
            measured: RequiredHistory::default(),
            idle_grace: Millis(0),
            has_auto_grace: false,
            gaps: BurstGaps::default(),
            bursts: RequiredHistory::default(),
            burst_mean: RequiredMean::default(),
            inherited: None,
            reading: DemandReading::default(),
            growth: GrowthCheck::default(),
            up: StepLimiter::default(),
            down: StepLimiter::default(),
            surplus: 0,
            starting_since: None,
            used_at: now,
            idle_memory: None,
            bounds: ActiveBounds::default(),
            max_shortage: None,
            metrics: BTreeMap::new(),
        }
    }

    /// Returns what the load requires, if that is more than `max` and the app has reached it.
    pub fn required_above(&self, max: u32) -> Option<u32> {
        Some(self.reading.required(0)).filter(|required| *required > max && self.wanted >= max)
    }

    pub fn required_lately(&self, now: Timestamp, length: Millis) -> u32 {
        self.measured.largest(now, length)
    }
}
