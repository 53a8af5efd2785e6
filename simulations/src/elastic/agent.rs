//! A node: the real agent core, with processes that take a fixed time to start and use what a scenario gives them.
//! A worker finishes its job after its stop signal.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bellows_agent_core::health::{Check, CheckOutcome};
use bellows_agent_core::input::{ReplicaSample, UsageCounters};
use bellows_agent_core::{self as agent, AgentCore, AgentCoreConfig, SpecDigest};
use bellows_core::ids::{AppId, NodeId, ReplicaId, SessionId};
use bellows_core::input::{ExitStatus, Input, NodeFacts, NodeUsage, ReplicaReport, TrafficReport};
use bellows_core::state::metrics::MetricAssignment;
use bellows_types::report::KernelResource;
use bellows_types::{AppSpec, Bytes, CpuMilli, Millis, Resources, Timestamp};

use crate::random::RandomStream;

const START_TIME: Millis = Millis(5_000);
/// A job takes one to four times this long after the stop signal.
const JOB_STEP: Millis = Millis(60_000);
/// Longer than any job.
pub(super) const TIME_FOR_JOB: Millis = Millis(300_000);

pub(super) struct ElasticProcess {
    pub app: AppId,
    /// In flight during the next second.
    pub requests: u32,
    pub cpu: CpuMilli,
    pub memory: Bytes,
    attempt: u32,
    started_at: Timestamp,
    is_worker: bool,
    /// The agent waits for its port to open.
    is_watched: bool,
    cpu_us: u64,
    /// Set by the stop signal.
    exits_at: Option<Timestamp>,
}

pub(super) struct SimulatedNode {
    pub name: String,
    pub facts: NodeFacts,
    /// The time of the shutdown that its heartbeats announce.
    pub shuts_down_at: Option<Timestamp>,
    /// Heartbeats in a row that have said so.
    pub full_disk_reports: u32,
    pub processes: BTreeMap<ReplicaId, ElasticProcess>,
    /// Workers that were killed in a job.
    pub interrupted: BTreeSet<ReplicaId>,
    /// How long each of the next servers takes to stop. Further ones end at once.
    pub stop_times: Vec<Millis>,
    /// The metrics that it reads in this session.
    pub assignments: BTreeMap<AppId, MetricAssignment>,
    id: NodeId,
    core: AgentCore,
    now: Timestamp,
    worker_specs: BTreeSet<SpecDigest>,
    /// Each further attempt of these replicas exits at once.
    crashing: BTreeSet<ReplicaId>,
    inbox: VecDeque<agent::Input>,
}

impl SimulatedNode {
    pub fn new(now: Timestamp, id: NodeId, name: &str, facts: NodeFacts) -> Self {
        let mut core = AgentCore::new(AgentCoreConfig { capacity: Some(facts.capacity), ..AgentCoreConfig::default() });
        let (records, found, boot) = (Vec::new(), Vec::new(), name.to_owned());
        core.step(now, agent::Input::Adopted { records, found, held: Vec::new(), last_contact: now, boot });
        Self {
            name: name.to_owned(),
            facts,
            shuts_down_at: None,
            full_disk_reports: 0,
            processes: BTreeMap::new(),
            interrupted: BTreeSet::new(),
            stop_times: Vec::new(),
            assignments: BTreeMap::new(),
            id,
            core,
            now,
            worker_specs: BTreeSet::new(),
            crashing: BTreeSet::new(),
            inbox: VecDeque::new(),
        }
    }

    pub fn session(&self) -> Option<SessionId> {
        self.core.session()
    }

    pub fn disconnect(&mut self) {
        if let Some(session) = self.session() {
            self.core.step(self.now, agent::Input::Disconnected { session });
        }
    }

    /// Returns what the agent needs to run a spec. A program without a port tells by a startup check that it is ready.
    pub fn run_spec(&mut self, digest: SpecDigest, spec: &AppSpec) -> agent::RunSpec {
        self.worker_specs.extend(spec.takes_jobs().then_some(digest));
        let mut run = crate::chaos::run_spec(spec);
        run.health.startup = spec.ports().is_empty().then(|| Check {
            what: "a simulated check".to_owned(),
            initial_delay: START_TIME,
            period: START_TIME,
            successes: 1,
            failures: 1,
            kind: None,
            start_period: None,
        });
        run
    }

    /// Also takes in everything that follows at once. Returns the messages for the leader.
    pub fn step(&mut self, now: Timestamp, inputs: impl IntoIterator<Item = agent::Input>) -> Vec<Input> {
        self.now = now;
        self.inbox.extend(inputs);
        let mut messages = Vec::new();
        while !self.inbox.is_empty() {
            for effect in self.core.steps(now, std::mem::take(&mut self.inbox)) {
                messages.extend(self.perform(effect));
            }
        }
        messages
    }

    fn perform(&mut self, effect: agent::Effect) -> Option<Input> {
        let node = self.id;
        match effect {
            agent::Effect::Hello { session, inventory, remembered, allowances, bookings, .. } => {
                let facts = NodeFacts { allowances, bookings, ..self.facts.clone() };
                Some(Input::Hello { node, session, facts: Box::new(facts), inventory, remembered })
            }
            agent::Effect::Report { session, report, .. } => Some(Input::Report { node, session, report }),
            // A scenario reports the requests at the ingress.
            agent::Effect::Traffic { session, replicas, .. } => {
                Some(Input::Traffic { node, session, report: TrafficReport { apps: Vec::new(), replicas } })
            }
            other => {
                self.run(other);
                None
            }
        }
    }

    fn run(&mut self, effect: agent::Effect) {
        match effect {
            agent::Effect::Pull { image } => self.inbox.push_back(agent::Input::ImageReady { image }),
            agent::Effect::Launch { replica, attempt, digest, .. } => self.launch(replica, attempt, digest),
            agent::Effect::WatchPort { replica, .. } => {
                self.processes.entry(replica).and_modify(|process| process.is_watched = true);
            }
            agent::Effect::Check { replica, attempt, probe } => {
                self.inbox.push_back(agent::Input::Checked { replica, attempt, probe, outcome: CheckOutcome::Passed });
            }
            agent::Effect::Sample { replica, attempt } => {
                let counters = self.processes.get(&replica).map(ElasticProcess::counters);
                self.inbox
                    .push_back(agent::Input::Sampled { samples: vec![ReplicaSample { replica, attempt, counters }] });
            }
            agent::Effect::WatchBusyMark { replica, attempt } => {
                self.inbox.push_back(agent::Input::WorkerSampled { replica, attempt, sample: Default::default() });
            }
            agent::Effect::Stop { replica, attempt, .. } => self.signal(replica, attempt),
            agent::Effect::Kill { replica, .. } => {
                let in_job = self.last_jobs().find(|id| *id == replica);
                self.interrupted.extend(in_job);
                self.exit(replica, ExitStatus::Signal(9));
            }
            _ => {}
        }
    }

    fn launch(&mut self, replica: ReplicaId, attempt: u32, digest: SpecDigest) {
        let process = ElasticProcess {
            app: self.core.app_of(replica).unwrap_or_default(),
            requests: 0,
            cpu: CpuMilli(0),
            memory: Bytes(0),
            attempt,
            started_at: self.now,
            is_worker: self.worker_specs.contains(&digest),
            is_watched: false,
            cpu_us: 0,
            exits_at: None,
        };
        self.processes.insert(replica, process);
        self.inbox.push_back(agent::Input::Launched { replica, attempt, address: "10.0.0.1".to_owned() });
        if self.crashing.contains(&replica) {
            self.exit(replica, ExitStatus::Code(1));
        }
    }

    /// A worker takes jobs before it is ready.
    fn signal(&mut self, replica: ReplicaId, attempt: u32) {
        self.inbox.push_back(agent::Input::StopSignalSent { replica, attempt });
        let Some(process) = self.processes.get_mut(&replica).filter(|process| process.exits_at.is_none()) else {
            return;
        };
        let job_time =
            process.is_worker.then(|| Millis(JOB_STEP.0 * (1 + (self.now - process.started_at).0 / 1_000 % 4)));
        match job_time.or_else(|| self.stop_times.pop()) {
            Some(time) => process.exits_at = Some(self.now + time),
            None => self.exit(replica, ExitStatus::Code(0)),
        }
    }

    fn exit(&mut self, replica: ReplicaId, exit: ExitStatus) {
        if let Some(ElasticProcess { attempt, .. }) = self.processes.remove(&replica) {
            self.inbox.push_back(agent::Input::Exited { replica, attempt, exit });
        }
    }

    /// Lets a ready replica crash, until its agent gives it up.
    pub fn crash_one(&mut self, random: &mut RandomStream) {
        let ready: Vec<ReplicaId> = self.reports().filter(|report| report.ready).map(|report| report.id).collect();
        if let Some(replica) = random.pick(&ready) {
            self.crashing.insert(replica);
            self.exit(replica, ExitStatus::Code(1));
        }
    }

    /// Lets one second pass, and sends a heartbeat.
    pub fn advance(&mut self, now: Timestamp) -> Vec<Input> {
        let is_done = |process: &ElasticProcess| process.exits_at.is_some_and(|at| at <= now);
        let done: Vec<ReplicaId> = self.processes.iter().filter(|(_, one)| is_done(one)).map(|(id, _)| *id).collect();
        done.into_iter().for_each(|replica| self.exit(replica, ExitStatus::Code(0)));

        let (mut samples, mut used) = (Vec::new(), Resources::default());
        for (&replica, process) in &mut self.processes {
            let attempt = process.attempt;
            if now >= process.started_at + START_TIME && std::mem::take(&mut process.is_watched) {
                self.inbox.push_back(agent::Input::Listening { replica, attempt, listening: true });
                self.inbox.push_back(agent::Input::Answered { replica, attempt });
            }
            self.inbox.push_back(agent::Input::Requests { replica, requests: process.requests });
            process.cpu_us += process.cpu.0 * 1_000;
            used += Resources { cpu: process.cpu, memory: process.memory };
            samples.push(ReplicaSample { replica, attempt, counters: Some(process.counters()) });
        }

        self.full_disk_reports = if self.facts.is_disk_full { self.full_disk_reports + 1 } else { 0 };
        let headroom = agent::input::StartHeadroom {
            resource: KernelResource::DiskSpace,
            replicas: if self.facts.is_disk_full { 0 } else { u32::MAX },
            limited_by: "its disk is full".to_owned(),
        };
        let shutdown_in = self.shuts_down_at.map(|at| at - now);
        let heartbeat = agent::Input::Heartbeat { load: NodeUsage { used, shutdown_in, ..NodeUsage::default() } };
        self.step(
            now,
            [agent::Input::Tick, agent::Input::Sampled { samples }, agent::Input::Headroom(headroom), heartbeat],
        )
    }

    pub fn reports(&self) -> impl Iterator<Item = ReplicaReport> + use<> {
        self.core.inventory(self.now).into_iter()
    }

    /// Returns the workers that finish their job after the stop signal.
    pub fn last_jobs(&self) -> impl Iterator<Item = ReplicaId> {
        self.processes.iter().filter(|(_, process)| process.is_worker && process.exits_at.is_some()).map(|(id, _)| *id)
    }

    /// Returns whether the leader must know that the disk is full.
    pub fn has_reported_full_disk(&self) -> bool {
        self.facts.is_disk_full && self.full_disk_reports > 1
    }
}

impl ElasticProcess {
    fn counters(&self) -> UsageCounters {
        UsageCounters { cpu_us: self.cpu_us, memory: self.memory, processes: 1, ..UsageCounters::default() }
    }
}
