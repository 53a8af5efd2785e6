//! Runs one app on given arrivals, in a cluster that has room and no faults.

use bellows_agent_core::traffic::RequestOutcome;
use bellows_core::view::settled::Settled;
use bellows_types::app::AppSpec;
use bellows_types::units::{Bytes, CpuMilli, Millis, Resources};

use super::TrafficEvent;
use super::apps::{ClientLoad, ProgramBehavior, SimulatedApp, WorkKind};
use super::programs::RunningProgram;
use super::requests::{RequestNumber, RequestSender};
use crate::chaos::simulation::Simulation;
use crate::chaos::{ChaosOptions, SimulatedWorkload};

/// Large enough for any app, and small enough that sums do not overflow.
const CAPACITY: Resources = Resources { cpu: CpuMilli(1 << 40), memory: Bytes(1 << 60) };
/// The first replicas have been ready for this long when the trace begins, so that their start plays no part in it.
const WARM_UP_MS: u64 = 15_000;
/// The first replicas must be ready this long after their start time has passed.
const SETTLE_MS: u64 = 600_000;

#[derive(Clone, Debug)]
pub struct ReplayedApp {
    pub spec: AppSpec,
    pub start_time: Millis,
    /// The duration of each request, unless the load has durations.
    pub service_time: Millis,
    /// Requests that one replica works on at once; further ones wait inside it.
    pub threads: u32,
}

/// The requests of a replay.
#[derive(Clone, Debug, Default)]
pub struct ReplayedLoad {
    /// Ascending milliseconds.
    pub arrivals: Vec<u64>,
    /// How long a replica works on each request.
    pub durations: Option<Vec<Millis>>,
    /// The replay runs until this time, and until every request has ended.
    pub until: u64,
    /// Each response begins when the work on its request does.
    pub is_streamed: bool,
    /// All replicas share a database that works on one request at a time.
    pub is_serial: bool,
}

impl ReplayedLoad {
    pub fn new(arrivals: Vec<u64>, until: u64) -> Self {
        Self { arrivals, until, ..Self::default() }
    }

    /// Returns the duration of the request with this index, if the load has durations.
    pub fn duration(&self, index: usize) -> Option<Millis> {
        self.durations.as_ref()?.get(index).copied()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplayOutcome {
    /// For each arrival, the time until its answer. `None` if it was refused or failed.
    pub latencies: Vec<Option<Millis>>,
    /// Milliseconds since the trace's start, and the replicas alive from then on. The first entry is at 0.
    pub replicas: Vec<(u64, u32)>,
    /// The same for the replicas that are swapped out in standby. `replicas` has those that still hold their full reservation.
    pub standby: Vec<(u64, u32)>,
}

pub(super) struct ReplayProgress {
    load: ReplayedLoad,
    next: usize,
    /// When the shared database has ended the work that it has got so far.
    database_free_at: u64,
    /// The simulation's time at the trace's start.
    began_at: Option<u64>,
    outcome: ReplayOutcome,
}

/// Replays a load.
///
/// # Errors
/// The controller has refused the app, or its first replicas did not become ready.
pub fn replay(app: &ReplayedApp, load: &ReplayedLoad) -> Result<ReplayOutcome, String> {
    let options = ChaosOptions { workload: SimulatedWorkload::Traffic, standby: false, ..ChaosOptions::default() };
    let mut simulation = Simulation::with_servers(0, &options, &[CAPACITY]);
    let program = ProgramBehavior {
        start_ms: app.start_time.0,
        listens_first: false,
        threads: app.threads.max(1),
        work: WorkKind::Requests,
        work_ms: app.service_time.0,
        variation_ms: 0,
        long_permille: 0,
        hangs_permille: 0,
        stop_ms: 0,
    };
    simulation.traffic.apps = vec![SimulatedApp::new(runnable(&app.spec), program, ClientLoad::default())];
    let outcome = ReplayOutcome { latencies: vec![None; load.arrivals.len()], ..ReplayOutcome::default() };
    simulation.traffic.replay =
        Some(ReplayProgress { load: load.clone(), next: 0, database_free_at: 0, began_at: None, outcome });
    simulation.schedule_first_events();
    simulation.run_events();
    match simulation.invariants.broken {
        Some(violation) => Err(violation.text),
        None => Ok(simulation.traffic.replay.map(|progress| progress.outcome).unwrap_or_default()),
    }
}

/// Leaves out what needs real images, disks or particular nodes.
fn runnable(spec: &AppSpec) -> AppSpec {
    let anywhere = AppSpec { constraints: Vec::new(), spread: None, max_per_node: None, ..spec.clone() };
    anywhere.with_mounts_of(&AppSpec::default()).with_template(|template| {
        template.main.image_digest = format!("sha256:{:064x}", 0);
        template.main.security = Default::default();
        template.network.egress = false;
        template.network.egress_to = Vec::new();
    })
}

impl Simulation {
    pub(super) fn next_replayed_arrival(&mut self) {
        let Some(began_at) = self.traffic.replay.as_ref().and_then(|progress| progress.began_at) else {
            return self.begin_replay_when_settled();
        };
        let Some(progress) = &mut self.traffic.replay else { return };
        let next = match progress.load.arrivals.get(progress.next).map(|at| began_at + at) {
            Some(at) if at > self.now => at,
            Some(_) => {
                let requester = RequestSender::Replay(progress.next);
                progress.next += 1;
                self.send_to_ingress(0, 0, requester);
                self.now
            }
            None => {
                self.done = self.now >= began_at + progress.load.until && self.traffic.requests.is_empty();
                self.now + 100
            }
        };
        self.traffic_at(next, TrafficEvent::ReplayedArrival);
    }

    fn begin_replay_when_settled(&mut self) {
        let declared = self.leader().zip(self.clients.declared[0].as_ref());
        let settled =
            declared.map(|(leader, app)| self.controllers[leader].core.view().settled(app.app, app.generation));
        let is_warm = |running: &RunningProgram| self.now >= running.started_at + running.program.start_ms + WARM_UP_MS;
        if settled == Some(Settled::Yes) && self.traffic.programs.values().all(is_warm) {
            if let Some(progress) = &mut self.traffic.replay {
                progress.began_at = Some(self.now);
            }
            self.note_replica_count();
            return self.traffic_at(self.now, TrafficEvent::ReplayedArrival);
        }
        if self.now > self.traffic.apps[0].program.start_ms + SETTLE_MS {
            let why = if let Some(Settled::NotYet(why)) = settled { why } else { "no answer".to_owned() };
            self.invariants.violate(17, format!("the app did not become ready in the simulation: {why}"));
        }
        self.traffic_at(self.now + 100, TrafficEvent::ReplayedArrival);
    }

    /// Begins the work on a replayed request, and returns when it ends.
    pub(super) fn begin_replayed_work(&mut self, number: RequestNumber, index: usize, begins_at: u64) -> u64 {
        let usual = Millis(self.traffic.apps[0].program.work_ms);
        let Some(ReplayProgress { load, database_free_at, .. }) = &mut self.traffic.replay else { return begins_at };
        let begins_at = if load.is_serial { begins_at.max(*database_free_at) } else { begins_at };
        let ends_at = begins_at + load.duration(index).unwrap_or(usual).0;
        *database_free_at = ends_at;
        if load.is_streamed {
            self.begin_response(number);
        }
        ends_at
    }

    pub(super) fn note_replayed(&mut self, index: usize, arrived: u64, outcome: RequestOutcome) {
        if let Some(progress) = self.traffic.replay.as_mut().filter(|_| outcome == RequestOutcome::Answered) {
            progress.outcome.latencies[index] = Some(Millis(self.now - arrived));
        }
    }

    pub(super) fn note_replica_count(&mut self) {
        let Some(ReplayProgress { began_at: Some(began_at), outcome, .. }) = &mut self.traffic.replay else { return };
        let at = self.now - *began_at;
        let standby = self.traffic.programs.values().filter(|running| running.standby.swapped.is_some()).count();
        let awake = self.traffic.programs.len() - standby;
        for (changes, count) in [(&mut outcome.replicas, awake), (&mut outcome.standby, standby)] {
            changes.pop_if(|(last, _)| *last == at);
            changes.push((at, u32::try_from(count).unwrap_or(u32::MAX)));
        }
    }
}
