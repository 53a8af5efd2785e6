//! Everything that a leader knows beyond the declared state. Dropped when it steps down.
//!
//! Replicas change only through `insert`, `change` and `remove`, which keep the sums of their apps and nodes up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bellows_types::{Reason, feature_level};
use serde::Serialize;

use super::allowance::GrantedAllowance;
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
use super::replica::{Replica, ReplicaCounts, ReplicaSlot};
use super::replica_store::ReplicaStore;
use super::routes::RouteChanges;
use super::volumes::VolumeStatus;
use crate::ids::{AppId, Fence, NodeId, OrderSequence, ReplicaId};
use crate::model::TerminatedReplica;
use crate::model::command::UnknownNode;
use bellows_types::time::Timestamp;
use bellows_types::units::{Millis, Resources};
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
    /// Nodes with the same capabilities share one set. It is 3 KiB, and placement reads it for each node.
    #[serde(skip)]
    capability_sets: BTreeSet<Arc<BTreeSet<String>>>,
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
    /// Terminated replicas that no agent can report to the next leader, to be proposed to Raft.
    pub unrecorded_terminations: Vec<TerminatedReplica>,
    pub terminations_recorded_at: Timestamp,
    /// Age from which a replica's use is part of its node's measurement.
    pub measured_after: Millis,
    /// See `Config::feature_level`.
    pub offered_feature_level: u32,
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
    /// An event says that nodes obey other controllers. Their agents retry all the time.
    pub is_replacement_reported: bool,
}

impl ClusterState {
    pub fn new(fence: Fence, now: Timestamp, measured_after: Millis) -> Self {
        Self {
            fence,
            leadership_id: 0,
            quotas: Default::default(),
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
            capability_sets: BTreeSet::new(),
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
            unrecorded_terminations: Vec::new(),
            terminations_recorded_at: Timestamp(0),
            measured_after,
            offered_feature_level: feature_level::LATEST,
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

    /// Replaces the set by an equal one of another node, if there is one.
    pub fn share_capabilities(&mut self, capabilities: &mut Arc<BTreeSet<String>>) {
        if let Some(shared) = self.capability_sets.get(capabilities) {
            *capabilities = shared.clone();
        } else {
            self.capability_sets.retain(|set| Arc::strong_count(set) > 1);
            self.capability_sets.insert(capabilities.clone());
        }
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

    pub fn insert(&mut self, replica: Replica) -> ReplicaSlot {
        let (id, app, node_id) = (replica.id, replica.app, replica.node);
        let counts = replica.counts();
        let (resources, unmeasured) = (replica.resources, replica.unmeasured(self.measured_after));
        let routed = replica.route_status().is_some();
        let has_standby = replica.standby.is_some();
        let slot = self.replicas.insert(replica);
        let status = self.apps.entry(app).or_default();
        if routed {
            self.route_changes.replica_changed(status, app, id);
        }
        status.replicas.insert(id, slot);
        status.standby.replicas.extend(has_standby.then_some(id));
        *status.per_node.entry(node_id).or_default() += 1;
        status.update_counts(node_id, &ReplicaCounts::default(), &counts);
        // The id may be that of an allowance, which is used up then.
        if status.allowances.contains_key(&id) {
            self.release_allowance(node_id, id);
        }
        if let Some(node) = self.node_mut(node_id) {
            node.replicas.insert(id, slot);
            node.assigned.insert(app);
            node.reserved += resources;
            node.unmeasured += unmeasured;
        }
        self.node_load_changed(node_id);
        self.waiting_reason_changed(app);
        slot
    }

    /// Call when the reason may have changed for which clients of this app wait.
    pub fn waiting_reason_changed(&mut self, app: AppId) {
        let waiting = |status: &AppStatus| status.requests.held > 0 && status.routes.is_some();
        if self.apps.get(&app).is_some_and(waiting) {
            self.route_changes.apps.insert(app);
        }
    }

    /// Sets [`RequestCounts::holds_longer`](super::requests::RequestCounts), and lets the ingresses know of a change.
    pub fn set_holds_longer(&mut self, app: AppId, is_longer: bool) {
        let Some(status) = self.apps.get_mut(&app) else { return };
        if std::mem::replace(&mut status.requests.holds_longer, is_longer) != is_longer {
            self.route_changes.apps.insert(app);
        }
    }

    /// Holds the requests that are queued for an app for longer than usual, because it will get capacity.
    pub fn hold_requests_longer(&mut self, app: AppId) {
        if self.apps.get(&app).is_some_and(|status| status.requests.held > 0 && status.counts.ready() == 0) {
            self.set_holds_longer(app, true);
        }
    }

    pub fn remove(&mut self, slot: ReplicaSlot) -> Replica {
        let replica = self.replicas.remove(slot);
        let unmeasured = replica.unmeasured(self.measured_after);
        if let Some(status) = self.apps.get_mut(&replica.app) {
            self.route_changes.replica_changed(status, replica.app, replica.id);
            status.replicas.remove(&replica.id);
            status.retiring.remove(&replica.id);
            status.to_replace.remove(&replica.id);
            status.outcomes.by_replica.remove(&replica.id);
            status.standby.replicas.remove(&replica.id);
            status.update_counts(replica.node, &replica.counts(), &ReplicaCounts::default());
            if let Some(count) = status.per_node.get_mut(&replica.node) {
                *count -= 1;
                if *count == 0 {
                    status.per_node.remove(&replica.node);
                }
            }
        }
        if let Some(node) = self.node_mut(replica.node) {
            node.replicas.remove(&replica.id);
            node.reserved = node.reserved - replica.resources;
            node.unmeasured = node.unmeasured - unmeasured;
        }
        self.node_load_changed(replica.node);
        self.to_plan.insert(replica.app);
        self.capacity_freed(replica.node);
        replica
    }

    pub fn change<R>(&mut self, slot: ReplicaSlot, change: impl FnOnce(&mut Replica) -> R) -> R {
        let measured_after = self.measured_after;
        let replica = self.replicas.at_mut(slot);
        let before = (replica.counts(), replica.unmeasured(measured_after), replica.retirement.is_some());
        let route = replica.route_status();
        let (reserved, had_standby) = (replica.resources, replica.standby.is_some());
        let role = replica.role;
        let result = change(replica);
        let has_standby = replica.standby.is_some();
        // A standby replica has the same counts in every role.
        if has_standby && replica.role != role {
            self.to_plan.insert(replica.app);
        }
        let after = (replica.counts(), replica.unmeasured(measured_after), replica.retirement.is_some());
        let (id, app, node) = (replica.id, replica.app, replica.node);
        if route != replica.route_status()
            && let Some(status) = self.apps.get(&app)
        {
            self.route_changes.replica_changed(status, app, id);
        }
        if before.1 != after.1
            && let Some(status) = self.node_mut(node)
        {
            status.unmeasured = status.unmeasured + after.1 - before.1;
            self.node_load_changed(node);
        }
        if (before.0, before.2) != (after.0, after.2) {
            self.counts_changed((app, id, node), (before.0, before.2), (after.0, after.2));
        }
        if had_standby || has_standby {
            self.standby_changed(slot, reserved);
        }
        result
    }

    /// `before`: what the replica has reserved until now.
    fn standby_changed(&mut self, slot: ReplicaSlot, before: Resources) {
        let Replica { id, app, node, resources, ref standby, .. } = *self.replicas.at(slot);
        if let Some(listed) = self.apps.get_mut(&app).map(|status| &mut status.standby.replicas) {
            if standby.is_some() {
                listed.insert(id)
            } else {
                listed.remove(&id)
            };
        }
        if let Some(status) = self.node_mut(node).filter(|_| resources != before) {
            status.reserved = status.reserved + resources - before;
            self.node_load_changed(node);
            if !before.fits(&resources) {
                self.capacity_freed(node);
            }
        }
    }

    /// Each side holds a replica's counts and whether it is retiring.
    fn counts_changed(
        &mut self,
        (app, id, node): (AppId, ReplicaId, NodeId),
        before: (ReplicaCounts, bool),
        after: (ReplicaCounts, bool),
    ) {
        let status = self.apps.entry(app).or_default();
        status.update_counts(node, &before.0, &after.0);
        let leaving_changed = before.0.leaving() != after.0.leaving();
        match (before.1, after.1) {
            (false, true) => drop(status.retiring.insert(id)),
            (true, false) => drop(status.retiring.remove(&id)),
            _ => {}
        }
        if !before.0.same_replicas(&after.0) {
            self.to_plan.insert(app);
        }
        if status.scaling.is_some() {
            self.to_scale.insert(app);
        }
        if leaving_changed {
            self.node_load_changed(node);
        }
        self.waiting_reason_changed(app);
    }

    pub fn add_allowance(&mut self, granted: GrantedAllowance) {
        let Some(node) = self.node_mut(granted.node) else {
            return;
        };
        node.allowances.insert(granted.allowance.id, granted);
        node.assigned.insert(granted.allowance.app);
        let status = self.apps.entry(granted.allowance.app).or_default();
        status.allowances.insert(granted.allowance.id, granted.node);
    }

    /// Forgets an allowance that was used or withdrawn.
    pub fn release_allowance(&mut self, node: NodeId, id: ReplicaId) {
        let Some(granted) = self.node_mut(node).and_then(|status| status.allowances.remove(&id)) else {
            return;
        };
        if let Some(status) = self.apps.get_mut(&granted.allowance.app) {
            status.allowances.remove(&id);
        }
        self.to_plan.insert(granted.allowance.app);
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
