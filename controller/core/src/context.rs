//! What a decision of the leader reads and writes.

use std::borrow::Cow;

use crate::effect::{Effect, Event, EventKind, Order, OrderAction};
use crate::ids::{AppId, NodeId, OrderSequence, ReplicaId};
use crate::limits::Limits;
use crate::model::command::{Change, Command};
use crate::model::shutdown::NodeShutdown;
use crate::model::{App, Model};
use crate::rules::Rules;
use crate::state::cluster::{ClusterState, Timer};
use crate::state::outbox::PendingOrder;
use crate::state::replica::{Replica, ReplicaSlot};
use crate::task::{Task, TaskId};
use bellows_types::Resources;
use bellows_types::app::{Autoscaling, Scale};
use bellows_types::reason::Reason;
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;

pub use crate::model::command::LEADER;
/// Running agents find a new leader within this time after a failover, and after `Limits::reconnect_spread`.
pub const NODES_CONNECT_WITHIN: Millis = Millis(3_000);

/// One step of the leader.
pub struct LeaderContext<'a> {
    pub now: Timestamp,
    pub limits: &'a Limits,
    pub rules: &'a Rules,
    /// Breaks ties between equal nodes.
    pub seed: u64,
    pub model: &'a Model,
    pub state: &'a mut ClusterState,
    pub effects: &'a mut Vec<Effect>,
}

/// The same, read only.
#[derive(Clone, Copy)]
pub struct ClusterView<'a> {
    pub now: Timestamp,
    pub limits: &'a Limits,
    pub rules: &'a Rules,
    pub seed: u64,
    pub model: &'a Model,
    pub state: &'a ClusterState,
}

/// What an event is about.
#[derive(Clone, Copy, Debug, Default)]
pub struct EventSubject {
    pub app: Option<AppId>,
    pub replica: Option<ReplicaId>,
    pub node: Option<NodeId>,
}

impl EventSubject {
    pub fn app(app: AppId) -> Self {
        Self { app: Some(app), ..Self::default() }
    }

    pub fn node(node: NodeId) -> Self {
        Self { node: Some(node), ..Self::default() }
    }

    pub fn replica(app: AppId, replica: ReplicaId, node: NodeId) -> Self {
        Self { app: Some(app), replica: Some(replica), node: Some(node) }
    }
}

impl LeaderContext<'_> {
    pub fn view(&self) -> ClusterView<'_> {
        let Self { now, limits, rules, seed, model, .. } = *self;
        ClusterView { now, limits, rules, seed, model, state: self.state }
    }

    pub fn emit(&mut self, kind: EventKind, subject: EventSubject, reason: Reason) {
        let EventSubject { app, replica, node } = subject;
        self.effects.push(Effect::Event(Event { at: self.now, kind, app, replica, node, reason }));
    }

    /// Plans the app at that time.
    pub fn plan_at(&mut self, app: AppId, at: Timestamp) {
        self.state.timers.insert((at, Timer::App(app)));
    }

    /// Plans every app in this step.
    pub fn plan_all(&mut self) {
        let all = self.model.apps.keys().chain(self.state.apps.keys());
        self.state.to_plan.extend(all.copied());
    }

    /// Queues an order. `None` when the node has no live session: then nothing can be ordered.
    pub fn order(
        &mut self,
        node: NodeId,
        replica: ReplicaId,
        action: OrderAction,
        reason: Reason,
    ) -> Option<OrderSequence> {
        let is_stop = matches!(action, OrderAction::Stop { .. } | OrderAction::StopAfterJob { .. });
        if is_stop && self.view().must_hold_files(replica, node) {
            self.order(node, replica, self.view().order_to_hold_files(replica), reason.clone())?;
        }
        let sequence = self.state.next_sequence(node)?;
        let order = Order { sequence, replica, action, reason };
        self.state.post(node, PendingOrder::Complete(Box::new(order)));
        Some(sequence)
    }

    /// Proposes a record of the leader itself to Raft.
    pub fn propose(&mut self, change: Change) {
        self.propose_as(LEADER, change);
    }

    pub fn propose_as(&mut self, by: &str, change: Change) {
        let command = Command { at: self.now, by: by.to_owned(), key: String::new(), change };
        self.effects.push(Effect::Propose { token: None, command });
    }

    pub fn start_task(&mut self, task: Task) -> TaskId {
        self.state.last_task += 1;
        let id = TaskId { fence: self.state.fence, counter: self.state.last_task };
        self.effects.push(Effect::StartTask { id, task });
        id
    }
}

impl<'a> ClusterView<'a> {
    /// Returns whether an app has no replicas whatever it declares. [`Self::pause_cause`] lists the causes.
    pub fn is_paused(&self, app: &App) -> bool {
        self.pause_cause(app).is_some()
    }

    pub fn pause_cause(&self, app: &App) -> Option<&'static str> {
        if app.runs.is_stopped {
            Some("an operator has stopped it")
        } else if app.runs.has_exited {
            Some("its program has exited")
        } else if self.has_paused_volume(app) {
            Some("its volume is being moved or restored")
        } else if app.is_stopped_after_run() {
            Some("its data may be migrated only in part")
        } else {
            app.is_stopped_for_run().then_some("its `before_release` runs")
        }
    }

    fn has_paused_volume(&self, app: &App) -> bool {
        !self.model.operations.is_empty() && app.volume_keys().any(|key| self.model.is_volume_paused(&key))
    }

    /// Returns the capacity of a node that no replica reserves.
    pub fn free_on(&self, node: NodeId) -> Resources {
        self.state.node(node).map(|status| status.free()).unwrap_or_default()
    }

    /// Returns the node's name, also after its removal.
    pub fn node_name(&self, node: NodeId) -> Cow<'a, str> {
        match self.state.node_names.get(node) {
            Some(name) => name.into(),
            None => self.model.node_name(node),
        }
    }

    /// Returns a node's label as its agent reported it, or as given at the join before the first report.
    pub fn label(&self, node: NodeId, key: &str) -> Option<&'a str> {
        if key == crate::state::rejections::NODE_WITH_FILES {
            return self.model.nodes.get(&node).map(|node| node.name.as_str());
        }
        let status = self.state.node(node)?;
        let labels = if status.ever_heard { &status.facts.labels } else { &self.model.nodes.get(&node)?.labels };
        labels.get(key).map(String::as_str)
    }

    /// Returns whether the app is one replica that speaks plain TCP. That is usually a cache or a queue, whose data would end with it.
    pub fn is_single_server(&self, app: &App) -> bool {
        let spec = &app.serving().spec;
        let has_tcp = spec.ports().iter().any(|port| port.protocol == bellows_types::app::Protocol::Tcp);
        self.wanted(app.id) == 1 && (has_tcp || (spec.template.network.all_ports && spec.ports().is_empty()))
    }

    /// A trial replica would take jobs, so none starts while an override or a schedule allows no replica.
    pub fn needs_trial(&self, declared: &App) -> bool {
        declared.needs_trial()
            && self.stop_reason(declared).is_none()
            && self.bounds(declared).is_none_or(|bounds| bounds.max > 0)
    }

    pub fn priority(&self, app: AppId) -> i32 {
        self.model.apps.get(&app).map_or(0, |declared| self.model.priority_of(&declared.current.spec))
    }

    /// Returns the app's policy, with the `min` and `max` that its schedule or an override sets now. `None` for a fixed number.
    pub fn bounds(&self, declared: &'a App) -> Option<&'a Autoscaling> {
        let Scale::Auto(policy) = &declared.current.spec.scale else { return None };
        let scaling = self.state.apps.get(&declared.id).and_then(|status| status.scaling.as_ref());
        Some(scaling.and_then(|scaling| scaling.bounds.policy.as_deref()).unwrap_or(policy))
    }

    /// Returns the number of replicas that the app should have now.
    pub fn wanted(&self, app: AppId) -> u32 {
        let Some(declared) = self.model.apps.get(&app).filter(|declared| !self.is_paused(declared)) else {
            return 0;
        };
        match self.bounds(declared) {
            None => declared.wanted,
            Some(bounds) => {
                let scaling = self.state.apps.get(&app).and_then(|status| status.scaling.as_ref());
                scaling.map_or(declared.wanted, |scaling| scaling.wanted).clamp(bounds.min, bounds.max)
            }
        }
    }

    /// Returns the wanted count without the replicas that are only kept for the idle grace. While a metric has no value, all may be needed.
    pub fn needed(&self, app: AppId) -> u32 {
        let scaling = self.state.apps.get(&app).and_then(|status| status.scaling.as_ref());
        let scaling = scaling.filter(|scaling| !scaling.lacks_metric());
        let lately = scaling.map_or(u32::MAX, |scaling| scaling.required_lately(self.now, self.limits.min_observation));
        self.wanted(app).min(lately)
    }

    /// Returns the time from SIGTERM to SIGKILL and the drain deadline; the defaults for an app that is not known any more.
    pub fn stop_times(&self, app: AppId) -> (Millis, Millis) {
        match self.state.apps.get(&app) {
            Some(status) if !status.name.is_empty() => (status.stop_grace, status.drain_deadline),
            _ => (self.limits.default_stop_grace, self.limits.default_drain_deadline),
        }
    }

    /// Returns whether nodes that did not report to this leader yet may run replicas.
    pub fn may_miss_replicas(&self) -> bool {
        self.now < self.state.reports_due && !self.state.is_accounted()
    }

    /// Returns until when a new leader starts no replica for an app's metrics, schedule or override. They give the whole count at once,
    /// and the earlier leader may have started those replicas after its last record, on nodes that are still connecting.
    pub fn starts_postponed_until(&self, app: AppId) -> Option<Timestamp> {
        let until = self.state.since + NODES_CONNECT_WITHIN + self.limits.reconnect_spread(self.model.nodes.len());
        let status = self.state.apps.get(&app).filter(|status| self.now < until && status.requests.held == 0)?;
        let scaling = status.scaling.as_ref()?;
        ((!scaling.metrics.is_empty() || scaling.bounds.policy.is_some()) && self.may_miss_replicas()).then_some(until)
    }

    /// Returns the announced shutdown of a node's server. Every heartbeat asks, so the few draining nodes are checked first.
    pub fn shutdown_of(&self, node: NodeId) -> Option<NodeShutdown> {
        self.state.draining.contains(&node).then(|| self.model.nodes.get(&node)?.shutdown)?
    }

    pub fn is_disk_full(&self, node: NodeId) -> bool {
        self.state.node(node).is_some_and(|status| status.facts.is_disk_full)
    }

    /// Returns all replicas of an app, in the order of their ids.
    pub fn replicas_of(&self, app: AppId) -> impl Iterator<Item = (ReplicaSlot, &'a Replica)> + use<'a> {
        let state = self.state;
        let slots = state.apps.get(&app).into_iter().flat_map(|status| status.replicas.values());
        slots.map(|slot| (*slot, state.replicas.at(*slot)))
    }

    pub fn replicas_of_node(&self, node: NodeId) -> impl Iterator<Item = &'a Replica> + use<'a> {
        let state = self.state;
        state.node(node).into_iter().flat_map(|status| status.replicas.values()).map(|slot| state.replicas.at(*slot))
    }

    /// Returns how many replicas of an app are on a node, lost ones included.
    pub fn replicas_on(&self, app: AppId, node: NodeId) -> u32 {
        self.state.apps.get(&app).and_then(|status| status.per_node.get(&node)).copied().unwrap_or(0)
    }

    /// Returns how many of them are not outdated or retiring.
    pub fn staying_on(&self, app: AppId, node: NodeId) -> u32 {
        self.state.apps.get(&app).map_or(0, |status| status.staying_on(node))
    }

    /// Returns whether the node was down, or joined, after the cluster left its agent's feature level. It counts as cordoned.
    pub fn has_outdated_agent(&self, node: NodeId) -> bool {
        self.state.node(node).is_some_and(|status| status.ever_heard && self.is_outdated(&status.facts))
    }

    pub fn is_outdated(&self, agent: &crate::input::NodeFacts) -> bool {
        agent.feature_level < self.model.group.feature_level
    }

    /// Returns whether a node takes new replicas, as far as operators and upgrades decide that.
    pub fn is_schedulable(&self, node: NodeId) -> bool {
        let is_active = |declared: &crate::model::Node| declared.state == crate::model::command::NodeState::Active;
        self.model.nodes.get(&node).is_some_and(is_active) && !self.has_outdated_agent(node)
    }

    /// Returns the architectures of the nodes that this leader has heard, and of the pools.
    pub fn architectures(&self) -> std::collections::BTreeSet<bellows_types::Architecture> {
        let heard = self.state.nodes().filter(|(_, status)| status.ever_heard);
        let pools = self.state.pools.pools.iter().filter(|pool| pool.spec.max > 0);
        heard.map(|(_, status)| status.facts.architecture).chain(pools.map(|pool| pool.spec.architecture)).collect()
    }

    /// Returns whether nothing may get an id, because the skip after a restore is not committed yet.
    pub fn waits_for_id_skip(&self) -> bool {
        self.model.has_ids_to_skip() && self.rules.distrust_restored_ids
    }
}
