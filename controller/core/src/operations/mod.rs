//! Takes running operations from one phase to the next. `model::operations` shows their phases.
//!
//! Each kind is a function from the cluster's state to the next step. Only the phase is in the log, so a new leader repeats the current one.

mod drain;
mod key_rotation;
pub mod secret_rollout;
mod transfer;

use bellows_types::{Bytes, Millis};

use crate::context::{ClusterView, LeaderContext};
use crate::effect::Effect;
use crate::model::command::{Change, OperationStep};
use crate::model::operations::{Operation, OperationPhase, Work};
use crate::plan::trial;
use crate::state::operations::PhaseProgress;
use crate::task::{Task, TaskId, TaskResult};

/// Time for a proposal to be committed, and between a broken connection and the next attempt.
const PAUSE: Millis = Millis(1_000);
/// An app is stopped during its move, so a link that keeps breaking must end the move before the deadline.
const MAX_INTERRUPTIONS: u32 = 10;

/// What an operation does next.
enum Next {
    /// With what it waits for.
    Wait(String),
    Run(Task, String),
    /// Proposes changes in the name of the operator who started it.
    Propose(Vec<Change>),
    Enter(OperationPhase),
    /// Enters `Activating`, which gives the volumes their new generations.
    Commit {
        keep_replaced: bool,
    },
    Fail(String),
}

pub fn advance_all(ctx: &mut LeaderContext<'_>) {
    if !ctx.state.has_quorum || !std::mem::take(&mut ctx.state.operations.due) {
        return;
    }
    let mut before = std::mem::take(&mut ctx.state.operations.progress);
    for operation in ctx.model.operations.values() {
        let same_phase = before.get(&operation.id).is_some_and(|progress| progress.phase == operation.phase);
        let progress = same_phase.then(|| before.remove(&operation.id)).flatten();
        let mut progress = progress.unwrap_or_else(|| PhaseProgress::new(operation.phase));
        if ctx.now >= progress.paused_until {
            let next = decide(&ctx.view(), operation, &mut progress);
            perform(ctx, operation, &mut progress, next);
        }
        ctx.state.operations.progress.insert(operation.id, progress);
    }
    ctx.effects.extend(before.into_values().filter_map(|left| left.task).map(|id| Effect::CancelTask { id }));
}

fn decide(view: &ClusterView<'_>, operation: &Operation, progress: &mut PhaseProgress) -> Next {
    if view.now >= operation.deadline {
        let state = if progress.detail.is_empty() { operation.phase.name() } else { &progress.detail };
        return Next::Fail(format!("its deadline has passed ({state})"));
    }
    match progress.result.take_if(|result| matches!(result, TaskResult::Failed(_) | TaskResult::Interrupted(_))) {
        Some(TaskResult::Interrupted(cause)) if progress.interruptions < MAX_INTERRUPTIONS => {
            (progress.interruptions, progress.paused_until) = (progress.interruptions + 1, view.now + PAUSE);
            return Next::Wait(format!("it starts again, because {cause}"));
        }
        Some(TaskResult::Failed(cause) | TaskResult::Interrupted(cause)) => {
            // Kept, in case the proposal of the failure is lost.
            progress.result = Some(TaskResult::Failed(cause.clone()));
            return Next::Fail(cause);
        }
        _ => {}
    }
    match &operation.work {
        Work::Transfer(transfer) => transfer::next(view, transfer, progress),
        Work::Drain(node) => drain::next(view, operation.id, *node),
        Work::SecretRollout(key) => secret_rollout::next(view, key),
        Work::KeyRotation => key_rotation::next(progress),
    }
}

fn perform(ctx: &mut LeaderContext<'_>, operation: &Operation, progress: &mut PhaseProgress, next: Next) {
    let (id, from) = (operation.id, operation.phase);
    let step = |to, failure, keep_replaced| {
        vec![Change::AdvanceOperation(OperationStep { id, from, to, failure, keep_replaced })]
    };
    let changes = match next {
        Next::Wait(detail) => return progress.detail = detail,
        Next::Run(task, detail) => {
            if progress.task.is_none() {
                (progress.task, progress.transferred) = (Some(ctx.start_task(task)), Bytes(0));
            }
            return progress.detail = detail;
        }
        Next::Propose(changes) => changes,
        Next::Enter(phase) => step(phase, None, false),
        Next::Commit { keep_replaced } => step(OperationPhase::Activating, None, keep_replaced),
        Next::Fail(cause) => step(OperationPhase::Failed, Some(cause), false),
    };
    progress.paused_until = ctx.now + PAUSE;
    for change in changes {
        trial::before_change(ctx, &change);
        ctx.propose_as(&operation.by, change);
    }
}

/// Lets an operation continue whose proposals are committed.
pub fn resume(ctx: &mut LeaderContext<'_>) {
    ctx.state.operations.due = true;
    for operation in ctx.model.operations.values() {
        let is_committed = match &operation.work {
            Work::Drain(_) => true,
            Work::SecretRollout(key) => ctx.model.apps_behind_secret(key).next().is_none(),
            Work::Transfer(_) | Work::KeyRotation => false,
        };
        if let Some(progress) = ctx.state.operations.progress.get_mut(&operation.id).filter(|_| is_committed) {
            progress.paused_until = ctx.now;
        }
    }
}

/// Takes in a result. Does nothing if the task was not an operation's.
pub fn task_ended(ctx: &mut LeaderContext<'_>, task: TaskId, result: TaskResult) {
    if let Some(progress) = ctx.state.operations.of_task(task) {
        (progress.task, progress.result) = (None, Some(result));
        ctx.state.operations.due = true;
    }
}
