//! What an ingress learns about an app's replicas: from the leader about all, from its own agent about those of this node.

pub use bellows_types::app::FallbackReplica;
use bellows_types::{NodeId, Permille};

use super::eligibility::LocalOrigin;
use super::hold::HoldLimits;
use super::sharing::StartingReplicas;
use crate::ids::ReplicaId;
use crate::units::Millis;

/// How an app's requests are balanced and held.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficPolicy {
    /// Maximum of concurrent requests in one replica.
    pub limit: Option<u32>,
    /// The app's concurrency target. This many requests share the wake of one standby replica.
    pub target: Option<u32>,
    pub hold: HoldLimits,
    /// Time in which the share of a new replica grows to its full size.
    pub slow_start: Millis,
    /// Share of the requests for the replicas with `is_canary`. Absent: they get requests like all others.
    pub canary_share: Option<Permille>,
}

/// The agent whose ingress connects to a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Owner {
    /// This agent.
    #[default]
    Local,
    /// The agent whose ingress listens at this address (`HOST:PORT`).
    Remote(String),
}

/// A replica as the leader reports it. For replicas of this node, all but `surplus` and `is_canary` comes from the
/// agent's own report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutedReplica {
    pub replica: ReplicaId,
    pub owner: Owner,
    pub node: NodeId,
    pub ready: bool,
    pub parked: bool,
    /// See `LocalReplica::standby`.
    pub standby: bool,
    /// The autoscaler does not need it any more: it gets requests only when no other replica accepts them.
    pub surplus: bool,
    /// It runs a new revision that is still being tested.
    pub is_canary: bool,
}

/// A replica of this node, as its agent reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalReplica {
    pub replica: ReplicaId,
    pub attempt: u32,
    /// IPv4 address in the replica's own network; empty until it has one.
    pub address: String,
    pub ready: bool,
    /// Parked or about to stop.
    pub parked: bool,
    /// It takes only a request that no awake replica accepts, which wakes it. `ready` and `parked` are set too.
    pub standby: bool,
    /// Started to try a new revision. It gets no requests until the leader reports it.
    pub trial: bool,
    pub origin: LocalOrigin,
}

/// A few replicas of an app that the leader sends to all nodes. They get the requests until the leader reports all replicas to this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FallbackRoute {
    /// Can include replicas of this node.
    pub replicas: Vec<FallbackReplica>,
    pub policy: TrafficPolicy,
}

/// The leader's report about an app's replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackendUpdate {
    /// Grows with each update of one leader. The upper half is its term.
    pub version: u64,
    /// Replaces everything known before. Otherwise only the named replicas change.
    pub full: bool,
    pub policy: TrafficPolicy,
    /// New and changed replicas.
    pub replicas: Vec<RoutedReplica>,
    pub removed: Vec<ReplicaId>,
    /// Why no replica is ready yet, for the app's owner.
    pub wait_reason: String,
    pub starting: StartingReplicas,
}

impl BackendUpdate {
    pub(super) fn has_other_leader_than(&self, version: u64) -> bool {
        self.version >> 32 != version >> 32
    }
}
