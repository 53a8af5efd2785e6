//! The state that outlives the agent's process: orders, and what became of them. The live agent stores the records and replays them at start.
//!
//! The `serde` names are the stored format. They never change, whatever the Rust names do.

use bellows_types::app::{DockerState, StandbyTerms};
use bellows_types::tenant_limits::TenantLimitsTable;
use serde::{Deserialize, Serialize};

use crate::ids::{AppId, LastOrder, Leadership, ReplicaId, RevisionNumber, SpecDigest};
use crate::input::RunSpec;
use crate::report::{ExitStatus, Reason, Termination};
use crate::units::{Bytes, Millis, Timestamp};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// Orders with a lower fence are rejected from here on.
    #[serde(rename = "Fence")]
    Fence(Leadership),
    /// Boot id of the server. Everything after this line happened in that boot.
    #[serde(rename = "Boot")]
    Boot(String),
    #[serde(rename = "Spec")]
    Spec {
        #[serde(rename = "digest")]
        digest: SpecDigest,
        #[serde(rename = "run")]
        run: Box<RunSpec>,
    },
    /// The leader's latest list.
    #[serde(rename = "Bookings")]
    Bookings(Vec<bellows_types::capacity::AppBooking>),
    /// The leader's latest table.
    #[serde(rename = "TenantLimits")]
    TenantLimits(TenantLimitsTable),
    /// A start order was accepted.
    #[serde(rename = "Ordered")]
    Ordered {
        #[serde(rename = "replica")]
        replica: ReplicaId,
        #[serde(rename = "app")]
        app: AppId,
        #[serde(rename = "revision")]
        revision: RevisionNumber,
        #[serde(rename = "digest")]
        digest: SpecDigest,
        /// Why it was placed on this node.
        #[serde(rename = "reason")]
        reason: Reason,
        #[serde(rename = "obeyed")]
        order: LastOrder,
        #[serde(rename = "predecessor", default, skip_serializing_if = "Option::is_none")]
        predecessor: Option<Box<DockerState>>,
    },
    #[serde(rename = "Parked")]
    Parked {
        #[serde(rename = "replica")]
        replica: ReplicaId,
        #[serde(rename = "parked")]
        parked: bool,
        #[serde(rename = "obeyed")]
        order: LastOrder,
    },
    #[serde(rename = "Stop")]
    Stop {
        #[serde(rename = "replica")]
        replica: ReplicaId,
        /// Time between the stop signal and SIGKILL.
        #[serde(rename = "grace")]
        grace: Millis,
        #[serde(rename = "reason")]
        reason: Reason,
        /// The previous order when the agent stops the replica by itself.
        #[serde(rename = "obeyed")]
        order: LastOrder,
        /// Set when the stop signal waits for the end of a job.
        #[serde(rename = "after_job", default, skip_serializing_if = "Option::is_none")]
        after_job: Option<JobDeadline>,
        /// Set when the stop signal of a long stop has been sent: how long the process will have run when it is killed.
        #[serde(rename = "kill_uptime", default, skip_serializing_if = "Option::is_none")]
        kill_uptime: Option<Millis>,
    },
    /// The replica is in standby, or has been.
    #[serde(rename = "Standby")]
    Standby {
        #[serde(rename = "replica")]
        replica: ReplicaId,
        #[serde(rename = "terms")]
        terms: StandbyTerms,
        #[serde(rename = "stage")]
        stage: StoredStage,
        /// The runtime has recorded which pages requests use.
        #[serde(rename = "knows_pages")]
        knows_pages: bool,
        #[serde(rename = "obeyed")]
        order: LastOrder,
    },
    /// An attempt is about to be launched.
    #[serde(rename = "Attempt")]
    Attempt {
        #[serde(rename = "replica")]
        replica: ReplicaId,
        #[serde(rename = "attempt")]
        attempt: u32,
        /// Consecutive crashes before it.
        #[serde(rename = "crashes")]
        crashes: u32,
        /// The last exit before it that was observed.
        #[serde(rename = "last_exit", default, skip_serializing_if = "Option::is_none")]
        last_exit: Option<ExitStatus>,
        /// Its memory limit, if its tenant's quota has lowered that.
        #[serde(rename = "quota_limit", default, skip_serializing_if = "Option::is_none")]
        quota_limit: Option<Bytes>,
    },
    /// The replica ended for good. Kept until a leader acknowledges it.
    #[serde(rename = "Ended")]
    Ended {
        #[serde(rename = "replica")]
        replica: ReplicaId,
        /// The last attempt.
        #[serde(rename = "attempt")]
        attempt: u32,
        #[serde(rename = "ended")]
        ended: Termination,
    },
    /// A leader acknowledged the end. Only the report remains, to explain it later.
    #[serde(rename = "Forgotten")]
    Forgotten {
        #[serde(rename = "replica")]
        replica: ReplicaId,
    },
}

/// Where a replica is between service and standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoredStage {
    #[serde(rename = "starting")]
    Starting,
    #[serde(rename = "swapping_out")]
    SwappingOut {
        #[serde(rename = "awake_memory")]
        awake_memory: Bytes,
    },
    #[serde(rename = "swapped_out")]
    SwappedOut {
        #[serde(rename = "memory")]
        memory: Bytes,
        #[serde(rename = "awake_memory")]
        awake_memory: Bytes,
    },
    #[serde(rename = "awake")]
    Awake {
        #[serde(rename = "awake_memory")]
        awake_memory: Bytes,
        /// It was woken during its start, and has not been ready since.
        #[serde(rename = "is_unready", default, skip_serializing_if = "std::ops::Not::not")]
        is_unready: bool,
    },
}

/// How long a stop waits for the busy mark to be released.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobDeadline {
    #[serde(rename = "ordered_at")]
    pub ordered_at: Timestamp,
    /// How long the process had run then. Unlike `ordered_at`, it outlasts a change of the server's date.
    #[serde(rename = "uptime")]
    pub uptime: Millis,
    #[serde(rename = "length")]
    pub length: Millis,
}

impl Record {
    /// Returns whether the record must be synced before the step's other effects. Decisions of people and leaders must be;
    /// what can be observed again need only be written.
    pub fn durable(&self) -> bool {
        match self {
            Self::Fence(_) | Self::Boot(_) | Self::Spec { .. } | Self::Ordered { .. } | Self::Parked { .. } => true,
            // An earlier record has the decision.
            Self::Stop { kill_uptime, .. } => kill_uptime.is_none(),
            // A request waits for a wake, and only a reboot loses a written record, which ends the replica.
            Self::Standby { .. } => false,
            // After a reboot, nothing starts without a leader.
            Self::Bookings(_) | Self::TenantLimits(_) => false,
            Self::Attempt { .. } | Self::Ended { .. } | Self::Forgotten { .. } => false,
        }
    }
}
