//! Operations in the Raft log.

use bellows_core::model::command::{OperationStart, OperationStep};
use bellows_core::model::operations::{Operation, OperationPhase, Transfer, TransferSource, Work};
use bellows_proto::log as wire;
use bellows_types::wire::{InvalidField, required};
use bellows_types::{NodeId, OperationId, Timestamp, VolumeGeneration};

use super::Result;
use super::log::{change_alone_from_log, change_alone_to_log};
use super::mounts::{volumes_from_log, volumes_to_log};

pub(super) const PHASES: [(OperationPhase, wire::Phase); 12] = [
    (OperationPhase::Pulling, wire::Phase::Pulling),
    (OperationPhase::Receiving, wire::Phase::Receiving),
    (OperationPhase::Stopping, wire::Phase::Stopping),
    (OperationPhase::Copying, wire::Phase::Copying),
    (OperationPhase::Activating, wire::Phase::Activating),
    (OperationPhase::Moving, wire::Phase::Moving),
    (OperationPhase::Releasing, wire::Phase::Releasing),
    (OperationPhase::Distributing, wire::Phase::Distributing),
    (OperationPhase::Resealing, wire::Phase::Resealing),
    (OperationPhase::Succeeded, wire::Phase::Succeeded),
    (OperationPhase::Failed, wire::Phase::Failed),
    (OperationPhase::Cancelled, wire::Phase::Cancelled),
];

fn phase_to_log(phase: OperationPhase) -> i32 {
    PHASES.iter().find(|(own, _)| *own == phase).map_or(0, |(_, stored)| (*stored).into())
}

fn phase_from_log(number: i32) -> Result<OperationPhase> {
    let found = PHASES.iter().find(|(_, stored)| i32::from(*stored) == number);
    found.map(|(own, _)| *own).ok_or_else(|| InvalidField::unknown_value("phase", number))
}

fn optional(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

fn work_to_log(work: &Work) -> wire::Work {
    use wire::work::Work as Wire;
    let work = match work {
        Work::Transfer(transfer) => Wire::Transfer(transfer_to_log(transfer)),
        Work::Drain(node) => Wire::Drain(node.0),
        Work::SecretRollout(key) => Wire::SecretRollout(key.clone()),
        Work::KeyRotation => Wire::KeyRotation(wire::work::KeyRotation {}),
    };
    wire::Work { work: Some(work) }
}

fn work_from_log(work: Option<wire::Work>) -> Result<Work> {
    use wire::work::Work as Wire;
    Ok(match required("work", required("work", work)?.work)? {
        Wire::Transfer(transfer) => Work::Transfer(transfer_from_log(transfer)?),
        Wire::Drain(node) => Work::Drain(NodeId(node)),
        Wire::SecretRollout(key) => Work::SecretRollout(key),
        Wire::KeyRotation(_) => Work::KeyRotation,
    })
}

fn transfer_to_log(transfer: &Transfer) -> wire::Transfer {
    use wire::transfer::{Nodes, Source};
    let source = match transfer.source {
        TransferSource::Nodes => Source::Nodes(Nodes {}),
        TransferSource::Upload(number) => Source::Upload(number),
        TransferSource::File(generation) => Source::File(generation.0),
    };
    let volumes = volumes_to_log(&transfer.volumes);
    wire::Transfer { source: Some(source), to: transfer.to.0, volumes, keep_replaced: transfer.keep_replaced }
}

fn transfer_from_log(transfer: wire::Transfer) -> Result<Transfer> {
    use wire::transfer::Source;
    let source = match required("source", transfer.source)? {
        Source::Nodes(_) => TransferSource::Nodes,
        Source::Upload(number) => TransferSource::Upload(number),
        Source::File(generation) => TransferSource::File(VolumeGeneration(generation)),
    };
    let volumes = volumes_from_log(transfer.volumes);
    Ok(Transfer { source, to: NodeId(transfer.to), volumes, keep_replaced: transfer.keep_replaced })
}

pub(super) fn start_to_log(start: &OperationStart) -> Box<wire::StartOperation> {
    Box::new(wire::StartOperation {
        work: Some(work_to_log(&start.work)),
        parent: start.parent.map(|parent| parent.0),
        deadline_unix_ms: start.deadline.0,
        warning: start.warning.clone().unwrap_or_default(),
        with: start.with.as_ref().map(|change| Box::new(change_alone_to_log("", change))),
    })
}

pub(super) fn start_from_log(start: wire::StartOperation) -> Result<Box<OperationStart>> {
    Ok(Box::new(OperationStart {
        work: work_from_log(start.work)?,
        parent: start.parent.map(OperationId),
        deadline: Timestamp(start.deadline_unix_ms),
        warning: optional(start.warning),
        with: start.with.map(|command| change_alone_from_log(*command)).transpose()?.map(|(_, change)| change),
    }))
}

pub(super) fn step_to_log(step: &OperationStep) -> wire::AdvanceOperation {
    wire::AdvanceOperation {
        id: step.id.0,
        from: phase_to_log(step.from),
        to: phase_to_log(step.to),
        failure: step.failure.clone().unwrap_or_default(),
        keep_replaced: step.keep_replaced,
    }
}

pub(super) fn step_from_log(step: wire::AdvanceOperation) -> Result<OperationStep> {
    Ok(OperationStep {
        id: OperationId(step.id),
        from: phase_from_log(step.from)?,
        to: phase_from_log(step.to)?,
        failure: optional(step.failure),
        keep_replaced: step.keep_replaced,
    })
}

pub(super) fn operation_to_log(operation: &Operation) -> wire::Operation {
    wire::Operation {
        id: operation.id.0,
        work: Some(work_to_log(&operation.work)),
        phase: phase_to_log(operation.phase),
        parent: operation.parent.map(|parent| parent.0),
        by: operation.by.clone(),
        started_unix_ms: operation.started.0,
        deadline_unix_ms: operation.deadline.0,
        warning: operation.warning.clone().unwrap_or_default(),
        failure: operation.failure.clone().unwrap_or_default(),
        committed: operation.committed,
    }
}

pub(super) fn operation_from_log(operation: wire::Operation) -> Result<Operation> {
    Ok(Operation {
        id: OperationId(operation.id),
        work: work_from_log(operation.work)?,
        phase: phase_from_log(operation.phase)?,
        parent: operation.parent.map(OperationId),
        by: operation.by,
        started: Timestamp(operation.started_unix_ms),
        deadline: Timestamp(operation.deadline_unix_ms),
        warning: optional(operation.warning),
        failure: optional(operation.failure),
        committed: operation.committed,
    })
}
