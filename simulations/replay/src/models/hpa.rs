//! The rules of <https://kubernetes.io/docs/concepts/workloads/autoscaling/horizontal-pod-autoscale/>.

use std::collections::VecDeque;

use super::{ModelRule, RuleInput};

/// Kubernetes leaves this to the metrics pipeline. Two scrapes of 15 s are the least that gives a rate.
const METRIC_WINDOW_MS: u64 = 30_000;
const TOLERANCE_PERCENT: u64 = 10;
const STABILIZATION_WINDOW_MS: u64 = 300_000;
/// One decision may add this many replicas, or double them.
const SCALE_UP_STEP: u64 = 4;

#[derive(Default)]
pub(super) struct HpaRule {
    /// Time and number of replicas, within the stabilization window.
    recommendations: VecDeque<(u64, u64)>,
}

impl ModelRule for HpaRule {
    const PERIOD_MS: u64 = 15_000;

    fn decide(&mut self, input: &RuleInput<'_>) -> u64 {
        // Starting replicas count as having no load, as they do for HPA when it scales up.
        let current = input.ready + input.starting;
        let load = input.load(METRIC_WINDOW_MS);
        let wanted = if load.is_within_percent_of(TOLERANCE_PERCENT, current) { current } else { load.rounded_up() };
        self.recommendations.push_back((input.now, wanted));
        self.recommendations.retain(|(at, _)| at + STABILIZATION_WINDOW_MS >= input.now);
        if wanted > current {
            return wanted.min((2 * current).max(current + SCALE_UP_STEP));
        }
        self.recommendations.iter().map(|(_, replicas)| *replicas).fold(wanted, u64::max).min(current)
    }
}
