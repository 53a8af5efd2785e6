//! Seals all secrets with a new cluster key. Old keys are kept, so it can stop at any point without a loss.

use super::Next;
use crate::model::command::Change;
use crate::model::operations::OperationPhase;
use crate::state::operations::PhaseProgress;
use crate::task::{Task, TaskResult};

pub(super) fn next(progress: &mut PhaseProgress) -> Next {
    match (progress.phase, progress.result.take()) {
        (OperationPhase::Distributing, None) => {
            Next::Run(Task::DistributeKey, "the controllers store a new key".to_owned())
        }
        (OperationPhase::Distributing, Some(_)) => Next::Enter(OperationPhase::Resealing),
        // The task is repeated until it finds nothing, which also covers secrets that were set meanwhile.
        (_, None) => Next::Run(Task::ResealSecrets, "the secrets are sealed with the new key".to_owned()),
        (_, Some(TaskResult::Resealed(secrets))) if !secrets.is_empty() => {
            Next::Propose(secrets.into_iter().map(|(old, new)| Change::Reseal { old, new }).collect())
        }
        (_, Some(_)) => Next::Enter(OperationPhase::Succeeded),
    }
}
