//! Connects one core with its agents and the cloud.

use std::collections::{BTreeMap, VecDeque};

use bellows_agent_core as agent;
use bellows_core::effect::{Effect, Event, Order, OrderAction};
use bellows_core::ids::{AppId, Leadership, LogIndex, NodeId, SessionId, Token};
use bellows_core::input::{AgentIdentity, Input, NodeFacts, Request, Requester, TrafficReport};
use bellows_core::model::command::Outcome;
use bellows_core::state::routes::RouteUpdate;
use bellows_core::task::{Task, TaskResult};
use bellows_core::{Config, Core};
use bellows_types::pool::PoolSpec;
use bellows_types::volume::{HeldVolume, VolumeFileState, VolumeLabel, VolumeReport};
use bellows_types::{Bytes, Millis, Resources, SpecDigest, Timestamp};

use super::agent::SimulatedNode;
use super::cloud::SimulatedCloud;
use super::queue::SimulatedQueue;

/// Monday, 5 January 2026, 00:00 UTC.
const BEGIN: Timestamp = Timestamp(1_767_571_200_000);
/// Volumes are only created here. `chaos` covers their data.
pub(super) const VOLUME_SIZE: Bytes = Bytes(64 << 20);

pub(super) struct ElasticCluster {
    pub core: Core,
    pub now: Timestamp,
    pub agents: BTreeMap<NodeId, SimulatedNode>,
    pub cloud: SimulatedCloud,
    pub queue: SimulatedQueue,
    /// How often each reason has been the cause of an event.
    pub reasons: BTreeMap<String, u64>,
    /// Started by rebalancing.
    pub moves: u64,
    /// Servers that were ordered to replace more expensive ones.
    pub replacements: u64,
    /// The leader fails when it has made this many more proposals. Whether the last one is committed comes second.
    pub fails_after: Option<(u64, bool)>,
    pub term: u64,
    /// The routes that each node has not taken yet. Only for nodes with an entry.
    pub routes: BTreeMap<NodeId, Vec<RouteUpdate>>,
    inbox: VecDeque<Input>,
    reply: Option<Outcome>,
    last_index: u64,
    last_session: u64,
}

impl ElasticCluster {
    pub fn new(seed: u64, pools: Vec<PoolSpec>) -> Self {
        let mut cluster = Self {
            core: Core::new(Config { seed, pools, ..Config::default() }),
            now: BEGIN,
            agents: BTreeMap::new(),
            cloud: SimulatedCloud::new(seed),
            queue: SimulatedQueue::default(),
            reasons: BTreeMap::new(),
            moves: 0,
            replacements: 0,
            fails_after: None,
            term: 1,
            routes: BTreeMap::new(),
            inbox: VecDeque::new(),
            reply: None,
            last_index: 0,
            last_session: 0,
        };
        cluster.step(Input::BecameLeader { term: 1 });
        cluster
    }

    /// Also takes in everything that follows from the input.
    pub fn step(&mut self, input: Input) {
        self.inbox.push_back(input);
        self.run_until_idle();
    }

    fn run_until_idle(&mut self) {
        while let Some(input) = self.inbox.pop_front() {
            for effect in self.core.step(self.now, input) {
                self.perform(effect);
                if let Some((_, is_committed)) = self.fails_after.take_if(|(left, _)| *left == 0) {
                    self.change_leader(is_committed);
                    break;
                }
            }
        }
    }

    pub fn change_leader(&mut self, commits_last: bool) {
        self.inbox.retain(|input| matches!(input, Input::Committed { .. }));
        if !commits_last {
            self.inbox.pop_back();
        }
        self.term += 1;
        self.inbox.push_front(Input::SteppedDown);
        self.inbox.push_back(Input::BecameLeader { term: self.term });
        self.agents.values_mut().for_each(SimulatedNode::disconnect);
        self.cloud.forget_lists();
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Propose { token, command } => {
                self.last_index += 1;
                self.inbox.push_back(Input::Committed { index: LogIndex(self.last_index), token, command });
                self.fails_after.iter_mut().for_each(|(left, _)| *left = left.saturating_sub(1));
            }
            Effect::Reply { outcome, .. } => self.reply = Some(outcome),
            Effect::Event(event) => self.note_event(event),
            Effect::StartTask { id, task: Task::Provider(pool, call) } => self.cloud.begin(self.now, id, *pool, call),
            Effect::StartTask { id, task: Task::Volume { node, label, .. } } => {
                self.create_volume(node, label);
                self.inbox.push_back(Input::TaskEnded { id, result: TaskResult::Done });
            }
            Effect::Routes { node, updates, .. } => {
                self.routes.entry(node).and_modify(|waiting| waiting.extend(updates));
            }
            Effect::Greet { node, .. }
            | Effect::Orders { node, .. }
            | Effect::Allowances { node, .. }
            | Effect::ReadMetrics { node, .. }
            | Effect::TenantLimits { node, .. }
            | Effect::Acknowledge { node, .. }
            | Effect::CloseSession { node, .. } => self.deliver(node, effect),
            _ => {}
        }
    }

    /// Volumes here are only created. `chaos::data` simulates the rest.
    fn create_volume(&mut self, node: NodeId, label: VolumeLabel) {
        let Some(agent) = self.agents.get_mut(&node) else { return };
        let files = &mut agent.facts.volumes.files;
        files.retain(|file| file.label != label);
        files.push(HeldVolume { label, state: VolumeFileState::Active, size: VOLUME_SIZE, usage: None, problem: None });
        let report = agent.facts.volumes.clone();
        self.inbox.extend(agent.session().map(|session| Input::Volumes { node, session, report }));
    }

    fn note_event(&mut self, event: Event) {
        let declared = event.app.and_then(|app| self.core.model().apps.get(&app));
        let is_read = declared.is_some_and(|app| app.current.spec.metrics().iter().any(|metric| !metric.is_pushed()));
        if is_read && event.reason.code == "demand_fell" && !self.queue.has_recent_value(self.now) {
            self.cloud.violations.push(format!("a count fell without a value: {}", event.reason.text));
        }
        self.moves += u64::from(event.reason.text.starts_with("it moves to"));
        self.replacements += u64::from(event.reason.text.contains("cheaper servers can replace"));
        *self.reasons.entry(event.reason.code).or_default() += 1;
    }

    fn deliver(&mut self, node: NodeId, effect: Effect) {
        let Some(agent) = self.agents.get_mut(&node) else { return };
        let input = match effect {
            Effect::Greet { session, fence, .. } => {
                agent.assignments.clear();
                agent::Input::Greeting { leadership: fence.into(), session }
            }
            Effect::Orders { session, fence, orders, .. } => {
                let started = |order: &Order| match order.action {
                    OrderAction::Start { app, digest, .. } => Some((app, digest)),
                    _ => None,
                };
                let specs = run_specs(&self.core, agent, orders.iter().filter_map(started));
                if !self.core.model().nodes.contains_key(&node) {
                    self.cloud.violations.push(format!("{} was removed while it ran replicas", agent.name));
                }
                if !specs.is_empty() && agent.has_reported_full_disk() {
                    self.cloud.violations.push(format!("a replica was started on the full disk of {}", agent.name));
                }
                agent::Input::Orders { fence, session, specs, orders }
            }
            Effect::Allowances { session, fence, version, allowances, bookings, .. } => {
                let specs = run_specs(&self.core, agent, allowances.iter().map(|one| (one.app, one.digest)));
                agent::Input::Allowances { fence, session, version, specs, allowances, bookings }
            }
            Effect::TenantLimits { session, table, .. } => {
                agent::Input::TenantLimits { session, table: (*table).clone() }
            }
            Effect::Acknowledge { session, ended, .. } => agent::Input::Acknowledged { session, ended },
            Effect::ReadMetrics { apps, stopped, .. } => {
                agent.assignments.retain(|app, _| !stopped.contains(app));
                return agent.assignments.extend(apps.into_iter().map(|assignment| (assignment.app, assignment)));
            }
            Effect::CloseSession { retry: false, .. } => return drop(self.agents.remove(&node)),
            _ => return agent.disconnect(),
        };
        self.inbox.extend(agent.step(self.now, [input]));
    }

    /// Returns `None` if the leader has failed meanwhile.
    pub fn request(&mut self, request: Request) -> Option<Outcome> {
        self.step(Input::Request {
            token: Token(1),
            by: Requester::Operator("admin".to_owned()),
            key: String::new(),
            request,
        });
        self.reply.take()
    }

    pub fn join(&mut self, name: &str, capacity: Resources, labels: BTreeMap<String, String>) -> Option<NodeId> {
        let request = Request::Join { name: name.to_owned(), machine: name.to_owned(), labels: labels.clone() };
        // An agent tries again.
        let outcome = self.request(request.clone()).or_else(|| self.request(request));
        let Some(Outcome::Node { node }) = outcome else { return None };
        let facts = NodeFacts {
            capacity,
            labels,
            feature_level: bellows_types::feature_level::LATEST,
            has_ingress: true,
            volumes: VolumeReport { room: Bytes(1 << 40), ..VolumeReport::default() },
            ..NodeFacts::default()
        };
        self.agents.insert(node, SimulatedNode::new(self.now, node, name, facts));
        Some(node)
    }

    /// Lets one second pass.
    pub fn advance(&mut self) {
        self.now = self.now + Millis(1_000);
        self.end_second();
    }

    /// Does what happens once a second, for a caller that moves the clock in smaller steps.
    pub fn end_second(&mut self) {
        while let Some((id, result)) = self.cloud.finish_call(self.now) {
            self.step(Input::TaskEnded { id, result });
        }
        for (key, pool) in self.cloud.take_booted(self.now) {
            let agent = self.join(&key, pool.size, pool.labels).and_then(|node| self.agents.get_mut(&node));
            agent.into_iter().for_each(|agent| agent.facts.architecture = pool.architecture);
        }
        for node in self.agents.keys().copied().collect::<Vec<_>>() {
            self.run_agent(node);
        }
        self.step(Input::Tick);
    }

    fn run_agent(&mut self, node: NodeId) {
        let Some(agent) = self.agents.get_mut(&node) else { return };
        let messages = agent.advance(self.now);
        if let Some(session) = agent.session() {
            let readings: Vec<_> =
                agent.assignments.values().flat_map(|one| self.queue.read(self.now, node, one)).collect();
            self.inbox.extend((!readings.is_empty()).then_some(Input::Metrics { node, session, readings }));
            self.inbox.extend(messages);
            return self.run_until_idle();
        }
        self.last_session += 1;
        let (session, name) = (SessionId(self.last_session), agent.name.clone());
        let agent = AgentIdentity { machine: name.clone(), name, ..AgentIdentity::default() };
        self.step(Input::Connecting { node, session, agent, obeyed: Leadership::default() });
        self.step(Input::Traffic { node, session, report: TrafficReport::default() });
    }

    pub fn run(&mut self, seconds: u64) {
        (0..seconds).for_each(|_| self.advance());
    }

    /// Returns after how many seconds the condition held. `None` if it did not within `most`.
    pub fn run_until(&mut self, most: u64, holds: impl Fn(&Self) -> bool) -> Option<u64> {
        (1..=most).find(|_| {
            self.advance();
            holds(self)
        })
    }

    pub fn app(&self, name: &str) -> AppId {
        self.core.view().find_app("default", name).map(|app| app.id).unwrap_or_default()
    }

    /// Returns the wanted replicas of all apps that take no requests, as the agents see it.
    pub fn missing_replicas(&self) -> u32 {
        let mut serving: BTreeMap<AppId, u32> = BTreeMap::new();
        let replicas = self.agents.values().flat_map(SimulatedNode::reports);
        replicas
            .filter(|report| report.ready && !report.parked)
            .for_each(|report| *serving.entry(report.app).or_default() += 1);
        let Some(view) = self.core.view().cluster() else { return u32::MAX };
        view.model.apps.keys().map(|app| view.wanted(*app).saturating_sub(serving.get(app).copied().unwrap_or(0))).sum()
    }
}

fn run_specs(
    core: &Core,
    node: &mut SimulatedNode,
    needed: impl Iterator<Item = (AppId, SpecDigest)>,
) -> Vec<(SpecDigest, agent::RunSpec)> {
    let specs = needed.filter_map(|(app, digest)| Some((digest, crate::chaos::find_spec(core.model(), app, digest)?)));
    specs.map(|(digest, spec)| (digest, node.run_spec(digest, spec))).collect()
}
