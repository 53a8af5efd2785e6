//! What this leader has seen of an app's newest revision, until that has passed its test.

use bellows_types::outcomes::{ErrorEvidence, LatestOutcomes, OutcomeCounts};
use bellows_types::{RevisionNumber, Timestamp};

use crate::model::rollout::RolloutPhase;

#[derive(Clone, Debug, Default)]
pub struct ReleaseCheck {
    /// The revision that it is compared with. An app without a test replica keeps it beyond the record of the newest
    /// one as good.
    pub previous: Option<RevisionNumber>,
    /// Since when it gets requests that are compared with those of the previous revision.
    pub compared_since: Option<Timestamp>,
    /// Since when it has had open requests without a break. It is kept up to date only until the first success.
    pub busy_since: Option<Timestamp>,
    pub evidence: ErrorEvidence,
    pub latest: LatestOutcomes,
    /// When it last failed a request.
    pub failed_at: Option<Timestamp>,
    pub totals: OutcomeCounts,
    /// The part of `totals.failed` that the ingresses count against it.
    pub compared_failures: u64,
    /// The results of the previous revision since `compared_since`.
    pub of_previous: OutcomeCounts,
    /// Why its rollout was stopped. This takes effect before the log has it.
    pub stopped: Option<String>,
    /// A phase that is not committed yet, and when it was last proposed.
    pub proposed: Option<(RolloutPhase, Timestamp)>,
    /// A replica has been ready for `min_ready`, or a canary needs none now. The timer of `rollback_after` waits
    /// meanwhile.
    pub is_working: bool,
    /// The app was at zero during a canary step, and the new revision has had no ready replica since.
    pub starts_from_zero: bool,
    /// Starts that may have run its program. `None` unless this leader knows that no other start has opened the app's
    /// data.
    pub starts: Option<u32>,
}

impl ReleaseCheck {
    /// Returns whether it is being compared, and no request has succeeded yet.
    pub fn lacks_success(&self) -> bool {
        self.compared_since.is_some() && self.totals.successes() == 0
    }

    pub fn has_never_run(&self) -> bool {
        self.starts == Some(0)
    }

    /// Returns whether the previous revision is about to serve again. The newest one must not start then.
    pub fn is_returning(&self) -> bool {
        self.proposed.as_ref().is_some_and(|(phase, _)| phase.keeps_previous())
    }
}
