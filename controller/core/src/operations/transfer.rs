//! Moves, restores and adopts volumes. The old data stays the volume until one log entry gives it the new generation.

use bellows_types::NodeId;

use super::Next;
use crate::context::ClusterView;
use crate::model::operations::{OperationPhase, Transfer, TransferSource};
use crate::model::volumes::VolumeRecord;
use crate::plan::prefetch;
use crate::state::operations::PhaseProgress;
use crate::task::{StagedData, Task};

pub(super) fn next(view: &ClusterView<'_>, transfer: &Transfer, progress: &mut PhaseProgress) -> Next {
    let target = view.node_name(transfer.to);
    if view.is_gone(transfer.to) {
        return Next::Fail(match progress.phase {
            OperationPhase::Activating => {
                format!(
                    "{target} was lost after it had got the data. The app waits for it; `bellows orphan ls` lists the earlier data"
                )
            }
            _ => format!("{target} was lost; the volume is as it was"),
        });
    }
    if !view.is_connected(transfer.to) {
        return Next::Wait(format!("{target} is not connected"));
    }
    match progress.phase {
        OperationPhase::Pulling => pull(view, transfer),
        OperationPhase::Receiving => stage(view, transfer, progress).unwrap_or(Next::Enter(OperationPhase::Stopping)),
        OperationPhase::Stopping => stop(view, transfer),
        OperationPhase::Copying => stage(view, transfer, progress).unwrap_or(Next::Commit { keep_replaced: false }),
        _ => match transfer.volumes.keys().find(|key| view.recorded_file(key).is_none()) {
            Some(key) => activate(view, key, &transfer.volumes[key]),
            None => Next::Enter(OperationPhase::Succeeded),
        },
    }
}

/// Lets the apps run until the target has their images. A node without disk space for those cannot start them.
fn pull(view: &ClusterView<'_>, transfer: &Transfer) -> Next {
    let mut specs = prefetch::running_users(view, transfer).map(|app| &app.serving().spec);
    let Some(spec) = specs.find(|spec| prefetch::lacks_images(view, transfer.to, spec)) else {
        return Next::Enter(OperationPhase::Stopping);
    };
    let progress = view.state.images.pull(transfer.to, spec).map(|text| format!(": {text}")).unwrap_or_default();
    Next::Wait(format!("app {} runs on until {} has its image{progress}", spec.name, view.node_name(transfer.to)))
}

fn activate(view: &ClusterView<'_>, key: &str, record: &VolumeRecord) -> Next {
    let target = view.node_name(record.node);
    Next::Wait(view.state.volumes.error(key).map_or_else(|| format!("{target} takes {key} into use"), str::to_owned))
}

/// Stages one volume after another. Returns `None` when the target has all of them.
fn stage(view: &ClusterView<'_>, transfer: &Transfer, progress: &mut PhaseProgress) -> Option<Next> {
    let mut missing = transfer.volumes.iter().filter(|(key, _)| !progress.staged.contains(*key));
    let (key, target) = missing.next()?;
    // A report may come before the task's result. Only the result ends a task, so that each result belongs to the current key.
    let is_reported = progress.task.is_none() && view.state.volumes.file(key, transfer.to, target.generation).is_some();
    if progress.result.take().is_some() || is_reported {
        progress.staged.insert(key.clone());
        return stage(view, transfer, progress);
    }
    let data = match (transfer.source, view.model.volumes.get(key)) {
        (TransferSource::Upload(number), _) => StagedData::Upload(number),
        (_, Some(source)) if view.is_connected(source.node) => {
            StagedData::File { node: source.node, label: source.label(key) }
        }
        (_, Some(source)) => return Some(without_source(view, source.node)),
        (_, None) => return Some(Next::Fail(format!("volume {key} was removed"))),
    };
    let task = Task::Stage { data, node: transfer.to, label: target.label(key), size: target.size };
    Some(Next::Run(task, format!("{} receives {key}", view.node_name(transfer.to))))
}

fn without_source(view: &ClusterView<'_>, node: NodeId) -> Next {
    match view.is_gone(node) {
        true => Next::Fail(format!("{} was lost; the volume stays there", view.node_name(node))),
        false => Next::Wait(format!("{} is not connected", view.node_name(node))),
    }
}

/// Waits until no replica on a reachable node can write any more. The planner stops them, because their volume is paused.
fn stop(view: &ClusterView<'_>, transfer: &Transfer) -> Next {
    let is_move = transfer.source == TransferSource::Nodes;
    let mut keep_replaced = false;
    for key in transfer.volumes.keys() {
        let recorded = view.model.volumes.get(key).map(|record| record.node);
        for node in recorded.into_iter().chain(view.state.volumes.active_files(key).map(|(node, _)| node)) {
            if view.is_gone(node) && !(is_move && recorded == Some(node)) {
                keep_replaced |= recorded == Some(node);
            } else if !view.is_connected(node) {
                return without_source(view, node);
            } else if let Some(replica) = view.volume_user_on(key, node) {
                return Next::Wait(format!("replica {} on {} stops", replica.id, view.node_name(node)));
            }
        }
        if let Some(problem) = source_problem(view, transfer, key) {
            return Next::Fail(problem);
        }
    }
    if is_move { Next::Enter(OperationPhase::Copying) } else { Next::Commit { keep_replaced } }
}

fn source_problem(view: &ClusterView<'_>, transfer: &Transfer, key: &str) -> Option<String> {
    match transfer.source {
        TransferSource::Nodes => view.lost_data(key, view.model.volumes.get(key)?),
        TransferSource::Upload(_) => None,
        TransferSource::File(_) => {
            let generation = transfer.volumes.get(key)?.adopted_from?;
            let is_gone = view.state.volumes.file(key, transfer.to, generation).is_none();
            is_gone.then(|| format!("{} no longer has generation {generation}", view.node_name(transfer.to)))
        }
    }
}
