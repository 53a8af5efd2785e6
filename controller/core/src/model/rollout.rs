//! What the log records about a revision that is not known to work yet.

use bellows_types::Timestamp;
use bellows_types::app::{AppSpec, CanaryStep, Port};
use serde::{Deserialize, Serialize};

use super::App;

/// Applies to the newest revision. It returns to `Testing` when that is recorded as good, or another program is
/// declared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutPhase {
    #[default]
    Testing,
    /// It gets the share of this step, which counts from 0. A number beyond the last step ends the canary.
    Canary { step: u32, since: Timestamp },
    /// It gets no replicas, for this reason. The last good revision serves.
    Stopped(String),
    /// It has never run, and cannot start now. The last good revision serves, although the two may not run at the same
    /// time.
    Deferred,
}

impl RolloutPhase {
    pub fn keeps_previous(&self) -> bool {
        matches!(self, Self::Stopped(_) | Self::Deferred)
    }

    /// Returns whether `next` may follow. The leader and `bellows promote` can propose a phase at the same time.
    pub fn leads_to(&self, next: &Self) -> bool {
        match (self, next) {
            (Self::Stopped(_), _) => false,
            (Self::Canary { step, .. }, Self::Canary { step: next, .. }) => step < next,
            (Self::Canary { .. }, _) => matches!(next, Self::Stopped(_)),
            (Self::Testing | Self::Deferred, _) => self != next,
        }
    }
}

impl App {
    /// Returns the steps of the revision that is being tested. `bellows restart` alone changes nothing that a canary
    /// could test.
    pub fn canary_steps(&self) -> &[CanaryStep] {
        let spec = &self.current.spec;
        if spec.release.canary.is_empty() || !self.is_on_trial() || self.has_no_trial() {
            return &[];
        }
        let good = &self.serving().spec;
        let is_restart = spec.template.restarts != good.template.restarts
            && good.runs_same(&(*spec.clone()).with_template(|template| template.restarts = good.template.restarts));
        if is_restart || !self.could_take_requests(spec) { &[] } else { &spec.release.canary }
    }

    /// Returns whether a test replica of `next` has the ports to which the ingresses send requests. These stay the ports
    /// of the serving revision until the test is over.
    pub fn could_take_requests(&self, next: &AppSpec) -> bool {
        let serving = &self.serving().spec;
        let routes = &serving.traffic.routes;
        let is_used = |old: &&Port| routes.is_empty() || routes.iter().any(|route| route.port == old.port);
        let is_kept = |old: &Port| next.ports().iter().any(|new| new.port == old.port && new.protocol == old.protocol);
        serving.ports().iter().filter(is_used).all(is_kept)
    }

    /// Returns the step whose share is in force.
    pub fn canary_step(&self) -> Option<CanaryStep> {
        let RolloutPhase::Canary { step, .. } = self.rollout else { return None };
        let steps = self.canary_steps();
        steps.get(step as usize).or(steps.last()).copied()
    }

    /// Returns whether the current step lasts until `bellows promote`.
    pub fn awaits_promotion(&self) -> bool {
        let RolloutPhase::Canary { step, .. } = self.rollout else { return false };
        self.canary_steps().get(step as usize).is_some_and(|step| step.duration.is_none())
    }
}
