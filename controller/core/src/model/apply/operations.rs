//! Commands that start, advance and end operations.

use bellows_types::{OperationId, VolumeId};

use super::{Application, forget_oldest};
use crate::effect::EventKind;
use crate::limits::MAX_ENDED_OPERATIONS;
use crate::model::command::{OperationStart, OperationStep, Outcome, Refusal};
use crate::model::operations::{OPERATION_TIME, Operation, OperationPhase, Transfer, TransferSource, Work};
use crate::model::volumes::{REPLACED_DATA_KEPT, VolumeFile};

impl Application<'_> {
    pub(super) fn start_operation(&mut self, start: &OperationStart) -> Result<Outcome, Refusal> {
        let running = self.model.check_operation_start(start)?.map(|running| running.id);
        if let Some(change) = &start.with {
            self.run(change)?;
        }
        if let Some(id) = running {
            return Ok(Outcome::Operation { id });
        }
        let mut work = start.work.clone();
        if let Work::Transfer(transfer) = &mut work {
            self.assign_generations(transfer);
        }
        self.model.last_operation.0 += 1;
        let operation = Operation {
            id: self.model.last_operation,
            phase: work.first_phase(self.model),
            work,
            parent: start.parent,
            by: self.command.by.clone(),
            started: self.command.at,
            deadline: start.deadline,
            warning: start.warning.clone(),
            failure: None,
            committed: false,
        };
        let (id, text) = (operation.id, format!("{} started", operation.describe(self.model)));
        self.model.operations.insert(id, operation);
        self.audit(EventKind::ClusterChanged, None, None, "operation_started", text);
        Ok(Outcome::Operation { id })
    }

    /// Starts an operation that gives the newest version of a secret to the apps that lack it, if there are any.
    pub(super) fn roll_out_secret(&mut self, key: &str) -> Result<(), Refusal> {
        if self.model.apps_behind_secret(key).next().is_none() {
            return Ok(());
        }
        let (work, deadline) = (Work::SecretRollout(key.to_owned()), self.command.at + OPERATION_TIME);
        self.start_operation(&OperationStart { work, parent: None, deadline, warning: None, with: None }).map(drop)
    }

    /// Each attempt gets generations of its own, so that what a failed one has left is never taken for the result of another.
    fn assign_generations(&mut self, transfer: &mut Transfer) {
        for volume in transfer.volumes.values_mut() {
            volume.generation = self.next_volume_generation();
            if volume.id == VolumeId(0) {
                volume.id = VolumeId(volume.generation.0);
            }
        }
    }

    /// Ignored if the operation has left the phase meanwhile.
    pub(super) fn advance_operation(&mut self, step: &OperationStep) {
        // A newer version may have joined a rollout since the leader found it complete.
        let is_incomplete = |one: &Operation| matches!(&one.work, Work::SecretRollout(key) if self.model.apps_behind_secret(key).next().is_some());
        if step.to == OperationPhase::Succeeded && self.model.operations.get(&step.id).is_some_and(is_incomplete) {
            return;
        }
        let Some(operation) = self.model.operations.get_mut(&step.id).filter(|one| one.phase == step.from) else {
            return;
        };
        if step.to.has_ended() {
            return self.end_operation(step.id, step.to, step.failure.clone());
        }
        operation.phase = step.to;
        if let (Work::Transfer(transfer), OperationPhase::Activating) = (&mut operation.work, step.to) {
            transfer.keep_replaced |= step.keep_replaced;
            operation.committed = true;
            let transfer = transfer.clone();
            self.commit_transfer(&transfer);
        }
    }

    fn commit_transfer(&mut self, transfer: &Transfer) {
        for (key, record) in &transfer.volumes {
            let before = self.model.volumes.insert(key.clone(), *record);
            if let Some(before) = before.filter(|before| before.is_created() && !transfer.keep_replaced) {
                self.model.replaced.insert(before.file(key), self.command.at + REPLACED_DATA_KEPT);
            }
            if let Some(generation) = record.adopted_from {
                self.model.replaced.remove(&VolumeFile { key: key.clone(), node: transfer.to, generation });
            }
            let verb = if transfer.source == TransferSource::Nodes { "moved" } else { "restored" };
            let node = self.model.node_name(transfer.to);
            self.audit_volume(format!("volume {key} {verb} to {node} as generation {}", record.generation));
        }
    }

    pub(super) fn cancel_operation(&mut self, id: OperationId) -> Result<Outcome, Refusal> {
        self.model.check_cancellation(id)?;
        self.end_operation(id, OperationPhase::Cancelled, Some(format!("cancelled by {}", self.command.by)));
        Ok(Outcome::Operation { id })
    }

    /// A drain ends with a move of it that fails, and its move ends with it unless that is committed.
    pub(super) fn end_operation(&mut self, id: OperationId, phase: OperationPhase, failure: Option<String>) {
        let Some(running) = self.model.operations.remove(&id) else { return };
        let ended = Operation { phase, failure: failure.clone(), ..running };
        let cause = failure.as_ref().filter(|_| phase == OperationPhase::Failed).map(|cause| format!(": {cause}"));
        let text = format!("{} {}{}", ended.describe(self.model), phase.name(), cause.unwrap_or_default());
        self.audit(EventKind::ClusterChanged, None, None, &format!("operation_{}", phase.name()), text.clone());
        let parent = ended.parent.filter(|_| phase != OperationPhase::Succeeded);
        self.model.ended_operations.push(ended);
        forget_oldest(&mut self.model.ended_operations, MAX_ENDED_OPERATIONS);
        let child = self.model.operations.values().find(|other| other.parent == Some(id) && !other.committed);
        for related in child.map(|child| child.id).into_iter().chain(parent) {
            self.end_operation(related, phase, Some(text.clone()));
        }
    }
}
