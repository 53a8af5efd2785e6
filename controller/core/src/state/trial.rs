//! The trial of an app's newest revision.

use serde::Serialize;

use super::backoff::CrashBackoff;
use crate::ids::ReplicaId;
use bellows_types::reason::Reason;
use bellows_types::time::Timestamp;

#[derive(Clone, Debug, Default, Serialize)]
pub struct TrialStatus {
    /// Crashes of trial replicas. They do not delay replicas of the good revision.
    pub backoff: CrashBackoff,
    pub failure: Option<Reason>,
    /// On a full cluster the trial replica runs in place of a good one.
    pub replaces_one: bool,
    /// A good replica was retired for this trial. It happens once for each revision.
    pub evicted: bool,
    /// The replica whose readiness is being observed.
    pub witness: Option<ReplicaId>,
    pub rollback_proposed_at: Option<Timestamp>,
    /// Since when this leader could have seen the revision work.
    pub watched_since: Option<Timestamp>,
    /// The trial of a worker has waited, because the app was to have no replica.
    pub has_waited: bool,
    /// Until then, that trial runs without replicas of the good revision.
    pub runs_alone_until: Timestamp,
}
