//! What the leader knows of one replica. Desired and observed state are separate fields with one writer each.

mod counts;

use serde::Serialize;

pub use self::counts::ReplicaCounts;
use super::crashes::CrashStreak;
use super::placement::{PlacementDecision, StartReason};
use super::routes::RouteStatus;
use super::standby::ReplicaStandby;
use crate::ids::{AppId, NodeId, OrderSequence, ReplicaId, RevisionNumber, SpecDigest};
use crate::input::{Activity, ExitStatus, Lifecycle};
use bellows_types::reason::{ROOM, Reason, TRIAL, TRIAL_ON_BORROWED_CPU};
use bellows_types::time::Timestamp;
use bellows_types::units::{Bytes, Millis, Permille, Resources};

/// Index into `ReplicaStore`. Valid only while this leader leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct ReplicaSlot(pub u32);

#[derive(Clone, Debug, Serialize)]
pub struct Replica {
    pub id: ReplicaId,
    pub app: AppId,
    pub revision: RevisionNumber,
    pub digest: SpecDigest,
    pub node: NodeId,
    /// Reserved on the node: what its app declares or was measured to need, or what it uses in standby.
    pub resources: Resources,
    /// Why it runs on this node.
    pub placement: PlacementRecord,
    /// When this leader ordered it or first heard of it.
    pub since: Timestamp,
    /// Its start order, until a heartbeat of the node acknowledges it.
    pub start_order: Option<OrderSequence>,
    pub ownership: OwnershipStatus,
    pub role: ReplicaRole,
    /// With the role `Trial`: its revision has passed `min_ready`, so it gets requests.
    pub is_released: bool,
    /// The autoscaler needs it only if demand returns. It gets fewer requests, so that it becomes idle.
    pub surplus: bool,
    pub reachability: Reachability,
    /// It gets requests although its node is lost, because no other replica can take them yet.
    pub is_last_resort: bool,
    pub observed: ObservedReplica,
    pub retirement: Option<Box<Retirement>>,
    /// Written by [`Self::set_standby`].
    pub standby: Option<Box<ReplicaStandby>>,
}

#[derive(Clone, Debug, Serialize)]
pub enum PlacementRecord {
    /// Decided by this leader. Kept compact: a burst makes 100,000 of these.
    Decided(PlacementDecision),
    /// Decided by an earlier leader, as the agent reports it.
    Reported(Box<Reason>),
}

impl PlacementRecord {
    pub fn borrows_cpu(&self) -> bool {
        match self {
            Self::Decided(decision) => {
                matches!(decision.reason, StartReason::BorrowedCpu | StartReason::TrialOnBorrowedCpu)
            }
            Self::Reported(reason) => reason.borrows_cpu(),
        }
    }

    pub fn is_for_trial(&self) -> bool {
        match self {
            Self::Decided(decision) => decision.reason.is_trial(),
            Self::Reported(reason) => reason.code == TRIAL || reason.code == TRIAL_ON_BORROWED_CPU,
        }
    }
}

/// What the replica is for, according to its revision and its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum ReplicaRole {
    /// Runs the revision that serves, on a node that keeps its replicas.
    Current,
    /// Tries a newer revision. Gets requests only with `Replica::is_released`.
    Trial,
    /// Was started for a trial that it cannot finish: its revision was superseded, or its node is draining. Gets no requests.
    AbandonedTrial,
    /// To be replaced: of another revision, or on a draining node.
    Outdated,
}

impl ReplicaRole {
    pub fn gets_requests(self) -> bool {
        matches!(self, Self::Current | Self::Outdated)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum OwnershipStatus {
    /// Its app is declared.
    Declared,
    /// Its app was removed: the replica has to stop.
    AppRemoved,
    /// Its app or revision is unknown to this cluster. Counted and shown, never stopped by the leader.
    Orphan,
    /// It uses outdated data of a volume, or is an orphan that an operator has removed. It gets no requests, and its stop is ordered at once.
    Discarded,
}

impl OwnershipStatus {
    /// Returns whether the replica is part of its app's counts and routes.
    pub fn counts(self) -> bool {
        matches!(self, Self::Declared | Self::AppRemoved)
    }
}

/// What a replica was started as, and where.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaOrigin {
    pub id: ReplicaId,
    pub app: AppId,
    pub revision: RevisionNumber,
    pub digest: SpecDigest,
    pub node: NodeId,
    /// It was started to try its revision.
    pub for_trial: bool,
}

/// What the leader may assume of a replica, given when its node was last heard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Reachability {
    Reachable,
    /// The node has no session, but is not lost yet.
    Silent,
    /// The node is lost. The replica counts as running until this time, because its agent may still run it
    /// (`when_cut_off: stop_after`).
    PresumedRunning(Timestamp),
    Lost,
}

/// What the agent reported last. Only reports write here.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ObservedReplica {
    /// Counts from 1; 0 before the first report.
    pub attempt: u32,
    /// See `ReplicaReport::version`.
    pub version: u32,
    /// `None` while nothing has failed, which keeps most replicas small. See [`Self::failures`].
    pub failed: Option<Box<ReplicaFailures>>,
    pub lifecycle: Lifecycle,
    pub ready: bool,
    /// Was ready at least once while this leader watched.
    pub ever_ready: bool,
    /// It listens, but has answered nothing and has been busy since its start.
    pub is_loading: bool,
    pub busy_mark: bool,
    /// When it was last known to hold its busy mark; 0 if it never did.
    pub marked_at: Timestamp,
    /// Age of the current attempt when it was first ready and not loading; zero if it was ready before this leader knew it.
    pub ready_after: Option<Millis>,
    /// Since when it has been ready without a restart; 0 while it is not.
    pub ready_since: Timestamp,
    /// Share of the last seconds in which it reached its CPU limit.
    pub cpu_throttled: Permille,
    pub parked: bool,
    pub activity: Activity,
    /// Reachable on its own node only.
    pub address: String,
    /// Age of the current attempt.
    pub running_for: Millis,
    pub used: Resources,
    /// The used memory without reclaimable cache.
    pub needed_memory: Bytes,
    /// Requests in flight, counted by the owner.
    pub requests: u32,
    /// Present while a replica with `like_docker` runs.
    pub docker: Option<Box<bellows_types::app::DockerState>>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct ReplicaFailures {
    /// Exit status of the latest earlier attempt whose end was seen.
    pub last_exit: Option<ExitStatus>,
    /// The health check that fails, or that ended the attempt before this one; empty while all pass.
    pub unhealthy: String,
    /// Processes of this attempt that the kernel has killed for lack of memory.
    pub oom_kills: u64,
    /// See `ReplicaReport::quota_kill`.
    pub quota_kill: String,
    pub crashes: CrashStreak,
    pub warnings: Vec<Reason>,
}

impl ObservedReplica {
    pub fn failures(&self) -> &ReplicaFailures {
        static NONE: ReplicaFailures = ReplicaFailures {
            last_exit: None,
            unhealthy: String::new(),
            oom_kills: 0,
            quota_kill: String::new(),
            crashes: CrashStreak::NONE,
            warnings: Vec::new(),
        };
        self.failed.as_deref().unwrap_or(&NONE)
    }
}

#[derive(Clone, Debug, Serialize)]
pub struct Retirement {
    pub cause: RetirementCause,
    pub reason: Reason,
    pub since: Timestamp,
    /// From then on it is stopped even if it is busy.
    pub deadline: Timestamp,
    pub stage: RetirementStage,
    /// It had never been ready when its stop was ordered, so it was not parked first.
    pub never_ready: bool,
    /// Its agent stops it between two jobs, and keeps the deadline.
    pub after_job: bool,
    /// The last order sent for it.
    pub order: OrderSequence,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum RetirementCause {
    /// More replicas than wanted. The only cause that returning demand cancels.
    Surplus,
    AppRemoved,
    Outdated,
    /// Its node is drained, or it is replaced alone.
    Drained,
    Discarded,
    /// An app with a higher priority, or one below its minimum, needs its room.
    Preempted,
    /// Rebalancing has replaced it. It ends only when it is idle.
    Moved,
}

/// Only advances, except that a rejected stop returns it to `Parked`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum RetirementStage {
    Parking,
    /// The owner confirmed, or rejected the stop of a replica that was never ready.
    Parked,
    StoppingIfIdle,
    Stopping,
}

impl Replica {
    pub fn origin(&self) -> ReplicaOrigin {
        ReplicaOrigin {
            id: self.id,
            app: self.app,
            revision: self.revision,
            digest: self.digest,
            node: self.node,
            for_trial: self.placement.is_for_trial(),
        }
    }

    /// Returns what it adds to its app's counts.
    pub fn counts(&self) -> ReplicaCounts {
        let mut counts = ReplicaCounts::default();
        if !self.ownership.counts() {
            return counts;
        }
        let observed = &self.observed;
        match self.reachability {
            Reachability::Lost => return ReplicaCounts { lost: 1, ..counts },
            Reachability::PresumedRunning(_) => return ReplicaCounts { held: 1, ..counts },
            Reachability::Silent => counts.silent_ready = u32::from(observed.ready),
            Reachability::Reachable => {}
        }
        counts.in_flight = u64::from(observed.requests);
        if self.is_stopping() {
            return ReplicaCounts { stopping: 1, ..counts };
        }
        if observed.ready_after.is_some() && self.gets_requests() && self.is_awake() {
            counts.use_of(observed);
        } else if observed.needed_memory > Bytes(0) && self.is_awake() {
            counts.unproven = 1;
            counts.unproven_memory = observed.needed_memory;
        }
        let start_memory = self.standby.as_ref().and_then(|standby| standby.report.start_memory);
        if let Some(memory) = start_memory.filter(|_| self.role == ReplicaRole::Current) {
            counts.prepared = 1;
            counts.prepared_memory = memory;
        }
        counts.marked = u32::from(observed.busy_mark);
        let ready = u32::from(observed.ready && !observed.parked && self.is_awake());
        match (self.retirement.is_some(), self.role) {
            (true, _) => counts.retiring = 1,
            (false, _) if self.is_standby() => counts.standby = 1,
            (false, ReplicaRole::Current) => {
                (counts.current, counts.current_ready) = (1, ready);
                counts.starting = u32::from(self.is_first_start());
            }
            (false, ReplicaRole::Trial) => {
                counts.trial = 1;
                counts.canary = u32::from(self.is_released);
                counts.canary_ready = counts.canary * ready;
            }
            (false, ReplicaRole::AbandonedTrial) => counts.abandoned = 1,
            (false, ReplicaRole::Outdated) => (counts.outdated, counts.outdated_ready) = (1, ready),
        }
        counts
    }

    /// Returns false while its start order is not among those that its agent has acknowledged.
    pub fn has_reached_agent(&self, acknowledged: OrderSequence) -> bool {
        self.start_order.is_none_or(|order| order <= acknowledged)
    }

    pub fn is_canary(&self) -> bool {
        self.role == ReplicaRole::Trial && self.is_released
    }

    pub fn gets_requests(&self) -> bool {
        self.role.gets_requests() || self.is_canary()
    }

    /// Returns whether it is neither replaced nor stopped. A new leader has no record of the stops of an earlier one.
    pub fn stays(&self) -> bool {
        self.role == ReplicaRole::Current && self.retirement.is_none() && !self.is_stopping()
    }

    /// True from the unconditional stop order on.
    pub fn is_stopping(&self) -> bool {
        let ordered = self.retirement.as_ref().is_some_and(|retirement| retirement.stage == RetirementStage::Stopping);
        ordered || self.observed.lifecycle >= Lifecycle::Stopping
    }

    /// Returns whether it retires because another replica needs its room.
    pub fn is_retiring_for_room(&self) -> bool {
        self.retirement.as_ref().is_some_and(|retirement| retirement.reason.code == ROOM)
    }

    fn is_first_start(&self) -> bool {
        self.was_never_ready() && self.observed.attempt <= 1
    }

    pub fn was_never_ready(&self) -> bool {
        !self.observed.ever_ready && !self.observed.ready
    }

    /// Returns what it adds to its node's load beyond what the node's own measurement can show yet.
    pub fn unmeasured(&self, measured_after: Millis) -> Resources {
        let observed = &self.observed;
        if observed.lifecycle >= Lifecycle::Stopping || observed.running_for >= measured_after {
            return Resources::default();
        }
        self.resources - observed.used
    }

    /// Returns what ingresses receive about it: nothing before it was first ready, and nothing once it stops or is given up.
    pub fn route_status(&self) -> Option<RouteStatus> {
        let heard = matches!(self.reachability, Reachability::Reachable | Reachability::Silent);
        let hidden = !self.ownership.counts()
            || !self.gets_requests()
            || (!self.is_awake() && self.role != ReplicaRole::Current);
        if !(heard || self.is_last_resort) || hidden || self.is_stopping() || !self.observed.ever_ready {
            return None;
        }
        let parked = self.observed.parked || self.retirement.is_some() || !self.is_awake();
        Some(RouteStatus {
            ready: self.observed.ready,
            parked,
            surplus: self.surplus,
            standby: self.is_wakeable(),
            is_canary: self.is_canary(),
        })
    }
}
