//! Clients that apply, scale and remove apps, and drain, remove and join nodes. There is one pending request for each
//! app and node. It is repeated with the same idempotency key until it is answered.

use super::event::{ClientResponse, ControllerIndex, ServerIndex, SimulationEvent};
use super::simulation::Simulation;
use crate::random::RandomStream;
use bellows_core::effect::{Event, EventKind};
use bellows_core::ids::{AppId, Generation};
use bellows_core::input::Request;
use bellows_core::model::command::{NodeState, Outcome};
use bellows_types::app::{
    AppSpec, Autoscaling, Constraint, ConstraintOperator, DisconnectPolicy, Port, Protocol, ReplicaLimits, Scale,
    ScalingPolicy, Spread, WhenFull,
};
use bellows_types::time::Timestamp;
use bellows_types::units::{Bytes, CpuMilli, Millis, Permille, Resources};
use std::collections::BTreeMap;

/// Number of apps.
const SLOTS: usize = 8;

/// The app that is scaled by a policy.
const ELASTIC_SLOT: usize = 7;

/// Most replicas of a request. 20 x 1.5 + 10 x 0.4 CPUs = 34 CPUs, of about 80 on 50 servers.
const MAX_REPLICAS: u64 = 20;

/// A request without a response is repeated after this long.
const PATIENCE_MS: u64 = 3_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RequestTarget {
    App(usize),
    Server(ServerIndex),
    /// A request of the workload with data, by its number.
    Data(usize),
    Jobs,
    Access,
}

#[derive(Clone, Debug)]
pub(crate) struct ClientRequest {
    pub(crate) subject: RequestTarget,
    request: Request,
    key: String,
    attempt: u32,
    controller: ControllerIndex,
    pub(crate) done: bool,
}

/// The last acknowledged change of an app.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AcknowledgedApp {
    pub(crate) app: AppId,
    pub(crate) generation: Generation,
    pub(crate) replicas: ExpectedReplicas,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpectedReplicas {
    /// The app was removed.
    None,
    Declared(u32),
    /// The policy may choose any count between these.
    Between(u32, u32),
}

impl ExpectedReplicas {
    pub(crate) fn allow(self, count: u32) -> bool {
        match self {
            Self::None => count == 0,
            Self::Declared(replicas) => count == replicas,
            Self::Between(least, most) => (least..=most).contains(&count),
        }
    }

    fn of(request: &Request) -> Self {
        match request {
            Request::Scale { replicas, .. } => Self::Declared(*replicas),
            Request::Apply { apps, .. } => match &apps[0].spec.scale {
                Scale::Fixed { replicas } => Self::Declared(*replicas),
                Scale::Auto(elastic) => Self::Between(elastic.min, elastic.max),
            },
            _ => Self::None,
        }
    }
}

pub(crate) struct ClientWorkload {
    random: RandomStream,
    pub(crate) accounts: super::accounts::AccountWorkload,
    pub(crate) requests: Vec<ClientRequest>,
    /// The request without a response for each target.
    pub(crate) open: BTreeMap<RequestTarget, usize>,
    /// The last response for each app.
    pub(crate) declared: Vec<Option<AcknowledgedApp>>,
    revision: Vec<u32>,
    leader: ControllerIndex,
    to_join: Vec<ServerIndex>,
    draining: Vec<ServerIndex>,
    pub(crate) removed_servers: Vec<ServerIndex>,
}

impl ClientWorkload {
    pub(crate) fn new(seed: u64, nodes: u32) -> Self {
        Self {
            random: RandomStream::new(seed, "people"),
            requests: Vec::new(),
            accounts: super::accounts::AccountWorkload::new(seed),
            open: BTreeMap::new(),
            declared: vec![None; SLOTS],
            revision: vec![0; SLOTS],
            leader: 0,
            to_join: (0..nodes as usize).rev().collect(),
            draining: Vec::new(),
            removed_servers: Vec::new(),
        }
    }

    pub(crate) fn is_about_to_join(&self, server: ServerIndex) -> bool {
        self.to_join.contains(&server)
    }
}

/// Builds the spec of an app. Resources and placement rules depend on the app, image and digest on the revision.
pub(crate) fn spec_of(slot: usize, revision: u32, replicas: u32) -> AppSpec {
    let cpu = [100, 200, 400, 150, 250, 100, 300, 400][slot];
    let zone = |zone: &str| Constraint {
        label: "zone".to_owned(),
        operator: ConstraintOperator::In,
        values: vec![zone.to_owned(), "b".to_owned()],
    };
    let spread = Spread { by: "zone".to_owned(), max_skew: 1, when_full: WhenFull::Relax };
    AppSpec {
        name: format!("app-{slot}"),
        tenant: "default".to_owned(),
        scale: if slot == ELASTIC_SLOT { elastic() } else { Scale::Fixed { replicas } },
        stop_grace: Millis(2_000),
        drain_deadline: Millis(6_000),
        constraints: if slot == 3 { vec![zone("a")] } else { Vec::new() },
        spread: (slot == 4 || slot == 5).then_some(spread),
        max_per_node: match slot {
            1 => Some(1),
            5 => Some(2),
            _ => None,
        },
        ..AppSpec::default()
    }
    .with_image(format!("image-{slot}:{revision}"))
    .with_resources(Resources { cpu: CpuMilli(cpu), memory: Bytes(cpu << 20) })
    .with_ports(if slot.is_multiple_of(2) {
        vec![Port { name: "http".to_owned(), port: 80, protocol: Protocol::Http, proxy_protocol: false }]
    } else {
        Vec::new()
    })
    .with_template(|template| {
        template.main.image_digest = format!("sha256:{:064x}", slot as u64 * 1_000 + u64::from(revision));
        template.main.limits = ReplicaLimits {
            processes: 100,
            scratch: Bytes(64 << 20),
            log: Bytes(16 << 20),
            ..ReplicaLimits::default()
        };
        template.on_disconnect =
            if slot == 6 { DisconnectPolicy::StopAfter(Millis(8_000)) } else { DisconnectPolicy::KeepRunning };
    })
}

/// Scales by CPU: busy replicas cause more of them, idle ones are removed down to one.
fn elastic() -> Scale {
    let policies = vec![ScalingPolicy::Cpu { target: Permille(500) }];
    Scale::Auto(Autoscaling {
        min: 1,
        max: 10,
        idle_grace: Millis(5_000),
        auto_idle_grace: false,
        spare: 0,
        policies,
        up: None,
        down: None,
        standby: Default::default(),
        metrics: Vec::new(),
        schedule: Vec::new(),
    })
}

impl Simulation {
    /// Sends the next request or creates work for some replicas.
    pub(crate) fn next_client_action(&mut self) {
        if let Some(server) = self.clients.to_join.pop() {
            self.join_server(server);
            return self.schedule_in(20, SimulationEvent::ClientAction);
        }
        if !self.faults_active() || self.has_data() || self.has_traffic() {
            return;
        }
        match self.clients.random.below(100) {
            0..80 if self.has_jobs() => self.change_jobs(),
            0..80 => self.change_app(),
            80..90 => self.change_drain(),
            90..92 => self.remove_server(),
            _ => self.create_work(),
        }
        let pause = self.clients.random.between(100, 1_500);
        self.schedule_in(pause, SimulationEvent::ClientAction);
    }

    pub(crate) fn join_server(&mut self, server: ServerIndex) {
        let known = &self.servers[server];
        let (name, machine, labels) = (known.name.clone(), known.identity.clone(), known.labels());
        self.request(RequestTarget::Server(server), Request::Join { name, machine, labels });
    }

    fn change_app(&mut self) {
        let random = &mut self.clients.random;
        let (slot, replicas) = (random.below(SLOTS as u64) as usize, random.between(0, MAX_REPLICAS) as u32);
        let draw = random.below(100);
        if self.clients.open.contains_key(&RequestTarget::App(slot)) {
            return;
        }
        let declared = self.clients.declared[slot].as_ref();
        let Some(declared) = declared.filter(|declared| declared.replicas != ExpectedReplicas::None) else {
            return self.apply(slot, replicas, "apps applied");
        };
        let expected = draw.is_multiple_of(3).then_some(declared.generation);
        let (tenant, name) = ("default".to_owned(), format!("app-{slot}"));
        match draw {
            0..75 if slot != ELASTIC_SLOT => {
                self.counts.count("apps scaled");
                self.request(RequestTarget::App(slot), Request::Scale { tenant, name, replicas, expected });
            }
            0..92 => self.apply(slot, replicas, "revisions applied"),
            _ => {
                self.counts.count("apps removed");
                self.request(RequestTarget::App(slot), Request::Remove { tenant, name, expected });
            }
        }
    }

    fn apply(&mut self, slot: usize, replicas: u32, what: &'static str) {
        self.counts.count(what);
        // Some changes of the standby policy come without a release.
        let is_same = slot == ELASTIC_SLOT && self.standby.is_drawn && self.standby.random.permille(600);
        self.clients.revision[slot] += u32::from(!is_same);
        let spec = self.standby.with_policy(spec_of(slot, self.clients.revision[slot], replicas));
        self.request(RequestTarget::App(slot), Request::apply([spec]));
    }

    /// Drains or removes at most a tenth of the servers, so that the declared replicas always fit.
    fn change_drain(&mut self) {
        let clients = &mut self.clients;
        let again = clients.draining.len() >= self.servers.len() / 10 || clients.random.permille(400);
        if again && !clients.draining.is_empty() {
            let place = clients.random.below(clients.draining.len() as u64) as usize;
            let server = clients.draining[place];
            if !clients.open.contains_key(&RequestTarget::Server(server)) {
                clients.draining.remove(place);
                return self.set_node_state(server, NodeState::Active);
            }
            return;
        }
        let Some(server) = self.random_joined_server() else { return };
        self.clients.draining.push(server);
        self.counts.count("nodes drained");
        let deadline = Timestamp(self.now + self.clients.random.between(2_000, 20_000));
        self.set_node_state(server, NodeState::Draining { deadline });
    }

    fn random_joined_server(&mut self) -> Option<ServerIndex> {
        let server = self.clients.random.below(self.servers.len() as u64) as usize;
        let free =
            !self.clients.open.contains_key(&RequestTarget::Server(server)) && !self.clients.draining.contains(&server);
        let known = &self.servers[server];
        (free && known.node.is_some() && !known.removed).then_some(server)
    }

    pub(crate) fn set_node_state(&mut self, server: ServerIndex, state: NodeState) {
        let node = self.servers[server].name.clone();
        self.request(RequestTarget::Server(server), Request::SetNodeState { node, state });
    }

    /// Switches a server off for good and removes its node.
    fn remove_server(&mut self) {
        if self.clients.removed_servers.len() >= self.servers.len() / 10 {
            return;
        }
        let Some(server) = self.random_joined_server() else { return };
        self.counts.count("nodes removed for good");
        self.clients.removed_servers.push(server);
        self.crash_server(server);
        self.servers[server].removed = true;
        let node = self.servers[server].name.clone();
        self.request(RequestTarget::Server(server), Request::RemoveNode { node });
    }

    fn create_work(&mut self) {
        for _ in 0..5 {
            let server = self.clients.random.below(self.servers.len() as u64) as usize;
            let running = self.servers[server].runtime.running();
            let until = super::runtime::busy_until(self.now, &mut self.clients.random);
            if let Some(attempt) = self.clients.random.pick(&running) {
                self.counts.count("replicas got work");
                self.servers[server].runtime.set_busy(attempt, until);
            }
        }
    }

    pub(crate) fn request(&mut self, subject: RequestTarget, request: Request) {
        let number = self.clients.requests.len();
        let controller = self.clients.leader;
        let key = format!("key-{number}");
        self.clients.requests.push(ClientRequest { subject, request, key, attempt: 0, controller, done: false });
        self.clients.open.insert(subject, number);
        self.send_request(number);
    }

    fn send_request(&mut self, number: usize) {
        let request = &mut self.clients.requests[number];
        request.attempt += 1;
        let (attempt, controller) = (request.attempt, request.controller);
        if attempt > 1 {
            self.counts.count("requests repeated");
        }
        self.schedule_in(PATIENCE_MS, SimulationEvent::RequestTimeout { request: number, attempt });
        if self.network.blocked(self.client_endpoint(), self.controller_endpoint(controller)) {
            return;
        }
        let delay = self.delay();
        self.schedule_in(delay, SimulationEvent::Request { request: number, attempt, controller });
    }

    pub(crate) fn request_arrives(&mut self, number: usize, attempt: u32, controller: ControllerIndex) {
        if !self.controllers[controller].up() {
            return;
        }
        let request = &self.clients.requests[number];
        let (key, request) = (request.key.clone(), request.request.clone());
        self.submit_request(controller, (number, attempt), key, request);
    }

    pub(crate) fn request_timed_out(&mut self, number: usize, attempt: u32) {
        let request = &self.clients.requests[number];
        if !request.done && request.attempt == attempt {
            self.retry_elsewhere(number);
        }
    }

    fn retry_elsewhere(&mut self, number: usize) {
        let controllers = self.controllers.len();
        let request = &mut self.clients.requests[number];
        request.controller = (request.controller + 1) % controllers;
        self.send_request(number);
    }

    pub(crate) fn receive_response(&mut self, number: usize, attempt: u32, answer: ClientResponse) {
        let request = &self.clients.requests[number];
        if request.done {
            return;
        }
        match answer {
            ClientResponse::Decided(outcome) => {
                self.clients.leader = request.controller;
                self.clients.requests[number].done = true;
                let subject = self.clients.requests[number].subject;
                self.clients.open.remove(&subject);
                self.event_log.note(self.now, "answered", number as u64, u64::from(attempt));
                self.record_outcome(number, subject, outcome);
            }
            // Retries at another controller after a pause. Responses to earlier attempts are ignored.
            ClientResponse::Undecided if request.attempt == attempt => {
                let pause = self.clients.random.between(50, 300);
                self.schedule_in(pause, SimulationEvent::RequestTimeout { request: number, attempt });
            }
            ClientResponse::Undecided => {}
        }
    }

    fn record_outcome(&mut self, number: usize, subject: RequestTarget, outcome: Outcome) {
        match (subject, outcome) {
            (RequestTarget::App(slot), Outcome::App { app, generation, .. }) => {
                let replicas = ExpectedReplicas::of(&self.clients.requests[number].request);
                self.check_answer(slot, app, generation);
                self.clients.declared[slot] = Some(AcknowledgedApp { app, generation, replicas });
                self.release_acknowledged();
            }
            (RequestTarget::Server(server), Outcome::Node { node }) if !self.servers[server].removed => {
                self.servers[server].node = Some(node);
                self.start_agent(server);
            }
            // The first user is refused until all nodes have reported.
            (RequestTarget::Access, Outcome::Refused(_)) if !self.clients.accounts.has_user => {}
            (RequestTarget::Access, outcome) if !matches!(outcome, Outcome::Refused(_)) => {
                self.clients.accounts.has_user = true;
                self.counts.count("users and quotas changed");
            }
            (_, Outcome::Refused(refusal)) if refusal.to_string().contains("quota exceeded") => {
                self.counts.count("requests above the quota")
            }
            (_, Outcome::Refused(_)) if self.has_data() => self.counts.count("requests about data refused"),
            (_, Outcome::Refused(refusal)) => self.check_refusal(number, &refusal),
            _ => {}
        }
    }

    /// Ends all work, so that the elastic app can settle.
    pub(crate) fn stop_work(&mut self) {
        for server in 0..self.servers.len() {
            for attempt in self.servers[server].runtime.running() {
                let now = self.now;
                self.servers[server].runtime.set_busy(attempt, now);
            }
        }
    }
}

/// Kinds of operations as events name them, and their names in the counts.
const OPERATIONS: [(&str, &str); 6] = [
    ("(volume move", "event: volume moved"),
    ("(volume restore", "event: volume restored"),
    ("(volume adoption", "event: older data adopted"),
    ("(drain", "event: node drained with volumes"),
    ("(secret rollout", "event: secret rolled out"),
    ("(key rotation", "event: key rotated"),
];

pub(crate) fn describe_event(event: &Event) -> String {
    let app = event.app.map(|app| format!(" {app}"));
    let replica = event.replica.map(|replica| format!(" {replica}"));
    let node = event.node.map(|node| format!(" {node}"));
    let subject: String = [app, replica, node].into_iter().flatten().collect();
    format!("{:?}{subject}: {}", event.kind, event.reason.text)
}

/// Returns the name of this kind of event in the counts.
pub(crate) fn event_name(event: &Event) -> &'static str {
    let (code, text) = (event.reason.code.as_str(), &event.reason.text);
    let succeeded = OPERATIONS.iter().find(|(kind, _)| code == "operation_succeeded" && text.contains(kind));
    if let Some((_, name)) = succeeded {
        return name;
    }
    match event.kind {
        EventKind::ClusterChanged if code == "operation_failed" => "event: operation failed",
        EventKind::ClusterChanged if code == "operation_cancelled" => "event: operation cancelled",
        EventKind::ClusterChanged if text.contains("found again") => "event: volume returned with its server",
        EventKind::ClusterChanged if text.contains("adopted") => "event: newer data adopted",
        EventKind::Certificate if code == "certificate_issued" => "event: certificate issued",
        EventKind::Certificate if code == "certificate_failed" => "event: certificate order failed",
        EventKind::Certificate => "event: certificate",
        EventKind::Run if code == "run_succeeded" => "event: run succeeded",
        EventKind::Run if code == "run_failed" => "event: run failed",
        EventKind::Run => "event: run",
        EventKind::Metric => "event: metric",
        EventKind::AppChanged => "event: app changed",
        EventKind::Scaled if code == "at_quota" => "event: at quota",
        EventKind::Refused if code == "not_assigned" => "event: replica without a proof",
        EventKind::Scaled => "event: scaled",
        EventKind::Placed => "event: placed",
        EventKind::Unplaced => "event: unplaced",
        EventKind::Started => "event: started",
        EventKind::Ready => "event: ready",
        EventKind::Unready => "event: unready",
        EventKind::Unhealthy => "event: unhealthy",
        EventKind::Restarted => "event: restarted",
        EventKind::Parked => "event: parked",
        EventKind::Unparked => "event: unparked",
        EventKind::Stopping => "event: stopping",
        EventKind::Ended => "event: ended",
        EventKind::Refused => "event: refused",
        EventKind::NodeChanged => "event: node changed",
        EventKind::NodeLost => "event: node lost",
        EventKind::NodeReturned => "event: node returned",
        EventKind::Orphan => "event: orphan",
        EventKind::Leader => "event: leader",
        EventKind::ImageChanged => "event: image changed",
        EventKind::Rollout => "event: rollout",
        EventKind::Brake => "event: brake",
        EventKind::ClusterChanged => "event: cluster changed",
    }
}
