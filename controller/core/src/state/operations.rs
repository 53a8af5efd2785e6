//! How far this leader is with the current phase of each operation. A new leader starts the phase again.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::{Bytes, OperationId, Timestamp};
use serde::Serialize;

use crate::model::operations::OperationPhase;
use crate::task::{TaskId, TaskResult};

#[derive(Clone, Debug, Default, Serialize)]
pub struct OperationsStatus {
    pub progress: BTreeMap<OperationId, PhaseProgress>,
    /// Something has happened that operations may wait for.
    pub due: bool,
}

#[derive(Clone, Debug, Serialize)]
pub struct PhaseProgress {
    pub phase: OperationPhase,
    pub task: Option<TaskId>,
    /// Of the last task, until the operation has reacted to it.
    pub result: Option<TaskResult>,
    /// Keys of the volumes that the target has received.
    pub staged: BTreeSet<String>,
    /// By the running task.
    pub transferred: Bytes,
    pub interruptions: u32,
    /// Nothing is done before this time, because a proposal is on its way or a task has to wait.
    pub paused_until: Timestamp,
    /// What it waits for.
    pub detail: String,
}

impl PhaseProgress {
    pub fn new(phase: OperationPhase) -> Self {
        Self {
            phase,
            task: None,
            result: None,
            staged: BTreeSet::new(),
            transferred: Bytes(0),
            interruptions: 0,
            paused_until: Timestamp(0),
            detail: String::new(),
        }
    }
}

impl OperationsStatus {
    pub fn of_task(&mut self, task: TaskId) -> Option<&mut PhaseProgress> {
        self.progress.values_mut().find(|progress| progress.task == Some(task))
    }
}
