//! The workload with requests: clients, ingresses, programs and the whole scaling loop.
//!
//! ```text
//!  clients --> [ingress: AppBalancer] --> [program: starts, works, calls, holds its busy mark]
//!                 | demand      ^ routes          | CPU, health checks
//!                 v             |                 v
//!             [AgentCore] <--orders, allowances-- [leader] <-- operator: releases, drains, failures
//! ```
//!
//! `apps` draws the apps of a seed, and `operator` what happens to the cluster. `checks` judges by what clients and programs see.
//! `replay` runs one app on given arrivals instead, and `capacity` draws a cluster that is too small.

mod apps;
mod capacity;
mod checks;
mod clients;
mod ingress;
mod operator;
mod programs;
mod replay;
mod requests;
mod standby;

pub(crate) use apps::{MAX_SERVERS, draw_capacities};
pub(crate) use capacity::{POOL_SERVERS, QUOTA_TENANT, draw_pools, draw_small_cluster, has_quota, quota};
pub(crate) use ingress::SimulatedIngress;
pub use replay::{ReplayOutcome, ReplayedApp, ReplayedLoad, replay};

use std::collections::BTreeMap;

use bellows_types::AppId;

use super::event::{Attempt, ServerIndex, SimulationEvent};
use super::simulation::Simulation;
use crate::random::RandomStream;
use apps::SimulatedApp;
use programs::RunningProgram;
use requests::{OpenRequest, RequestNumber};

/// Index in `TrafficWorkload::apps`.
type AppIndex = usize;

#[derive(Clone, Debug)]
pub(crate) enum TrafficEvent {
    /// Applies the apps once all servers have joined.
    Begin,
    /// An app's clients become active or quiet.
    ChangePhase {
        app: AppIndex,
    },
    Arrival {
        app: AppIndex,
        phase: u64,
    },
    ReplayedArrival,
    BeginSteadyDemand,
    SteadyArrival {
        app: AppIndex,
    },
    PoolServerBooted {
        server: ServerIndex,
    },
    ReportDemand {
        server: ServerIndex,
    },
    ExpireHeld {
        server: ServerIndex,
        app: AppId,
    },
    Loaded {
        attempt: Attempt,
    },
    WorkDone {
        request: RequestNumber,
    },
    NextJob {
        attempt: Attempt,
    },
    JobDone {
        attempt: Attempt,
    },
    WakeTimeout {
        request: RequestNumber,
    },
    OperatorAction,
    StandbyAction,
    Uncordon {
        server: ServerIndex,
    },
    Observe,
    CheckPlacement {
        attempt: Attempt,
    },
    CheckScaleDown {
        app: AppIndex,
    },
}

pub(crate) struct TrafficWorkload {
    random: RandomStream,
    apps: Vec<SimulatedApp>,
    programs: BTreeMap<Attempt, RunningProgram>,
    requests: BTreeMap<RequestNumber, OpenRequest>,
    last_request: RequestNumber,
    /// Until then a failure explains what clients see.
    disturbed_until: u64,
    /// When all controllers were last stopped, up to their return or another failure.
    leaderless: std::ops::Range<u64>,
    /// Until then the database of some apps does not answer.
    database_stalled_until: u64,
    /// From when to when another program uses all CPU of a server.
    outside_load: BTreeMap<ServerIndex, (u64, u64)>,
    /// When a program last ended or was swapped out on each server.
    last_freed: BTreeMap<ServerIndex, u64>,
    power_losses: BTreeMap<ServerIndex, u32>,
    drained: Option<ServerIndex>,
    /// When a fault was last seen to last.
    calm_since: u64,
    /// When the leader last retired a replica for the capacity of another one.
    evicted_at: u64,
    /// See `RunningProgram::retired`. The process of such a replica may start before the order arrives.
    stopped_before_start: BTreeMap<bellows_types::ReplicaId, (u64, String)>,
    capacity: capacity::CapacityWorkload,
    replay: Option<replay::ReplayProgress>,
}

impl TrafficWorkload {
    /// The ingress tells a restarted agent which replicas are not ready yet.
    pub(crate) fn is_starting(&self, attempt: Attempt) -> bool {
        self.programs.get(&attempt).is_some_and(|running| !running.was_ready)
    }

    pub(crate) fn new(seed: u64) -> Self {
        Self {
            random: RandomStream::new(seed, "traffic"),
            apps: Vec::new(),
            programs: BTreeMap::new(),
            requests: BTreeMap::new(),
            last_request: 0,
            disturbed_until: 0,
            leaderless: 0..0,
            database_stalled_until: 0,
            outside_load: BTreeMap::new(),
            last_freed: BTreeMap::new(),
            power_losses: BTreeMap::new(),
            drained: None,
            calm_since: 0,
            evicted_at: 0,
            stopped_before_start: BTreeMap::new(),
            capacity: Default::default(),
            replay: None,
        }
    }

    pub(crate) fn is_replay(&self) -> bool {
        self.replay.is_some()
    }

    /// Leaves out the standby replicas.
    fn programs_of(&self, app: AppIndex) -> impl Iterator<Item = (&Attempt, &RunningProgram)> {
        self.programs.iter().filter(move |(_, program)| program.app == app && !program.standby.is_out_of_service())
    }
}

impl Simulation {
    pub(crate) fn handle_traffic_event(&mut self, event: TrafficEvent) {
        let Some(event) = self.unless_frozen(event) else { return };
        match event {
            TrafficEvent::Begin => self.begin_traffic(),
            TrafficEvent::ChangePhase { app } => self.change_phase(app),
            TrafficEvent::Arrival { app, phase } => self.next_arrival(app, phase),
            TrafficEvent::ReplayedArrival => self.next_replayed_arrival(),
            TrafficEvent::BeginSteadyDemand => self.begin_steady_demand(),
            TrafficEvent::SteadyArrival { app } => self.send_steady_request(app),
            TrafficEvent::PoolServerBooted { server } => self.boot_pool_server(server),
            TrafficEvent::ReportDemand { server } => self.report_demand(server),
            TrafficEvent::ExpireHeld { server, app } => self.expire_held(server, app),
            TrafficEvent::Loaded { attempt } => self.program_loaded(attempt),
            TrafficEvent::WorkDone { request } => self.work_done(request),
            TrafficEvent::NextJob { attempt } => self.take_job(attempt),
            TrafficEvent::JobDone { attempt } => self.job_done(attempt),
            TrafficEvent::WakeTimeout { request } => self.wake_timed_out(request),
            TrafficEvent::StandbyAction => self.disturb_standby(),
            TrafficEvent::OperatorAction => self.disturb_traffic(),
            TrafficEvent::Uncordon { server } => self.end_drain(server),
            TrafficEvent::Observe => self.observe_apps(),
            TrafficEvent::CheckPlacement { attempt } => self.check_placement(attempt),
            TrafficEvent::CheckScaleDown { app } => self.check_scale_down(app),
        }
    }

    fn traffic_at(&mut self, at: u64, event: TrafficEvent) {
        self.at(at, SimulationEvent::Traffic(event));
    }

    fn app_id(&self, app: AppIndex) -> Option<AppId> {
        self.clients.declared[app].as_ref().map(|declared| declared.app)
    }
}
