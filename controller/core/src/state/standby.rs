//! What the leader knows of standby replicas. Their agents wake them and may put them back, so the leader follows as often as it orders.

use std::collections::BTreeSet;

use serde::Serialize;

use super::backoff::CrashDelay;
use super::replica::{Reachability, Replica, ReplicaRole};
use crate::ids::{OrderSequence, ReplicaId, SpecDigest};
use bellows_types::report::{StandbyReport, StandbyState};
use bellows_types::time::Timestamp;
use bellows_types::units::{Bytes, Millis, Resources};

/// Of a replica that is in standby, or has been.
#[derive(Clone, Debug, Serialize)]
pub struct ReplicaStandby {
    /// The latest report, or what `order` will make of it.
    pub report: StandbyReport,
    /// An order `Standby` or `Wake` that no report reflects yet.
    pub order: Option<OrderSequence>,
    /// What its app declares.
    pub declared: Resources,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct AppStandby {
    /// Those with a [`ReplicaStandby`].
    pub replicas: BTreeSet<ReplicaId>,
    /// Others that use or reserve more memory than they declare. Their agents do not know yet that the app has standby replicas.
    pub oversized: BTreeSet<ReplicaId>,
    /// No replica starts in the background before this time.
    pub refill_at: Timestamp,
    /// After crashes in standby. It delays only starts in the background.
    pub crash_delay: CrashDelay,
    /// The latest background start found no node, and not because of a volume.
    pub lacks_room: bool,
    /// At that time, other starts in the background were about to free their room.
    pub awaits_other_starts: bool,
    /// The latest [`StandbyReport::replacement_memory`], and the spec of its replica. Like `crash_delay`, it only keeps
    /// starts in the background from failing again and again. Replicas are sized by the app's peak.
    pub replacement_memory: Option<(SpecDigest, Bytes)>,
    /// Wakes that this leader has seen.
    pub wakes: u64,
    /// From the first request of the latest wake until the beginning of its answer.
    pub wake_time: Option<Millis>,
    /// Replicas that became ready while requests were held, under this leader.
    pub awaited_starts: u32,
}

impl ReplicaStandby {
    /// The agent computes it. An order that is on its way may need the full size.
    pub fn reservation(&self) -> Resources {
        if self.order.is_some() { self.declared.max(self.report.reserved) } else { self.report.reserved }
    }
}

impl Replica {
    pub fn standby_state(&self) -> Option<StandbyState> {
        self.standby.as_ref().map(|standby| standby.report.state)
    }

    /// Returns whether it counts as a standby replica. One that is about to wake counts as a replica that is not ready yet.
    pub fn is_standby(&self) -> bool {
        self.standby_state().is_some_and(|state| !matches!(state, StandbyState::Awake | StandbyState::WaitingForRoom))
    }

    /// Returns whether it is to be woken, and that will not happen soon.
    pub fn has_delayed_wake(&self) -> bool {
        self.standby_state().is_some_and(StandbyState::is_delayed)
    }

    pub fn is_awake(&self) -> bool {
        self.standby_state().is_none_or(|state| state == StandbyState::Awake)
    }

    /// Returns whether a request wakes it. An outdated replica never serves again.
    pub fn is_wakeable(&self) -> bool {
        let is_kept = self.role == ReplicaRole::Current && self.retirement.is_none() && !self.observed.parked;
        let is_heard = matches!(self.reachability, Reachability::Reachable | Reachability::Silent);
        self.standby_state().is_some_and(StandbyState::is_wakeable) && is_kept && is_heard && self.observed.ready
    }

    pub fn declared_resources(&self) -> Resources {
        self.standby.as_ref().map_or(self.resources, |standby| standby.declared)
    }

    pub fn set_standby(&mut self, standby: Option<Box<ReplicaStandby>>) {
        self.resources = standby.as_ref().map_or(self.declared_resources(), |standby| standby.reservation());
        self.standby = standby;
    }
}
