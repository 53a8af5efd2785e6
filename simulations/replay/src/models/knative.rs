//! The rules of <https://knative.dev/docs/serving/autoscaling/kpa-specific/>.
//!
//! The last replica stops after a stable window without requests. `scale-to-zero-grace-period` is only an upper bound, so it adds nothing.

use super::{ModelRule, RuleInput};

const STABLE_WINDOW_MS: u64 = 60_000;
const PANIC_WINDOW_MS: u64 = 6_000;
/// Panic mode starts when the panic window needs this many times the ready replicas.
const PANIC_THRESHOLD: u64 = 2;
/// The largest ratios between wanted and ready replicas.
const MAX_SCALE_UP_RATE: u64 = 1_000;
const MAX_SCALE_DOWN_RATE: u64 = 2;

#[derive(Default)]
pub(super) struct KnativeRule {
    /// In panic mode: when the load was last above the threshold.
    panicked_at: Option<u64>,
    /// The most replicas wanted in this panic. Panic mode never scales down.
    panic_replicas: u64,
}

impl ModelRule for KnativeRule {
    const PERIOD_MS: u64 = 2_000;

    fn decide(&mut self, input: &RuleInput<'_>) -> u64 {
        let ready = input.ready.max(1);
        let within_rates = |wanted: u64| wanted.clamp(ready / MAX_SCALE_DOWN_RATE, ready * MAX_SCALE_UP_RATE);
        let stable = input.load(STABLE_WINDOW_MS).rounded_up();
        let recent = input.load(PANIC_WINDOW_MS).rounded_up();
        if recent >= PANIC_THRESHOLD * ready {
            self.panicked_at = Some(input.now);
        }
        if self.panicked_at.is_none_or(|at| at + STABLE_WINDOW_MS < input.now) {
            *self = Self::default();
            return within_rates(stable);
        }
        self.panic_replicas = self.panic_replicas.max(within_rates(stable.max(recent)));
        self.panic_replicas
    }
}
