//! Everything that a leader knows beyond the declared state. Dropped when it steps down.
//!
//! Replicas change only through `insert`, `change` and `remove`, which keep the sums of their apps and nodes up to date.

mod replicas;

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::Reason;
use serde::Serialize;

use super::app::AppStatus;
use super::backoff::ReplacementRateLimiter;
use super::bookings::Bookings;
use super::certificates::CertificatesStatus;
use super::classes::ClassCache;
use super::images::ImageLocations;
use super::metrics::MetricReaders;
use super::node::{Liveness, NodeStatus};
use super::node_changes::NodeChanges;
use super::node_names::NodeNames;
use super::operations::OperationsStatus;
use super::outbox::{PendingOrder, PendingOrders};
use super::pools::PoolsStatus;
use super::rebalance::NodeBalance;
use super::replica::ReplicaSlot;
use super::replica_store::ReplicaStore;
use super::routes::RouteChanges;
use super::volumes::VolumeStatus;
use crate::ids::{AppId, Fence, NodeId, OrderSequence, ReplicaId};
use crate::model::TerminatedReplica;
use crate::model::command::UnknownNode;
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;
use bellows_types::{AppSpec, SpecDigest};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Timer {
    /// Check whether the node is silent.
    Node(NodeId),
    /// Plan the app.
    App(AppId),
}

#[derive(Clone, Debug, Serialize)]
pub struct ClusterState {
    pub fence: Fence,
    /// See `Config::leadership_id`.
    pub leadership_id: u64,
    pub quotas: super::quotas::QuotaSums,
    pub tenant_limits: super::tenant_limits::SentTenantLimits,
    /// Since when this member leads.
    pub since: Timestamp,
    /// Until when it waits for the nodes that it has never heard.
    pub reports_due: Timestamp,
    /// The last time at which it was behind with the messages of agents.
    pub behind_at: Timestamp,
    /// Every node that may run replicas unknown to this leader has reported or is lost.
    pub all_accounted: bool,
    /// `may_miss_replicas` at the last plan.
    pub had_unknown_nodes: bool,
    /// Runs that have ended and still have an entry in `apps`, oldest first.
    pub ended_runs: std::collections::VecDeque<AppId>,
    /// Nodes below this id are accounted for.
    accounted_below: u32,
    pub has_quorum: bool,
    /// Counter of the last replica id.
    pub last_replica: u64,
    pub node_names: NodeNames,
    /// By node id. Each restore leaves a gap of some thousand ids.
    nodes: Vec<Option<Box<NodeStatus>>>,
    /// The ids in `nodes`, ascending.
    node_ids: Vec<NodeId>,
    pub replicas: ReplicaStore,
    pub apps: BTreeMap<AppId, AppStatus>,
    /// Apps to plan in this step.
    pub to_plan: BTreeSet<AppId>,
    /// Apps to plan at the next tick, because their changes come with every heartbeat and are not urgent.
    pub to_plan_at_tick: BTreeSet<AppId>,
    /// The nodes that the declared state drains.
    pub draining: BTreeSet<NodeId>,
    /// Apps whose demand changed in this step.
    pub to_scale: BTreeSet<AppId>,
    /// Nodes whose ingress has a new session and did not send its counts yet.
    pub awaiting_counts: BTreeSet<NodeId>,
    /// Nodes whose allowances changed in this step.
    pub allowance_changes: BTreeSet<NodeId>,
    pub route_changes: RouteChanges,
    pub images: ImageLocations,
    /// Apps with unplaced replicas.
    pub unplaced: BTreeSet<AppId>,
    /// Why apps have become unplaced in this step. See `plan::start::emit_unplaced`.
    pub unplaced_events: BTreeMap<AppId, Reason>,
    /// Unplaced replicas may fit now.
    pub room_freed: bool,
    pub unplaced_retried_at: Timestamp,
    /// When `plan::claims` looks again for replicas that can give up their capacity.
    pub next_booking_pass: Timestamp,
    /// `plan::claims` does not run before this time. The more work its last pass was, the longer it pauses.
    pub claims_pause_until: Timestamp,
    /// When a replica was last known to start in the background, and likely to succeed.
    pub background_start_seen_at: Option<Timestamp>,
    pub bookings: Bookings,
    /// The apps that call others or are called. `autoscale::callers` skips the rest.
    pub in_calls: BTreeSet<AppId>,
    pub rebalanced_at: Timestamp,
    pub balance: BTreeMap<NodeId, NodeBalance>,
    #[serde(skip)]
    pub node_changes: NodeChanges,
    /// Candidate nodes in order. Derived from the rest.
    #[serde(skip)]
    pub classes: ClassCache,
    pub timers: BTreeSet<(Timestamp, Timer)>,
    #[serde(skip)]
    pub outbox: PendingOrders,
    pub replacement_limiter: ReplacementRateLimiter,
    /// When the counts of policies were last proposed to Raft.
    pub counts_recorded_at: Timestamp,
    /// Measured memory that the next tick proposes to Raft.
    pub peaks_to_record: BTreeMap<AppId, crate::model::MemoryPeak>,
    /// Terminated replicas that no agent can report to the next leader, to be proposed to Raft.
    pub unrecorded_terminations: Vec<TerminatedReplica>,
    pub terminations_recorded_at: Timestamp,
    /// Age from which a replica's use is part of its node's measurement.
    pub measured_after: Millis,
    pub volumes: VolumeStatus,
    pub operations: OperationsStatus,
    pub certificates: CertificatesStatus,
    pub metric_readers: MetricReaders,
    pub pools: PoolsStatus,
    /// Counter of the last task id.
    pub last_task: u64,
    /// Specs of replicas from earlier incarnations, as their agents have sent them.
    #[serde(serialize_with = "crate::pairs::serialize")]
    pub reported_specs: BTreeMap<SpecDigest, AppSpec>,
    /// Agents with a certificate of this cluster whose nodes the declared state lacks.
    pub unknown_nodes: BTreeMap<NodeId, UnknownNode>,
    /// The next record of `plan::restore` may be proposed from this time on.
    pub restore_record_due: Timestamp,
    pub node_ports: super::routes::KnownPorts,
    pub revocations: super::revocations::RevocationsStatus,
    /// An event says that nodes obey other controllers. Their agents retry all the time.
    pub is_replacement_reported: bool,
}

impl ClusterState {
    pub fn new(fence: Fence, now: Timestamp, measured_after: Millis) -> Self {
        Self {
            fence,
            leadership_id: 0,
            quotas: Default::default(),
            tenant_limits: Default::default(),
            since: now,
            reports_due: now,
            behind_at: now,
            all_accounted: false,
            had_unknown_nodes: false,
            ended_runs: Default::default(),
            accounted_below: 0,
            has_quorum: true,
            last_replica: 0,
            node_names: NodeNames::default(),
            nodes: Vec::new(),
            node_ids: Vec::new(),
            replicas: ReplicaStore::default(),
            apps: BTreeMap::new(),
            to_plan: BTreeSet::new(),
            to_plan_at_tick: BTreeSet::new(),
            draining: BTreeSet::new(),
            to_scale: BTreeSet::new(),
            awaiting_counts: BTreeSet::new(),
            allowance_changes: BTreeSet::new(),
            route_changes: RouteChanges::default(),
            images: ImageLocations::default(),
            unplaced: BTreeSet::new(),
            unplaced_events: BTreeMap::new(),
            room_freed: false,
            unplaced_retried_at: now,
            next_booking_pass: now,
            claims_pause_until: now,
            background_start_seen_at: None,
            rebalanced_at: now,
            balance: BTreeMap::new(),
            bookings: Bookings::default(),
            in_calls: BTreeSet::new(),
            node_changes: NodeChanges::default(),
            classes: ClassCache::default(),
            timers: BTreeSet::new(),
            outbox: PendingOrders::default(),
            replacement_limiter: ReplacementRateLimiter::default(),
            counts_recorded_at: Timestamp(0),
            peaks_to_record: BTreeMap::new(),
            unrecorded_terminations: Vec::new(),
            terminations_recorded_at: Timestamp(0),
            measured_after,
            volumes: VolumeStatus::default(),
            operations: OperationsStatus::default(),
            certificates: CertificatesStatus::default(),
            metric_readers: MetricReaders::default(),
            pools: PoolsStatus::default(),
            last_task: 0,
            reported_specs: BTreeMap::new(),
            unknown_nodes: BTreeMap::new(),
            restore_record_due: Timestamp(0),
            node_ports: Default::default(),
            revocations: Default::default(),
            is_replacement_reported: false,
        }
    }

    pub fn node(&self, id: NodeId) -> Option<&NodeStatus> {
        self.nodes.get(id.0 as usize)?.as_deref()
    }

    /// Its sums belong to `insert`, `change` and `remove`.
    pub fn node_mut(&mut self, id: NodeId) -> Option<&mut NodeStatus> {
        self.nodes.get_mut(id.0 as usize)?.as_deref_mut()
    }

    /// Iterates in the order of the ids.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &NodeStatus)> {
        self.node_ids.iter().filter_map(|id| Some((*id, self.node(*id)?)))
    }

    pub fn node_count(&self) -> usize {
        self.node_ids.len()
    }

    pub fn add_node(&mut self, id: NodeId, node: NodeStatus) {
        let at = id.0 as usize;
        if self.nodes.len() <= at {
            self.nodes.resize_with(at + 1, || None);
        }
        self.nodes[at] = Some(Box::new(node));
        if let Err(position) = self.node_ids.binary_search(&id) {
            self.node_ids.insert(position, id);
        }
        self.node_changed(id);
    }

    /// Drops a node. Its replicas must have been removed before.
    pub fn remove_node(&mut self, id: NodeId) {
        if let Some(node) = self.nodes.get_mut(id.0 as usize) {
            *node = None;
            self.node_ids.retain(|other| *other != id);
        }
        self.node_changed(id);
    }

    /// Call after a change of labels, scheduling state, liveness or session.
    pub fn node_changed(&mut self, id: NodeId) {
        self.route_changes.nodes_changed = true;
        self.route_changes.changed_nodes.insert(id);
        self.node_rank_changed(id);
    }

    /// Call after a change that concerns only placement. Unlike [`Self::node_changed`], it causes no visit of all nodes.
    pub fn node_rank_changed(&mut self, id: NodeId) {
        if let Some(node) = self.node_mut(id) {
            node.revision = node.revision.wrapping_add(1);
        }
        self.node_load_changed(id);
    }

    /// Call after a change of its load, free room or rank only.
    pub fn node_load_changed(&mut self, id: NodeId) {
        self.node_changes.note(id, self.node_ids.len());
    }

    pub fn replicas_on(&self, node: NodeId) -> Vec<ReplicaSlot> {
        self.node(node).map(|status| status.replicas.values().copied().collect()).unwrap_or_default()
    }

    /// Numbers the next order of a node's session. `None` when no order can reach the node.
    pub fn next_sequence(&mut self, id: NodeId) -> Option<OrderSequence> {
        let session = self.node_mut(id)?.session.as_mut().filter(|session| session.live)?;
        session.sent.0 += 1;
        Some(session.sent)
    }

    pub fn post(&mut self, id: NodeId, order: PendingOrder) {
        if let Some(node) = self.nodes.get_mut(id.0 as usize).and_then(Option::as_deref_mut) {
            self.outbox.post(id, &mut node.batch, order);
        }
    }

    pub fn next_replica_id(&mut self) -> ReplicaId {
        self.last_replica += 1;
        ReplicaId { fence: self.fence, counter: self.last_replica }
    }

    /// True when no node can run replicas that this leader does not know.
    pub fn is_accounted(&self) -> bool {
        self.all_accounted || self.first_unaccounted().is_none()
    }

    /// Updates `all_accounted`. It never becomes false again: nodes that join later had no replicas.
    pub fn update_accounted(&mut self) {
        if !self.all_accounted {
            let first = self.first_unaccounted();
            self.all_accounted = first.is_none();
            self.accounted_below = first.map_or(self.accounted_below, |id| id.0);
        }
    }

    fn first_unaccounted(&self) -> Option<NodeId> {
        let accounted = |node: &NodeStatus| node.ever_heard || node.liveness == Liveness::Lost;
        let from = self.node_ids.partition_point(|id| id.0 < self.accounted_below);
        self.node_ids[from..].iter().copied().find(|id| self.node(*id).is_some_and(|node| !accounted(node)))
    }
}
