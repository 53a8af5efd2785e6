//! The workload with data: volumes, secrets and operations under all faults, with restores of old cluster backups.
//!
//! Reading order: `disks` (the files of a server), `tasks` (calls to agents), `operator` (requests and repairs), `backups`, `lost_node`, `checks`.
//! `authority` adds ACME orders to some seeds. The workload `Files` has its own operator in `files`, and adds `layers`.

mod authority;
mod backups;
mod checks;
mod disks;
mod files;
mod layers;
mod lost_node;
mod operator;
mod repairs;
mod tasks;

use std::collections::BTreeSet;

use bellows_core::model::Model;
use bellows_core::task::{Task, TaskId, TaskResult};
pub(crate) use disks::SimulatedDisk;

use super::event::{ControllerIndex, SimulationEvent};
use super::network::StreamIndex;
use super::simulation::Simulation;
use crate::random::RandomStream;

pub(crate) const SERVERS: u32 = 8;
/// These join only later, so that some backups lack them.
pub(crate) const LATE_SERVERS: u32 = 2;

/// The writes in a volume, each with a number of its own.
type Writes = BTreeSet<u64>;

pub(crate) struct DataWorkload {
    random: RandomStream,
    revision: u32,
    requests: usize,
    cluster_backups: Vec<Model>,
    used_incarnations: BTreeSet<u64>,
    /// Indexed by the number of their upload.
    volume_backups: Vec<(String, Writes)>,
    /// Uploads that a controller's process has received and not used yet.
    uploads: BTreeSet<(u64, ControllerIndex, u64)>,
    cancelled: BTreeSet<TaskId>,
    history: checks::DataHistory,
    layers: layers::LayerHistory,
    authority: authority::SimulatedAuthority,
}

#[derive(Clone, Debug)]
pub(crate) enum DataEvent {
    OperatorAction,
    /// Replicas write, and the invariants are checked.
    Write,
    WatchLostNode(lost_node::LostNode),
    Challenges(authority::ChallengeDelivery),
    TaskStep(Box<RunningTask>),
    TaskEnded {
        controller: ControllerIndex,
        life: u64,
        id: TaskId,
        result: TaskResult,
    },
}

#[derive(Clone, Debug)]
pub(crate) struct RunningTask {
    controller: ControllerIndex,
    life: u64,
    id: TaskId,
    task: Task,
    /// Of the agents that it calls; the target's is the last.
    streams: Vec<StreamIndex>,
    /// Set when the source has been read.
    data: Option<disks::FileContent>,
}

impl DataWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            random: RandomStream::new(seed, "data"),
            revision: 0,
            requests: 0,
            cluster_backups: Vec::new(),
            used_incarnations: BTreeSet::new(),
            volume_backups: Vec::new(),
            uploads: BTreeSet::new(),
            cancelled: BTreeSet::new(),
            history: checks::DataHistory::default(),
            layers: layers::LayerHistory::default(),
            authority: authority::SimulatedAuthority::new(seed),
        }
    }
}

impl Simulation {
    pub(crate) fn handle_data_event(&mut self, event: DataEvent) {
        match event {
            DataEvent::OperatorAction => self.next_operator_action(),
            DataEvent::Write => self.write_and_check(),
            DataEvent::WatchLostNode(lost) => self.watch_lost_node(lost),
            DataEvent::Challenges(delivery) => self.deliver_challenges(delivery),
            DataEvent::TaskStep(task) => self.step_task(*task),
            DataEvent::TaskEnded { controller, life, id, result } => self.deliver_result(controller, life, id, result),
        }
    }

    fn schedule_data_event(&mut self, delay: u64, event: DataEvent) {
        self.schedule_in(delay, SimulationEvent::Data(event));
    }
}
