//! The event queue and the loop that processes it.

use super::client_workload::ClientWorkload;
use super::controller::SimulatedController;
use super::counts::EventCounts;
use super::data::{DataEvent, DataWorkload, LATE_SERVERS, SERVERS};
use super::event::SimulationEvent;
use super::event_log::EventLog;
use super::fault_injector::FaultInjector;
use super::invariants::InvariantChecker;
use super::jobs::{JOB_SERVERS, JobWorkload};
use super::network::{AgentStream, SimulatedNetwork};
use super::release::ReleaseProgress;
use super::report::{SeedFailure, SeedReport};
use super::restore::RestoreProgress;
use super::server::SimulatedServer;
use super::standby::StandbyWorkload;
use super::traffic::{POOL_SERVERS, TrafficEvent, TrafficWorkload, draw_capacities, draw_small_cluster, has_quota};
use super::{ChaosOptions, INVARIANTS, SimulatedWorkload};
use crate::random::RandomStream;
use bellows_core::model::Model;
use bellows_core::model::command::Command;
use bellows_types::{AppSpec, Resources, SpecDigest};
use std::collections::BTreeMap;

pub(crate) const CONTROLLERS: usize = 3;

pub(crate) struct Simulation {
    pub(crate) seed: u64,
    pub(crate) options: ChaosOptions,
    /// Virtual milliseconds.
    pub(crate) now: u64,
    /// Boxed, because the tree moves its values with each change.
    queue: BTreeMap<(u64, u64), Box<SimulationEvent>>,
    queued: u64,
    events: u64,
    pub(crate) done: bool,
    pub(crate) controllers: Vec<SimulatedController>,
    pub(crate) servers: Vec<SimulatedServer>,
    pub(crate) streams: Vec<AgentStream>,
    pub(crate) network: SimulatedNetwork,
    /// Log entries hold an index in this list.
    pub(crate) commands: Vec<Command>,
    /// Snapshots hold an index in this list.
    pub(crate) models: Vec<Model>,
    pub(crate) clients: ClientWorkload,
    pub(crate) fault_injector: FaultInjector,
    pub(crate) disk_random: RandomStream,
    pub(crate) runtime_random: RandomStream,
    pub(crate) agent_random: RandomStream,
    pub(crate) invariants: InvariantChecker,
    pub(crate) counts: EventCounts,
    pub(crate) event_log: EventLog,
    pub(crate) release: Option<ReleaseProgress>,
    pub(crate) restore: Option<RestoreProgress>,
    pub(crate) data: DataWorkload,
    pub(crate) traffic: TrafficWorkload,
    pub(crate) jobs: JobWorkload,
    pub(crate) standby: StandbyWorkload,
    /// Every spec that an agent has received.
    pub(crate) specs: BTreeMap<SpecDigest, AppSpec>,
    /// Counts restored backups. Members ignore messages of an earlier group.
    pub(crate) raft_group: u64,
    /// Days that were skipped. A controller notices them at its next start.
    pub(crate) days: u64,
}

impl Simulation {
    pub(crate) fn new(seed: u64, options: &ChaosOptions) -> Self {
        let drawn = |count| (0..count).map(|number| SimulatedServer::draw_capacity(seed, number)).collect();
        let capacities = match options.workload {
            SimulatedWorkload::Data | SimulatedWorkload::Files => drawn(SERVERS),
            SimulatedWorkload::Jobs => drawn(JOB_SERVERS),
            SimulatedWorkload::Traffic => draw_capacities(seed),
            SimulatedWorkload::Capacity => [draw_small_cluster(seed), drawn(POOL_SERVERS)].concat(),
            _ => drawn(options.nodes),
        };
        let mut simulation = Self::with_servers(seed, options, &capacities);
        if simulation.has_capacity_workload() {
            simulation.options.accounts |= has_quota(seed);
            simulation.options.fault_seconds /= 2;
            simulation.network.has_only_storms = true;
            simulation.set_pool_servers_aside();
        }
        if simulation.has_files() {
            // Its volumes have the default size.
            simulation.servers.iter_mut().for_each(|server| server.disk.extra_room = bellows_types::Bytes(1 << 40));
        }
        simulation.schedule_first_events();
        simulation
    }

    /// Returns a simulation without events.
    pub(crate) fn with_servers(seed: u64, options: &ChaosOptions, capacities: &[Resources]) -> Self {
        let late = match options.workload {
            SimulatedWorkload::Data => LATE_SERVERS,
            SimulatedWorkload::Capacity => POOL_SERVERS,
            _ => 0,
        };
        let joining = capacities.len() as u32 - late;
        let standby = StandbyWorkload::new(seed, options, capacities.len());
        Self {
            seed,
            options: options.clone(),
            now: 0,
            queue: BTreeMap::new(),
            queued: 0,
            events: 0,
            done: false,
            controllers: (1..=CONTROLLERS as u64).map(bellows_member::MemberId).map(SimulatedController::new).collect(),
            servers: (0..)
                .zip(capacities)
                .map(|(number, capacity)| SimulatedServer::new(seed, number, standby.limit_memory(*capacity)))
                .collect(),
            streams: Vec::new(),
            network: SimulatedNetwork::new(seed),
            commands: Vec::new(),
            models: Vec::new(),
            clients: ClientWorkload::new(seed, joining),
            fault_injector: FaultInjector::new(seed),
            disk_random: RandomStream::new(seed, "disk"),
            runtime_random: RandomStream::new(seed, "machine"),
            agent_random: RandomStream::new(seed, "agent"),
            invariants: InvariantChecker::default(),
            counts: EventCounts::default(),
            event_log: EventLog::new(options.keep_event_log),
            release: options.release.map(ReleaseProgress::new),
            restore: options.restore.map(RestoreProgress::new),
            data: DataWorkload::new(seed),
            traffic: TrafficWorkload::new(seed),
            jobs: JobWorkload::new(seed),
            standby,
            specs: BTreeMap::new(),
            raft_group: 0,
            days: 0,
        }
    }

    pub(crate) fn schedule_first_events(&mut self) {
        for controller in 0..self.controllers.len() {
            self.schedule_in(controller as u64, SimulationEvent::ControllerStart { controller });
        }
        self.schedule_in(1_500, SimulationEvent::ClientAction);
        if self.release.is_some() {
            self.network.calm = true;
            return self.schedule_in(2_000, SimulationEvent::CheckRelease);
        }
        if self.restore.is_some() {
            self.network.calm = true;
            return self.schedule_in(2_000, SimulationEvent::CheckRestore);
        }
        if self.has_data() {
            self.schedule_in(3_000, SimulationEvent::Data(DataEvent::OperatorAction));
            self.schedule_in(3_000, SimulationEvent::Data(DataEvent::Write));
        }
        if self.has_traffic() {
            self.network.calm = !self.has_capacity_workload();
            self.schedule_in(2_000, SimulationEvent::Traffic(TrafficEvent::Begin));
        } else {
            self.schedule_in(5_000, SimulationEvent::InjectFault);
        }
        if !self.traffic.is_replay() {
            self.at(self.options.fault_seconds * 1_000, SimulationEvent::CheckSettled);
        }
    }

    pub(crate) fn run(mut self) -> SeedReport {
        self.run_events();
        self.into_report()
    }

    /// Runs to the end, or until an invariant is violated.
    pub(crate) fn run_events(&mut self) {
        while !self.done
            && self.invariants.broken.is_none()
            && let Some(((at, place), event)) = self.queue.pop_first()
        {
            self.now = at;
            // Keeps its place in the queue, so that streams keep their order across a stall.
            if let Some(until) = self.paused_until(&event) {
                self.queue.insert((until, place), event);
                continue;
            }
            self.events += 1;
            self.dispatch(*event);
        }
    }

    fn into_report(mut self) -> SeedReport {
        let failure = self.invariants.broken.take().map(|violation| SeedFailure {
            seed: self.seed,
            at_ms: self.now,
            invariant: violation.invariant,
            rule: INVARIANTS
                .iter()
                .find(|(invariant, _)| *invariant == violation.invariant)
                .map_or("?", |(_, rule)| rule),
            text: violation.text,
        });
        SeedReport {
            seed: self.seed,
            events: self.events,
            virtual_ms: self.now,
            log_hash: self.event_log.hash(),
            failure,
            counts: self.counts.0,
            event_log: self.event_log.take_lines(),
        }
    }

    pub(crate) fn at(&mut self, at: u64, event: SimulationEvent) {
        self.queued += 1;
        self.queue.insert((at.max(self.now), self.queued), Box::new(event));
    }

    pub(crate) fn schedule_in(&mut self, delay: u64, event: SimulationEvent) {
        self.at(self.now + delay, event);
    }

    pub(crate) fn has_data(&self) -> bool {
        self.options.workload == SimulatedWorkload::Data || self.has_files()
    }

    pub(crate) fn has_files(&self) -> bool {
        self.options.workload == SimulatedWorkload::Files
    }

    pub(crate) fn has_jobs(&self) -> bool {
        self.options.workload == SimulatedWorkload::Jobs
    }

    pub(crate) fn has_traffic(&self) -> bool {
        self.options.workload == SimulatedWorkload::Traffic || self.has_capacity_workload()
    }

    pub(crate) fn has_capacity_workload(&self) -> bool {
        self.options.workload == SimulatedWorkload::Capacity
    }

    pub(crate) fn faults_active(&self) -> bool {
        self.release.is_none() && self.restore.is_none() && self.now < self.options.fault_seconds * 1_000
    }

    fn dispatch(&mut self, event: SimulationEvent) {
        match event {
            SimulationEvent::ControllerTick { controller, life } => self.tick_controller(controller, life),
            SimulationEvent::RaftMessage { group, .. } if group != self.raft_group => {}
            SimulationEvent::RaftMessage { from, to, message, .. } => self.receive_raft_message(from, to, &message),
            SimulationEvent::DiskSynced { controller, life, batch } => self.disk_synced(controller, life, batch),
            SimulationEvent::ControllerStart { controller } => self.start_controller(controller),
            SimulationEvent::ToController { stream, message } => self.deliver_to_controller(stream, message),
            SimulationEvent::ToAgent { stream, message } => self.deliver_to_agent(stream, &message),
            SimulationEvent::StreamClosed { stream, end } => self.stream_closed(stream, end),
            SimulationEvent::Connect { server, life } => self.connect(server, life),
            SimulationEvent::GreetingTimeout { stream } => self.greeting_timed_out(stream),
            SimulationEvent::Heartbeat { server, life } => self.send_heartbeat(server, life),
            SimulationEvent::Wake { server, life } => self.wake(server, life),
            SimulationEvent::AgentStart { server } => self.start_agent(server),
            SimulationEvent::AgentFailure { server, back_after } => self.fail_agent_process(server, back_after),
            SimulationEvent::Boot { server } => self.boot(server),
            SimulationEvent::Runtime { server, boot, news } => self.handle_runtime_event(server, boot, news),
            SimulationEvent::ClientAction => self.next_client_action(),
            SimulationEvent::Request { request, attempt, controller } => {
                self.request_arrives(request, attempt, controller)
            }
            SimulationEvent::Response { request, attempt, answer } => self.receive_response(request, attempt, answer),
            SimulationEvent::RequestTimeout { request, attempt } => self.request_timed_out(request, attempt),
            SimulationEvent::InjectFault => self.inject_fault(),
            SimulationEvent::HealPartition { partition } => self.heal_partition(partition),
            SimulationEvent::CheckSettled => self.check_settled(),
            SimulationEvent::CheckRelease => self.check_release(),
            SimulationEvent::DisturbRelease => self.disturb_release(),
            SimulationEvent::CheckRestore => self.check_restore(),
            SimulationEvent::Data(event) => self.handle_data_event(event),
            SimulationEvent::Traffic(event) => self.handle_traffic_event(event),
        }
    }

    /// Returns when the stalled controller that this event is meant for resumes.
    fn paused_until(&self, event: &SimulationEvent) -> Option<u64> {
        let controller = match event {
            SimulationEvent::ControllerTick { controller, .. }
            | SimulationEvent::DiskSynced { controller, .. }
            | SimulationEvent::Data(DataEvent::TaskEnded { controller, .. })
            | SimulationEvent::Request { controller, .. } => *controller,
            SimulationEvent::RaftMessage { to, .. } => *to,
            SimulationEvent::ToController { stream, .. } => self.streams[*stream].controller,
            SimulationEvent::StreamClosed { stream, end: super::network::StreamEnd::Controller } => {
                self.streams[*stream].controller
            }
            _ => return None,
        };
        let known = &self.controllers[controller];
        let is_from_agent =
            matches!(event, SimulationEvent::ToController { .. } | SimulationEvent::StreamClosed { .. });
        let until = if is_from_agent { known.paused_until.max(known.behind.end) } else { known.paused_until };
        Some(until).filter(|until| *until > self.now)
    }
}
