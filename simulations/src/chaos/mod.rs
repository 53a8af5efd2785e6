//! Three controllers, fifty nodes, clients that change apps, and faults.
//!
//! ```text
//!  clients --requests--> [controller: Member + Core + disk] <--raft--> the other controllers
//!                                ^  |
//!                reports, hello  |  | greeting, orders     fault injector: partitions, crashes, stalls,
//!                                |  v                      late, lost and duplicated messages
//!                        [server: AgentCore + journal + runtime]
//!                                                  | the processes that exist
//!                                                  v
//!                                  invariants, checked after every event
//! ```
//!
//! Reading order: `simulation` (event queue and loop), `controller`, `server`, `runtime` (containers of a server),
//! `network`, `client_workload`, `fault_injector`, `invariants`. `data`, `traffic` and `jobs` are further workloads.
//! `standby` adds standby replicas to them.
//!
//! Commands and snapshots are not serialized: raft carries their index in a list.

mod accounts;
mod agent_effects;
mod agent_faults;
mod client_workload;
mod controller;
mod controller_inbox;
mod counts;
mod data;
mod event;
mod event_log;
mod fault_injector;
mod invariant_list;
mod invariants;
mod jobs;
mod membership;
mod network;
mod release;
mod report;
mod restore;
mod runtime;
mod server;
mod settling;
mod simulation;
mod specs;
mod standby;
mod traffic;

pub use invariant_list::INVARIANTS;
pub use invariants::InvariantViolation;
pub use release::{CrashTime, ReleaseEvent, ReleaseScenario, ReleaseStep};
pub use report::{ChaosReport, SeedFailure, SeedReport};
pub use restore::RestoreEvidence;
pub(crate) use specs::{find_spec, run_spec};
pub use standby::wake_time;
pub use traffic::{ReplayOutcome, ReplayedApp, ReplayedLoad, replay};

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChaosOptions {
    pub workload: SimulatedWorkload,
    /// Of the workload `Scaling`.
    pub nodes: u32,
    /// Virtual time during which faults are injected.
    pub fault_seconds: u64,
    /// Virtual time after the faults within which the cluster must settle.
    pub settle_seconds: u64,
    pub injected_bug: InjectedBug,
    /// Lets six of ten seeds give their apps standby replicas.
    pub standby: bool,
    /// Adds a user, so that nodes must prove their apps, and changes a quota.
    pub accounts: bool,
    /// Number of seeds that run at the same time. Does not change the result.
    pub threads: usize,
    /// Keeps every line of the event log, not only its hash.
    pub keep_event_log: bool,
    /// Runs this scenario instead of random requests and faults.
    pub release: Option<ReleaseScenario>,
    /// Restores the controllers from a copy instead of random requests and faults.
    pub restore: Option<RestoreEvidence>,
}

impl Default for ChaosOptions {
    fn default() -> Self {
        Self {
            workload: SimulatedWorkload::Scaling,
            nodes: 50,
            fault_seconds: 300,
            settle_seconds: 120,
            injected_bug: InjectedBug::None,
            standby: false,
            accounts: false,
            threads: 2,
            keep_event_log: false,
            release: None,
            restore: None,
        }
    }
}

/// What the clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SimulatedWorkload {
    /// Apps without data are applied, scaled and removed.
    Scaling,
    /// Volumes are moved and restored, secrets change, and the cluster is restored from old backups.
    Data,
    /// Services write into their own layers, and are stopped, restarted and drained.
    Files,
    /// Apps of many kinds serve requests and jobs, and scale with them.
    Traffic,
    /// Apps with priorities, metrics, volumes and calls compete for a small cluster, under all faults.
    Capacity,
    /// Jobs and migrations run, and releases wait for them.
    Jobs,
    /// Each seed runs `Scaling`, then `Data`.
    Both,
    /// Each seed runs all six.
    All,
}

/// A bug added on purpose. The tests prove that the invariants detect each of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum InjectedBug {
    #[default]
    None,
    /// Agents accept orders of any fence and session.
    SkipFenceCheck,
    /// Agents stop replicas that the first orders of a new session do not mention.
    StopOnAbsence,
    /// Agents accept a new fence without writing it to the journal.
    LosePersistedFence,
    /// The leader does not reserve resources for an order until a heartbeat acknowledges it.
    DropReservation,
    /// The leader retires the newest replica, busy or not.
    RetireNewest,
    /// The leader knows a volume by its name alone.
    IgnoreGenerations,
    /// A restored leader continues with the backup's ids and believes those of replicas.
    TrustRestoredIds,
    /// Agents wake standby replicas without looking at the node's capacity.
    WakeWithoutRoom,
    /// The runtime leaves a replica in standby when its agent wakes it.
    SkipWake,
    /// Ingresses do not learn which replicas a request can wake.
    HideStandbyRoutes,
    /// Agents do not learn how much memory their node uses.
    HideMemoryUse,
    /// Agents do not learn what the leader has booked.
    HideBookings,
    /// The leader takes every app for one of priority 0.
    HidePriorities,
    /// Agents do not notice that an evicted replica has exited.
    HideEvictedExit,
    /// Agents report the busy mark for every replica.
    ClaimBusyMarks,
    /// Agents read an empty queue for 35 seconds in every 60.
    InterruptDemand,
}

impl InjectedBug {
    pub const ALL: [Self; 16] = [
        Self::SkipFenceCheck,
        Self::StopOnAbsence,
        Self::LosePersistedFence,
        Self::DropReservation,
        Self::RetireNewest,
        Self::IgnoreGenerations,
        Self::TrustRestoredIds,
        Self::WakeWithoutRoom,
        Self::SkipWake,
        Self::HideStandbyRoutes,
        Self::HideMemoryUse,
        Self::HideBookings,
        Self::HidePriorities,
        Self::HideEvictedExit,
        Self::ClaimBusyMarks,
        Self::InterruptDemand,
    ];
}

pub fn run(seeds: Range<u64>, options: &ChaosOptions) -> ChaosReport {
    let next = AtomicU64::new(seeds.start);
    let mut reports: Vec<SeedReport> = thread::scope(|scope| {
        let workers: Vec<_> =
            (0..options.threads.max(1)).map(|_| scope.spawn(|| work(&next, seeds.end, options))).collect();
        let finished = |worker: thread::ScopedJoinHandle<'_, Vec<SeedReport>>| match worker.join() {
            Ok(reports) => reports,
            Err(panic) => std::panic::resume_unwind(panic),
        };
        workers.into_iter().flat_map(finished).collect()
    });
    reports.sort_by_key(|report| report.seed);
    ChaosReport::of(options, reports)
}

fn work(next: &AtomicU64, end: u64, options: &ChaosOptions) -> Vec<SeedReport> {
    let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
    seeds.take_while(|seed| *seed < end).map(|seed| run_seed(seed, options)).collect()
}

pub fn run_seed(seed: u64, options: &ChaosOptions) -> SeedReport {
    let run = |workload| run_seed(seed, &ChaosOptions { workload, ..options.clone() });
    match options.workload {
        SimulatedWorkload::Both => run(SimulatedWorkload::Scaling).followed_by(run(SimulatedWorkload::Data)),
        SimulatedWorkload::All => run(SimulatedWorkload::Both)
            .followed_by(run(SimulatedWorkload::Traffic))
            .followed_by(run(SimulatedWorkload::Jobs))
            .followed_by(run(SimulatedWorkload::Capacity))
            .followed_by(run(SimulatedWorkload::Files)),
        _ => simulation::Simulation::new(seed, options).run(),
    }
}
