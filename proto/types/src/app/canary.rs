//! The steps in which a new revision gets more and more of an app's requests.

use serde::{Deserialize, Serialize};

use super::validate::Validator;
use super::{AppSpec, bounds};
use crate::units::{Millis, Permille};

pub const MAX_CANARY_STEPS: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CanaryStep {
    /// The new revision's share of the requests.
    pub share: Permille,
    /// Absent: the step lasts until `bellows promote`.
    pub duration: Option<Millis>,
}

impl AppSpec {
    /// For a stored revision that has got a volume, and can no longer run beside another one.
    pub fn drop_impossible_canary(&mut self) {
        if self.template.main.mounts.has_one_writer() || self.release.recreates {
            self.release.canary.clear();
        }
    }

    pub(super) fn validate_canary(&self, validator: &mut Validator) {
        let steps = &self.release.canary;
        if steps.is_empty() {
            return;
        }
        if steps.len() > MAX_CANARY_STEPS {
            return validator.reject("canary", format!("has more than {MAX_CANARY_STEPS} steps"), "remove some");
        }
        for (index, step) in steps.iter().enumerate() {
            let field = format!("canary[{index}]");
            let is_share = (1..=1_000).contains(&step.share.0);
            validator.require(is_share, &field, "has no valid share", "use 0.1% to 100%");
            if let Some(duration) = step.duration {
                validator.require_range(bounds::CANARY_STEP_MS, &field, duration.0, Millis);
            }
        }
        validator.require(
            steps.is_sorted_by_key(|step| step.share),
            "canary",
            "has a step with a smaller share than the step before it",
            "list the steps from the smallest share to the largest",
        );
        validator.require(
            !self.template.main.mounts.has_one_writer(),
            "canary",
            "runs two revisions at once, but the app has a volume for one writer",
            "remove `canary`",
        );
        validator.require(
            !self.release.recreates,
            "canary",
            "runs two revisions at once, which `strategy: recreate` forbids",
            "remove one of them",
        );
        validator.require(
            self.takes_calls(),
            "canary",
            "divides requests, but the app has no port",
            "add `ports`, or remove `canary`",
        );
    }
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;

    use super::CanaryStep;
    use crate::units::{Millis, Permille};

    impl From<&CanaryStep> for proto::CanaryStep {
        fn from(step: &CanaryStep) -> Self {
            Self { share_permille: step.share.0, duration_ms: step.duration.map(|duration| duration.0) }
        }
    }

    impl From<proto::CanaryStep> for CanaryStep {
        fn from(step: proto::CanaryStep) -> Self {
            Self { share: Permille(step.share_permille), duration: step.duration_ms.map(Millis) }
        }
    }
}
