//! Models of the documented rules of Kubernetes' HorizontalPodAutoscaler and of the Knative Pod Autoscaler, with default settings.
//!
//! Both rules scale the same queue (`queue`). Where the documentation leaves room, the choice favours them: metrics arrive without
//! delay, requests are balanced perfectly, and a replica stops the moment it is idle.

mod concurrency_history;
mod hpa;
mod knative;
mod queue;

use bellows_sim::chaos::{ReplayOutcome, ReplayedLoad};
use bellows_types::Millis;

use concurrency_history::{ConcurrencyHistory, MeanLoad};

/// Both rules keep replicas at this share of their capacity. It is Knative's default; HPA has none for this metric.
const TARGET_PERCENT: u64 = 70;

#[derive(Clone, Copy, Debug)]
pub struct ModelledApp {
    pub min: u32,
    pub max: u32,
    /// Requests that one replica works on at once. At least 1.
    pub capacity: u32,
    pub start_time: Millis,
    pub service_time: Millis,
    /// A request fails when it has waited this long for a replica.
    pub timeout: Millis,
}

/// Applies HPA's rules.
pub fn hpa(app: &ModelledApp, load: &ReplayedLoad) -> ReplayOutcome {
    let app = ModelledApp { min: app.min.max(1), ..*app };
    queue::run(&app, hpa::HpaRule::default(), load)
}

/// Applies Knative's rules.
pub fn knative(app: &ModelledApp, load: &ReplayedLoad) -> ReplayOutcome {
    queue::run(app, knative::KnativeRule::default(), load)
}

trait ModelRule {
    /// The time between two decisions.
    const PERIOD_MS: u64;

    /// Returns the wanted number of replicas. The caller applies `min` and `max`.
    fn decide(&mut self, input: &RuleInput<'_>) -> u64;
}

struct RuleInput<'a> {
    now: u64,
    history: &'a ConcurrencyHistory,
    ready: u64,
    starting: u64,
    capacity: u64,
}

impl RuleInput<'_> {
    /// Returns the mean load of the last `window_ms`, in replicas that are at their target.
    fn load(&self, window_ms: u64) -> MeanLoad {
        let (request_ms, covered_ms) = self.history.sum(self.now, window_ms);
        MeanLoad::new(request_ms * 100, covered_ms * self.capacity * TARGET_PERCENT)
    }
}
