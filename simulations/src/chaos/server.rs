//! One server with its agent: decision code, journal and connection. It runs the loop of the live agent in virtual
//! time.

use super::InjectedBug;
use super::agent_faults::OrderDelivery;
use super::data::SimulatedDisk;
use super::event::{ServerIndex, SimulationEvent};
use super::network::{StreamEnd, StreamIndex, ToAgent, ToController};
use super::runtime::SimulatedRuntime;
use super::simulation::Simulation;
use super::traffic::SimulatedIngress;
use crate::random::RandomStream;
use bellows_agent_core as agent;
use bellows_core as core;
use bellows_types::report::ReportPacker;
use std::collections::BTreeMap;

/// A live agent reports every second, plus or minus a tenth.
const BEAT_MS: (u64, u64) = (900, 1_100);

/// After this long without a greeting an agent tries the next controller.
const GREETING_PATIENCE_MS: u64 = 2_000;

/// Longer journals are compacted at the next start.
const JOURNAL_RECORDS: usize = 400;

pub(crate) struct SimulatedServer {
    pub(crate) name: String,
    /// The random identity that the agent created.
    pub(crate) identity: String,
    pub(crate) zone: &'static str,
    pub(crate) capacity: bellows_types::units::Resources,
    /// Set once it has joined.
    pub(crate) node: Option<core::ids::NodeId>,
    pub(crate) removed: bool,
    /// Whether the server has power.
    pub(crate) on: bool,
    /// Number of boots.
    pub(crate) boot: u64,
    pub(crate) agent: Option<agent::AgentCore>,
    /// Number of times that the agent's process was started.
    pub(crate) life: u64,
    pub(crate) journal: Vec<agent::Record>,
    /// Number of records that survive a power cut.
    pub(crate) durable: usize,
    pub(crate) last_contact: u64,
    pub(crate) stream: Option<StreamIndex>,
    /// Sequence of the last order that the agent received in its live session.
    pub(crate) last_order: u64,
    target: usize,
    pub(super) wake_at: u64,
    pub(crate) runtime: SimulatedRuntime,
    pub(crate) ingress: SimulatedIngress,
    /// Survives a power cut.
    pub(crate) disk: SimulatedDisk,
    /// The apps that it can prove to a leader.
    pub(crate) proofs: std::collections::BTreeSet<agent::AppId>,
    /// The latest list that its agent has accepted.
    pub(crate) bookings: Vec<bellows_types::capacity::AppBooking>,
    /// For a server of a pool: the provider has created it, and has not deleted it.
    pub(crate) exists: bool,
    pub(crate) stale_until: u64,
    last_load: agent::NodeUsage,
    last_load_at: u64,
}

impl SimulatedServer {
    pub(crate) fn draw_capacity(seed: u64, number: u32) -> agent::Resources {
        let mut random = RandomStream::new(seed, &format!("site {number}"));
        let cpu = random.pick(&[600, 1_000, 2_000, 3_000]).unwrap_or(1_000);
        agent::Resources { cpu: agent::CpuMilli(cpu), memory: agent::Bytes(cpu << 20) }
    }

    pub(crate) fn new(seed: u64, number: u32, capacity: agent::Resources) -> Self {
        Self {
            name: format!("server-{number}"),
            identity: format!("identity-{seed}-{number}"),
            zone: ["a", "b", "c"][number as usize % 3],
            capacity,
            node: None,
            removed: false,
            on: true,
            boot: 1,
            agent: None,
            life: 0,
            journal: Vec::new(),
            durable: 0,
            last_contact: 0,
            stream: None,
            last_order: 0,
            proofs: Default::default(),
            target: number as usize,
            wake_at: u64::MAX,
            runtime: SimulatedRuntime::default(),
            ingress: SimulatedIngress::default(),
            disk: SimulatedDisk::default(),
            bookings: Vec::new(),
            exists: false,
            stale_until: 0,
            last_load: agent::NodeUsage::default(),
            last_load_at: 0,
        }
    }

    pub(crate) fn labels(&self) -> BTreeMap<String, String> {
        BTreeMap::from([("zone".to_owned(), self.zone.to_owned())])
    }

    /// Converts simulation time to this agent's clock. Each process of the agent has a clock that is hours ahead of or
    /// behind the last one, as if the server's date had been changed. Within one process the clock does not jump, like
    /// that of the live agent.
    pub(crate) fn clock(&self, world_ms: u64) -> agent::Timestamp {
        const HOUR_MS: u64 = 3_600_000;
        agent::Timestamp(world_ms + self.life * 7 % 5 * 5 * HOUR_MS)
    }

    fn agent_identity(&self) -> core::input::AgentIdentity {
        core::input::AgentIdentity {
            machine: self.identity.clone(),
            name: self.name.clone(),
            boot: self.boot_id(),
            instance: format!("{}#{}", self.name, self.life),
        }
    }

    pub(super) fn boot_id(&self) -> String {
        format!("boot-{}", self.boot)
    }

    pub(super) fn facts(&self) -> core::input::NodeFacts {
        core::input::NodeFacts {
            boot: self.boot_id(),
            capacity: self.capacity,
            architecture: Default::default(),
            is_disk_full: false,
            labels: self.labels(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ingress: "link".to_owned(),
            allowances: Vec::new(),
            bookings: Vec::new(),
            feature_level: bellows_types::feature_level::LATEST,
            has_ingress: true,
            volumes: self.disk.report(),
            specs: Vec::new(),
            proven_apps: self.proofs.iter().copied().collect(),
            ports: self.ports(),
        }
    }

    /// Each start of the agent has another port for its metrics.
    pub(crate) fn ports(&self) -> core::input::NodePorts {
        let reserved = vec![9_400 + (self.life % 100) as u16];
        core::input::NodePorts { http: vec![8080], tls: Vec::new(), on_demand_tls: Some(8443), reserved }
    }
}

impl Simulation {
    fn agent_config(&self, index: ServerIndex) -> agent::AgentCoreConfig {
        // Without allowances and wakes, the leader's bookkeeping alone must prevent overcommitment.
        let is_checked =
            (self.has_traffic() || self.standby.is_drawn) && self.options.injected_bug != InjectedBug::WakeWithoutRoom;
        let capacity = is_checked.then_some(self.servers[index].capacity);
        agent::AgentCoreConfig { capacity, ..agent::AgentCoreConfig::default() }
    }

    pub(crate) fn start_agent(&mut self, index: ServerIndex) {
        let config = self.agent_config(index);
        if self.servers[index].agent.is_none() {
            self.lose_unheld_layers(index);
        }
        let held = self.held_replicas(index);
        let server = &mut self.servers[index];
        if server.agent.is_some() || !server.on || server.removed || server.node.is_none() {
            return;
        }
        self.event_log.note(self.now, "agent starts", index as u64, server.life);
        let mut agent_core = agent::AgentCore::new(config);
        let records = server.journal.clone();
        let found = server.runtime.found(|at| server.clock(at), |attempt| self.traffic.is_starting(attempt));
        let (heard, boot) = (server.clock(server.last_contact), server.boot_id());
        let adopted = agent::Input::Adopted { records, found, held, last_contact: heard, boot };
        let effects = agent_core.step(server.clock(self.now), adopted);
        if server.journal.len() > JOURNAL_RECORDS {
            server.journal = agent_core.records();
            server.durable = server.journal.len();
        }
        server.wake_at = u64::MAX;
        // A new process starts with the first address of its list, not with the last leader.
        server.target = index;
        server.agent = Some(agent_core);
        let life = server.life;
        self.perform_agent_effects(index, effects);
        let (dial, beat) = (self.agent_random.between(1, 300), self.agent_random.between(1, BEAT_MS.1));
        self.schedule_in(dial, SimulationEvent::Connect { server: index, life });
        self.schedule_in(beat, SimulationEvent::Heartbeat { server: index, life });
    }

    /// Ends the agent's process. Its replicas keep running.
    pub(crate) fn crash_agent(&mut self, index: ServerIndex) {
        let server = &mut self.servers[index];
        if server.agent.take().is_none() {
            return;
        }
        server.life += 1;
        server.runtime.abort_launches();
        self.invariants.restarted(index);
        self.lose_ingress(index);
        let server = &mut self.servers[index];
        if let Some(stream) = server.stream.take() {
            self.close_stream(stream, StreamEnd::Agent);
        }
    }

    /// Cuts the power: all processes end, and a random part of the journal that was not synced is lost.
    pub(crate) fn crash_server(&mut self, index: ServerIndex) {
        self.crash_agent(index);
        let unsynced = (self.servers[index].journal.len() - self.servers[index].durable) as u64;
        let kept = self.disk_random.between(0, unsynced) as usize;
        let server = &mut self.servers[index];
        server.journal.truncate(server.durable + kept);
        server.durable = server.journal.len();
        server.on = false;
        server.boot += 1;
        server.runtime = SimulatedRuntime::default();
        self.end_programs_on(index);
        self.invariants.rebooted(index);
    }

    pub(crate) fn boot(&mut self, index: ServerIndex) {
        let server = &mut self.servers[index];
        if server.on || server.removed {
            return;
        }
        server.on = true;
        self.event_log.note(self.now, "server boots", index as u64, server.boot);
        self.start_agent(index);
    }

    pub(crate) fn connect(&mut self, index: ServerIndex, life: u64) {
        let server = &self.servers[index];
        let Some(agent_core) = server.agent.as_ref().filter(|_| server.life == life && server.stream.is_none()) else {
            return;
        };
        let (agent, obeyed) = (server.agent_identity(), agent_core.leadership());
        let controller = server.target % self.controllers.len();
        let stream = self.open_stream(index, controller);
        self.servers[index].stream = Some(stream);
        self.send_up(stream, ToController::Connecting { agent, obeyed });
        self.schedule_in(GREETING_PATIENCE_MS, SimulationEvent::GreetingTimeout { stream });
    }

    pub(crate) fn greeting_timed_out(&mut self, stream: StreamIndex) {
        let index = self.streams[stream].server;
        let waiting = self.servers[index].stream == Some(stream) && !self.streams[stream].greeted;
        if waiting {
            self.close_stream(stream, StreamEnd::Agent);
            self.connect_to_next(index);
        }
    }

    pub(crate) fn agent_lost_stream(&mut self, stream: StreamIndex) {
        let index = self.streams[stream].server;
        let server = &self.servers[index];
        if server.stream != Some(stream) || server.life != self.streams[stream].server_life {
            return;
        }
        let session = agent::SessionId(self.streams[stream].session);
        self.connect_to_next(index);
        self.agent(index, [agent::Input::Disconnected { session }]);
    }

    pub(super) fn connect_to_next(&mut self, index: ServerIndex) {
        let pause = self.agent_random.between(50, 800);
        let server = &mut self.servers[index];
        server.stream = None;
        server.target += 1;
        let life = server.life;
        self.schedule_in(pause, SimulationEvent::Connect { server: index, life });
    }

    pub(crate) fn receive_from_controller(&mut self, stream: StreamIndex, message: &ToAgent) {
        let index = self.streams[stream].server;
        let current = self.servers[index].stream == Some(stream);
        if current {
            self.servers[index].last_contact = self.now;
        }
        match message.clone() {
            // The agent has given this stream up.
            ToAgent::Greeting { .. } if !current => {}
            ToAgent::Greeting { leadership, session } => {
                self.servers[index].last_order = 0;
                self.agent(index, [agent::Input::Greeting { leadership, session }]);
            }
            ToAgent::Orders { fence, session, specs, orders } => {
                if !current {
                    self.counts.count("orders received after their session ended");
                }
                self.check_delivery(index, fence, session);
                self.servers[index].proofs.extend(orders.iter().filter_map(super::accounts::started_app));
                let input = self.with_agent_faults(index, OrderDelivery { fence, session, specs, orders });
                self.agent(index, [input]);
                self.invariants.delivered();
            }
            ToAgent::Routes(updates) if current => self.receive_routes(index, updates),
            ToAgent::Entrances { whole, apps, gone } if current => self.receive_entrances(index, whole, apps, gone),
            ToAgent::Routes(_) | ToAgent::Entrances { .. } => {}
            ToAgent::Assignments(apps) if current => self.servers[index].proofs = apps.into_iter().collect(),
            ToAgent::Assignments(_) => {}
            ToAgent::Allowances { fence, session, version, specs, allowances, mut bookings } => {
                if self.servers[index].agent.as_ref().is_some_and(|agent| agent.session() == Some(session)) && current {
                    self.servers[index].bookings.clone_from(&bookings);
                }
                if self.options.injected_bug == InjectedBug::HideBookings {
                    bookings.clear();
                }
                self.servers[index].proofs.extend(allowances.iter().map(|one| one.app));
                self.agent(index, [agent::Input::Allowances { fence, session, version, specs, allowances, bookings }]);
            }
            ToAgent::TenantLimits { session, table } if current => {
                self.agent(index, [agent::Input::TenantLimits { session, table }])
            }
            ToAgent::TenantLimits { .. } => {}
            ToAgent::Acknowledged { session, ended } => {
                self.agent(index, [agent::Input::Acknowledged { session, ended }])
            }
            ToAgent::RequestInventory => {
                self.streams[stream].packer.iter_mut().for_each(ReportPacker::request_inventory)
            }
            ToAgent::Probe { newcomer } => self.send_up(stream, ToController::Alive { newcomer }),
        }
    }

    pub(crate) fn send_heartbeat(&mut self, index: ServerIndex, life: u64) {
        let server = &self.servers[index];
        let Some(agent_core) = server.agent.as_ref().filter(|_| server.life == life) else { return };
        let attempts: Vec<_> = agent_core.running_attempts().collect();
        let samples = attempts.into_iter().map(|attempt| self.read_counters(index, attempt)).collect();
        let load = self.read_load(index);
        let next = self.agent_random.between(BEAT_MS.0, BEAT_MS.1);
        self.schedule_in(next, SimulationEvent::Heartbeat { server: index, life });
        let inputs = self.sample_inputs(index, samples);
        let mut seen = load;
        if self.options.injected_bug == InjectedBug::HideMemoryUse {
            seen.used.memory = agent::Bytes(0);
        }
        self.agent(index, inputs.into_iter().chain([agent::Input::Heartbeat { load: seen }]));
        self.check_memory_pressure(index, &load);
        self.change_access();
    }

    /// Adds what the ingress knows of each replica, as the live agent does.
    pub(crate) fn sample_inputs(
        &self,
        index: ServerIndex,
        samples: Vec<agent::input::ReplicaSample>,
    ) -> Vec<agent::Input> {
        let server = &self.servers[index];
        let requests = samples.iter().filter(|_| self.has_traffic()).filter_map(|sample| {
            let app = server.agent.as_ref()?.app_of(sample.replica)?;
            let requests = server.ingress.in_flight(app, sample.replica);
            Some(agent::Input::Requests { replica: sample.replica, requests })
        });
        let mut inputs: Vec<agent::Input> = requests.collect();
        let answered = samples.iter().filter(|sample| self.has_answered((sample.replica, sample.attempt)));
        inputs
            .extend(answered.map(|sample| agent::Input::Answered { replica: sample.replica, attempt: sample.attempt }));
        inputs.push(agent::Input::Sampled { samples });
        inputs
    }

    /// Returns the node's use, which may be an old reading with its age.
    fn read_load(&mut self, index: ServerIndex) -> agent::NodeUsage {
        let now = self.now;
        let program_cpu = self.has_traffic().then(|| self.cpu_of_programs(index));
        let server = &mut self.servers[index];
        if now < server.stale_until && server.last_load_at > 0 {
            self.counts.count("stale loads reported");
            return agent::NodeUsage { age: agent::Millis(now - server.last_load_at), ..server.last_load };
        }
        let used = server.runtime.used(now);
        let used = agent::Resources { cpu: program_cpu.unwrap_or(used.cpu), ..used };
        let noise = agent::Resources { cpu: agent::CpuMilli(self.agent_random.below(100)), memory: agent::Bytes(0) };
        server.last_load = agent::NodeUsage { used: used + noise, ..agent::NodeUsage::default() };
        server.last_load_at = now;
        server.last_load
    }

    pub(crate) fn wake(&mut self, index: ServerIndex, life: u64) {
        let server = &mut self.servers[index];
        if server.life == life && server.agent.is_some() {
            server.wake_at = u64::MAX;
            self.agent(index, [agent::Input::Tick]);
        }
    }
}
