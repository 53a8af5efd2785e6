//! A small cluster for tests: one core, fake agents, a log that always commits, and virtual time. The invariants are checked after every
//! step.

pub mod agent;
pub mod app;
pub mod pools;

use std::collections::{BTreeMap, BTreeSet};

use agent::{FakeAgent, FakeReplica};
use bellows_core::effect::{Effect, Event};
use bellows_core::ids::{
    AppId, Generation, Leadership, LogIndex, NodeId, OrderSequence, ReplicaId, SessionId, SpecDigest, Token,
};
use bellows_core::input::{AppTraffic, Input, NodeFacts, Request, Requester, TrafficReport};
use bellows_core::invariants::check;
use bellows_core::model::command::{Command, Outcome};
use bellows_core::state::certificates::PublishedCertificates;
use bellows_core::state::metrics::MetricAssignment;
use bellows_core::task::{HttpChallenge, Task, TaskId};
use bellows_core::{Config, Core, Rules};
use bellows_types::request_totals::{MeteredRequests, RequestTotals};
use bellows_types::time::Timestamp;
use bellows_types::units::{Millis, Resources};

enum Delivery {
    ToLeader(Input),
    ToAgent(NodeId, Effect),
}

pub struct TestCluster {
    pub core: Core,
    pub now: Timestamp,
    pub agents: BTreeMap<NodeId, FakeAgent>,
    pub notices: BTreeMap<NodeId, Vec<bellows_core::state::routes::NodeNotice>>,
    pub tenant_limits: BTreeMap<NodeId, Vec<bellows_types::tenant_limits::TenantLimitsTable>>,
    pub kept_images: BTreeMap<NodeId, Vec<String>>,
    pub certificates: PublishedCertificates,
    /// The latest assignment of each app.
    pub metric_readers: BTreeMap<AppId, (NodeId, SessionId, MetricAssignment)>,
    /// With their version.
    pub challenges: (u64, Vec<HttpChallenge>),
    /// Tasks that have not ended.
    pub tasks: BTreeMap<TaskId, Task>,
    pub events: Vec<Event>,
    /// Refused requests and closed sessions, in words.
    pub notes: Vec<String>,
    pub term: u64,
    pub log: Vec<Command>,
    pub replies: BTreeMap<u64, Outcome>,
    /// All inputs so far, for `assert_replay`.
    pub inputs: Vec<(Timestamp, Input)>,
    /// Nodes that send news, but no heartbeats.
    pub without_heartbeats: BTreeSet<NodeId>,
    queue: BTreeMap<(Timestamp, u64), Delivery>,
    deliveries: u64,
    tokens: u64,
    sessions: u64,
}

const LATENCY: Millis = Millis(5);

impl TestCluster {
    pub fn new(config: Config) -> Self {
        Self::with_rules(
            config,
            Rules { spec_digest: |spec| app::digest(&spec.template.main.image), ..Rules::default() },
        )
    }

    pub fn with_rules(config: Config, rules: Rules) -> Self {
        let mut cluster = Self {
            core: Core::with_rules(config, rules),
            now: Timestamp(1_000_000),
            agents: BTreeMap::new(),
            notices: BTreeMap::new(),
            tenant_limits: BTreeMap::new(),
            kept_images: BTreeMap::new(),
            certificates: Vec::new(),
            metric_readers: BTreeMap::new(),
            challenges: (0, Vec::new()),
            tasks: BTreeMap::new(),
            events: Vec::new(),
            notes: Vec::new(),
            term: 0,
            log: Vec::new(),
            replies: BTreeMap::new(),
            inputs: Vec::new(),
            without_heartbeats: BTreeSet::new(),
            queue: BTreeMap::new(),
            deliveries: 0,
            tokens: 0,
            sessions: 0,
        };
        cluster.elect_leader();
        cluster.run(Millis(10));
        cluster
    }

    pub fn step(&mut self, input: Input) {
        self.inputs.push((self.now, input.clone()));
        let what = format!("{input:?}");
        let effects = self.core.step(self.now, input);
        let violations: Vec<String> = check(&self.core).iter().map(ToString::to_string).collect();
        assert!(violations.is_empty(), "at {} after {what}:\n{}", self.now, violations.join("\n"));
        effects.into_iter().for_each(|effect| self.perform(effect));
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Propose { token, command } => {
                self.log.push(command.clone());
                let index = LogIndex(self.log.len() as u64);
                self.send(Millis(1), Delivery::ToLeader(Input::Committed { index, token, command }));
            }
            Effect::Reply { token, outcome } => {
                if let Outcome::Refused(refusal) = &outcome {
                    self.notes.push(format!("refused: {refusal}"));
                }
                self.replies.insert(token.0, outcome);
            }
            Effect::Unanswered { why, .. } => self.notes.push(format!("unanswered: {why}")),
            Effect::RequestInventory { node, .. } => self.agents.entry(node).or_default().request_inventory(),
            Effect::Notice { node, notice, .. } => self.notices.entry(node).or_default().push(notice),
            Effect::TenantLimits { node, table, .. } => {
                self.tenant_limits.entry(node).or_default().push((*table).clone())
            }
            Effect::KeepImages { node, digests, .. } => drop(self.kept_images.insert(node, digests)),
            Effect::ReadMetrics { node, session, apps, stopped } => {
                self.metric_readers.retain(|app, (reader, ..)| *reader != node || !stopped.contains(app));
                self.metric_readers.extend(apps.into_iter().map(|one| (one.app, (node, session, one))));
            }
            Effect::Assignments { node, apps, .. } => {
                self.agents.entry(node).or_default().facts.proven_apps = apps.into_iter().collect()
            }
            Effect::Revocations { sessions, list } => {
                for (node, _) in sessions {
                    self.agents
                        .get_mut(&node)
                        .filter(|agent| !agent.silent)
                        .into_iter()
                        .for_each(|agent| agent.revocations = list.clone());
                }
            }
            Effect::Certificates(all) => self.certificates = all,
            Effect::Challenges { version, challenges } => self.challenges = (version, challenges),
            Effect::StartTask { id, task } => drop(self.tasks.insert(id, task)),
            Effect::CancelTask { id } => drop(self.tasks.remove(&id)),
            Effect::Event(event) => self.events.push(event),
            Effect::CloseSession { node, ref why, retry, .. } => {
                let retry = if retry { "retry" } else { "permanently" };
                self.notes.push(format!("session of n{} closed ({retry}): {why}", node.0));
                self.send(LATENCY, Delivery::ToAgent(node, effect));
            }
            Effect::Greet { node, .. }
            | Effect::Orders { node, .. }
            | Effect::Acknowledge { node, .. }
            | Effect::Entrances { node, .. }
            | Effect::Allowances { node, .. }
            | Effect::Routes { node, .. }
            | Effect::Probe { node, .. } => self.send(LATENCY, Delivery::ToAgent(node, effect)),
        }
    }

    fn send(&mut self, latency: Millis, delivery: Delivery) {
        self.deliveries += 1;
        self.queue.insert((self.now + latency, self.deliveries), delivery);
    }

    fn send_to_leader(&mut self, input: Input) {
        self.send(LATENCY, Delivery::ToLeader(input));
    }

    /// Advances the time in steps of 10 ms.
    pub fn run(&mut self, length: Millis) {
        let end = self.now + length;
        while self.now < end {
            self.now = self.now + Millis(10);
            self.deliver();
            self.run_agents();
            if self.now.0.is_multiple_of(100) {
                self.step(Input::Tick);
            }
        }
        self.deliver();
    }

    fn deliver(&mut self) {
        while let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= self.now) {
            match entry.remove() {
                Delivery::ToLeader(input) => self.step(input),
                Delivery::ToAgent(node, effect) => self.deliver_to_agent(node, effect),
            }
        }
    }

    fn deliver_to_agent(&mut self, node: NodeId, effect: Effect) {
        let now = self.now;
        let model = self.core.model();
        let declared = |app: AppId, digest: SpecDigest| {
            let app = model.apps.get(&app);
            let mut revisions =
                app.into_iter().flat_map(|app| [Some(&app.current), app.previous.as_ref(), app.last_good.as_ref()]);
            let spec = revisions.find_map(|revision| revision.filter(|revision| revision.digest == digest));
            spec.map(|revision| revision.spec.resources()).unwrap_or_default()
        };
        let Some(agent) = self.agents.get_mut(&node).filter(|agent| !agent.silent) else {
            return;
        };
        match effect {
            Effect::Greet { session, fence, .. } if agent.session == Some(session) && fence >= agent.fence => {
                agent.fence = fence;
                agent.leadership_id = self.core.config().leadership_id;
                agent.restored_unix_ms = self.core.model().restored_at.0;
                self.say_hello(node, session);
            }
            Effect::Orders { session, fence, orders, .. } if agent.session == Some(session) => {
                assert!(fence >= agent.fence, "an order under a lower fence");
                agent.obey(now, orders, &declared);
                let unproven = agent.replicas.values().map(|replica| replica.report.app);
                let unproven: BTreeSet<AppId> = unproven.filter(|app| !agent.facts.proven_apps.contains(app)).collect();
                agent.facts.proven_apps.extend(unproven);
            }
            Effect::Acknowledge { session, ended, .. } if agent.session == Some(session) => {
                let ended = ended.iter().filter_map(|id| agent.replicas.remove(id));
                agent.remembered.extend(ended.map(|replica| replica.report));
            }
            Effect::Allowances { session, version, allowances, bookings, .. } if agent.session == Some(session) => {
                agent.facts.bookings = bookings;
                agent.allowances_version = version;
                let unused = allowances.into_iter().filter(|one| !agent.replicas.contains_key(&one.id));
                agent.allowances = unused.collect();
                agent.unconfirmed = true;
            }
            Effect::Entrances { session, changes, .. } if agent.session == Some(session) => {
                agent.take_published(changes.whole, changes.apps.clone(), &changes.gone);
            }
            Effect::Routes { session, updates, .. } if agent.session == Some(session) => {
                updates.into_iter().for_each(|update| agent.take_routes(update));
            }
            Effect::Probe { session, newcomer, .. } if agent.session == Some(session) => {
                self.send_to_leader(Input::Alive { node, session, newcomer });
            }
            Effect::CloseSession { session, retry, .. } if agent.session == Some(session) => {
                agent.silent |= !retry;
                agent.session = None;
                agent.live = false;
            }
            _ => {}
        }
    }

    fn say_hello(&mut self, node: NodeId, session: SessionId) {
        let now = self.now;
        let Some(agent) = self.agents.get_mut(&node) else {
            return;
        };
        agent.live = true;
        agent.acknowledged = OrderSequence(0);
        agent.facts.allowances.clone_from(&agent.allowances);
        agent.allowances_version = 0;
        let (facts, mut inventory) = (agent.facts.clone(), agent.inventory(now));
        agent.packer = bellows_types::report::ReportPacker::new(&mut inventory);
        let remembered = agent.remembered.clone();
        let (apps, report) = (agent.traffic.keys().copied().collect(), agent.traffic_report());
        let (version, revocations) = (agent.revocations.version, agent.revocations.entries.values().cloned().collect());
        self.send_to_leader(Input::Revocations { node, session, version, revocations });
        self.send_to_leader(Input::Hello { node, session, facts: Box::new(facts), inventory, remembered });
        self.send_to_leader(Input::Subscribe { node, session, apps, dropped: Vec::new() });
        self.send_to_leader(Input::Traffic { node, session, report });
    }

    fn run_agents(&mut self) {
        let (now, nodes) = (self.now, self.agents.keys().copied().collect::<Vec<_>>());
        for node in nodes {
            let Some(agent) = self.agents.get_mut(&node) else {
                continue;
            };
            let news = agent.advance(now);
            if agent.silent {
                continue;
            }
            let Some(session) = agent.session else {
                if now.0.is_multiple_of(500) {
                    self.connect(node);
                }
                continue;
            };
            // The nodes' heartbeats are spread over the second.
            let due = now.0 % 1_000 == u64::from(node.0) * 70 % 1_000;
            let heartbeat = due && !self.without_heartbeats.contains(&node);
            if agent.live && (heartbeat || news) {
                let report = if heartbeat { agent.heartbeat(now) } else { agent.news(now) };
                self.send_to_leader(Input::Report { node, session, report });
            }
        }
    }

    pub fn connect(&mut self, node: NodeId) {
        self.sessions += 1;
        let session = SessionId(self.sessions);
        let Some(agent) = self.agents.get_mut(&node) else {
            return;
        };
        agent.session = Some(session);
        agent.live = false;
        let obeyed =
            Leadership { fence: agent.fence, id: agent.leadership_id, restored_unix_ms: agent.restored_unix_ms };
        let identity = agent.identity();
        self.send_to_leader(Input::Connecting { node, session, agent: identity, obeyed });
    }

    pub fn disconnect(&mut self, node: NodeId) {
        let Some(agent) = self.agents.get_mut(&node) else {
            return;
        };
        agent.live = false;
        if let Some(session) = agent.session.take() {
            self.step(Input::Disconnected { node, session });
        }
    }

    /// Ends the silence of a node.
    pub fn wake(&mut self, node: NodeId) {
        if let Some(agent) = self.agents.get_mut(&node).filter(|agent| agent.silent) {
            (agent.silent, agent.session) = (false, None);
        }
    }

    /// Sets the requests that wait at a node's ingress, and adds arrivals.
    pub fn hold(&mut self, node: NodeId, app: AppId, held: u32, arrivals: u64) {
        self.change_traffic(node, app, |counts| (counts.held, counts.arrivals) = (held, counts.arrivals + arrivals));
    }

    /// Sets the requests of a node's ingress that are in replicas, and its totals.
    pub fn forward(&mut self, node: NodeId, app: AppId, requests: u32, totals: RequestTotals) {
        let metered = MeteredRequests { totals, ..MeteredRequests::default() };
        self.change_traffic(node, app, |counts| (counts.forwarded, counts.metered) = (Some(requests), Some(metered)));
    }

    /// The ingress refuses requests that waited too long.
    pub fn refuse(&mut self, node: NodeId, app: AppId, count: u32) {
        self.change_traffic(node, app, |counts| {
            counts.held -= count;
            counts.refused += u64::from(count);
            counts.last_refusal = Some(("no replica could take it within 10 s".to_owned(), Millis(0)));
        });
    }

    fn change_traffic(&mut self, node: NodeId, app: AppId, change: impl FnOnce(&mut AppTraffic)) {
        let Some(agent) = self.agents.get_mut(&node) else {
            return;
        };
        let subscribed = agent.traffic.contains_key(&app);
        let counts = agent.traffic.entry(app).or_insert(AppTraffic { app, ..AppTraffic::default() });
        change(counts);
        let held = counts.held;
        let report = TrafficReport { apps: vec![counts.clone()], replicas: Vec::new() };
        let started = agent.start_by_allowance(self.now, app, held);
        let Some(session) = agent.session.filter(|_| agent.live && !agent.silent) else {
            return;
        };
        if let Some(report) = started {
            self.send_to_leader(Input::Report { node, session, report });
        }
        if !subscribed {
            self.send_to_leader(Input::Subscribe { node, session, apps: vec![app], dropped: Vec::new() });
        }
        self.send_to_leader(Input::Traffic { node, session, report });
    }

    /// Sets the requests in flight in each replica that the filter accepts. Their owners report them at once.
    pub fn set_in_flight(&mut self, requests: u32, filter: impl Fn(&FakeReplica) -> bool) {
        let now = self.now;
        let mut reports = Vec::new();
        for (node, agent) in &mut self.agents {
            let session = agent.session.filter(|_| agent.live && !agent.silent);
            for (id, replica) in agent.replicas.iter_mut().filter(|(_, replica)| filter(replica)) {
                replica.set_requests(now, requests);
                reports.extend(session.map(|session| (*node, session, *id)));
            }
        }
        for (node, session, id) in reports {
            let report = TrafficReport { apps: Vec::new(), replicas: vec![(id, requests)] };
            self.send_to_leader(Input::Traffic { node, session, report });
        }
    }

    /// Also waits for the next heartbeat.
    pub fn set_disk_full(&mut self, node: NodeId, is_full: bool) {
        self.agents.entry(node).or_default().facts.is_disk_full = is_full;
        self.run(Millis(2_000));
    }

    /// Starts a new term. The leader knows only the declared state.
    pub fn elect_leader(&mut self) {
        self.term += 1;
        self.step(Input::SteppedDown);
        for agent in self.agents.values_mut() {
            (agent.session, agent.live) = (None, false);
        }
        self.queue.retain(|_, delivery| matches!(delivery, Delivery::ToLeader(Input::Committed { .. })));
        self.step(Input::BecameLeader { term: self.term });
    }

    pub fn request(&mut self, request: Request) -> Option<Outcome> {
        self.request_with_key("", request)
    }

    #[track_caller]
    pub fn accept(&mut self, request: Request) {
        let outcome = self.request(request);
        assert!(!matches!(outcome, None | Some(Outcome::Refused(_))), "{outcome:?}");
    }

    pub fn request_with_key(&mut self, key: &str, request: Request) -> Option<Outcome> {
        self.request_by(Requester::Operator("ann".to_owned()), key, request)
    }

    pub fn request_by(&mut self, by: Requester, key: &str, request: Request) -> Option<Outcome> {
        self.tokens += 1;
        let token = self.tokens;
        self.step(Input::Request { token: Token(token), by, key: key.to_owned(), request });
        self.run(Millis(10));
        self.replies.remove(&token)
    }

    pub fn join(&mut self, name: &str, capacity: Resources, labels: BTreeMap<String, String>) -> NodeId {
        self.join_as(name, NodeFacts { capacity, labels, ..NodeFacts::default() })
    }

    /// Fills in the facts that all test agents share.
    pub fn join_as(&mut self, name: &str, facts: NodeFacts) -> NodeId {
        let machine = format!("machine-{name}");
        let request = Request::Join { name: name.to_owned(), machine: machine.clone(), labels: facts.labels.clone() };
        let node = match self.request(request) {
            Some(Outcome::Node { node }) => node,
            other => panic!("{name} could not join: {other:?}"),
        };
        let (boot, version, ingress) = ("boot-1".to_owned(), "test".to_owned(), format!("{name}:7071"));
        let volumes = bellows_types::volume::VolumeReport { room: bellows_types::Bytes(1 << 40), ..Default::default() };
        let facts = NodeFacts {
            volumes,
            boot,
            version,
            ingress,
            feature_level: bellows_types::feature_level::LATEST,
            has_ingress: true,
            ..facts
        };
        let (name, start_takes) = (name.to_owned(), Millis(200));
        let agent = FakeAgent { name, machine, instance: 1, facts, start_takes, ..FakeAgent::default() };
        self.agents.insert(node, agent);
        self.connect(node);
        self.run(Millis(20));
        node
    }

    pub fn app(&self, name: &str) -> AppId {
        self.core.view().find_app("default", name).map_or(AppId(0), |app| app.id)
    }

    pub fn generation(&self, name: &str) -> Generation {
        self.core.view().find_app("default", name).map_or(Generation(0), |app| app.generation)
    }

    /// Returns the replicas that the agents run.
    pub fn running(&self, app: AppId) -> Vec<ReplicaId> {
        let replicas = self.agents.values().flat_map(|agent| agent.replicas.values());
        let running = replicas.filter(|replica| replica.report.app == app && replica.is_running());
        running.map(|replica| replica.report.id).collect()
    }

    /// The same inputs lead to the same state, to the byte.
    pub fn assert_replay(&self) {
        let mut again = Core::with_rules(self.core.config().clone(), *self.core.rules());
        for (now, input) in &self.inputs {
            again.step(*now, input.clone());
        }
        let text = |core: &Core| serde_json::to_string(core).expect("a core is plain data");
        assert!(text(&self.core) == text(&again), "a replay of the same inputs led to another state");
    }
}
