//! What this leader has seen of an app's newest revision, while that is not recorded as good.

use bellows_types::Timestamp;
use bellows_types::outcomes::{ErrorEvidence, LatestOutcomes};

use crate::model::rollout::RolloutPhase;

#[derive(Clone, Debug, Default)]
pub struct ReleaseCheck {
    /// Since when it gets requests that are compared with those of the previous revision.
    pub compared_since: Option<Timestamp>,
    pub evidence: ErrorEvidence,
    pub latest: LatestOutcomes,
    /// When it last failed a request.
    pub failed_at: Option<Timestamp>,
    /// It has answered a request without an error.
    pub has_answered: bool,
    /// Why its rollout was stopped. This takes effect before the log has it, and also below the feature level that can store it.
    pub stopped: Option<String>,
    /// A phase that is not committed yet, and when it was last proposed.
    pub proposed: Option<(RolloutPhase, Timestamp)>,
    /// A replica has been ready for `min_ready`, or a canary needs none now. The timer of `rollback_after` waits meanwhile.
    pub is_working: bool,
    /// The app was at zero during a canary step, and the new revision has had no ready replica since.
    pub starts_from_zero: bool,
    /// Starts that may have run its program. `None` unless this leader knows that no other start has opened the app's data.
    pub starts: Option<u32>,
}

impl ReleaseCheck {
    pub fn has_never_run(&self) -> bool {
        self.starts == Some(0)
    }

    /// Returns whether the previous revision is about to serve again. The newest one must not start then.
    pub fn is_returning(&self) -> bool {
        self.proposed.as_ref().is_some_and(|(phase, _)| phase.keeps_previous())
    }
}
