//! Makes the files on the nodes agree with the recorded volumes. One step at a time runs for each key.
//!
//! A file is deleted only if an operator has removed it, if the log says that it has expired, or if the log says that it was never
//! committed. Any other unknown file stays.

use bellows_types::volume::{HeldVolume, VolumeAction, VolumeFileState};
use bellows_types::{Millis, NodeId};

use crate::context::{ClusterView, LeaderContext};
use crate::model::command::Change;
use crate::model::volumes::{VolumeFile, VolumeRecord};
use crate::state::volumes::{Deletion, TakenStep, VolumeStep, VolumeWork};
use crate::task::{Task, TaskId, TaskResult};

/// Time for a report or a commit to arrive before its step is repeated.
const RESULT_DELAY: Millis = Millis(1_000);
const RETRY_DELAY: Millis = Millis(5_000);

pub fn plan_changed(ctx: &mut LeaderContext<'_>) {
    while let Some(key) = ctx.state.volumes.to_plan.pop_first() {
        plan(ctx, key);
    }
}

/// Plans the keys that wait for something, and those with expired data.
pub fn mark_waiting(ctx: &mut LeaderContext<'_>) {
    let expired = ctx.model.replaced.iter().filter(|(_, expires)| **expires <= ctx.now).map(|(file, _)| &file.key);
    let volumes = &mut ctx.state.volumes;
    volumes.to_plan.extend(volumes.work.keys().chain(expired).cloned());
}

fn plan(ctx: &mut LeaderContext<'_>, key: String) {
    settle_deletions(ctx, &key);
    let steps = needed_steps(&ctx.view(), &key);
    let is_waiting = has_unsettled_files(&ctx.view(), &key);
    let mut work = ctx.state.volumes.work.remove(&key).unwrap_or_default();
    work.taken.retain(|taken| steps.contains(&taken.step));
    let is_due = |step: &VolumeStep| work.taken.iter().all(|taken| taken.step != *step || taken.repeat_at <= ctx.now);
    if let Some(step) = steps.into_iter().find(is_due).filter(|_| work.running.is_none()) {
        match step.clone() {
            VolumeStep::Call { node, label, action } => {
                let files_of = ctx.view().files_for(&key).filter(|_| matches!(action, VolumeAction::Create { .. }));
                work.running = Some((ctx.start_task(Task::Volume { node, label, action, files_of }), step));
            }
            VolumeStep::Propose(change) => {
                ctx.propose(change);
                note_taken(&mut work, TakenStep { step, repeat_at: ctx.now + RESULT_DELAY, error: None });
            }
        }
    }
    if is_waiting || work.running.is_some() || !work.taken.is_empty() {
        ctx.state.volumes.work.insert(key, work);
    }
}

fn note_taken(work: &mut VolumeWork, taken: TakenStep) {
    work.taken.retain(|earlier| earlier.step != taken.step);
    work.taken.push(taken);
}

/// Takes in the result of a call. Does nothing if the task was not for a volume's step.
pub fn task_ended(ctx: &mut LeaderContext<'_>, task: TaskId, result: &TaskResult) {
    let now = ctx.now;
    let is_its = |work: &VolumeWork| work.running.as_ref().is_some_and(|(running, _)| *running == task);
    let Some((key, work)) = ctx.state.volumes.work.iter_mut().find(|(_, work)| is_its(work)) else { return };
    let (key, Some((_, step))) = (key.clone(), work.running.take()) else { return };
    let VolumeStep::Call { node, label, action } = step.clone() else { return };
    let (delay, error) = match result {
        TaskResult::Failed(cause) => {
            (RETRY_DELAY, Some(format!("{} cannot {}: {cause}", ctx.model.node_name(node), verb(action))))
        }
        _ => (RESULT_DELAY, None),
    };
    note_taken(work, TakenStep { step, repeat_at: now + delay, error: error.clone() });
    let file = VolumeFile { key: key.clone(), node, generation: label.generation };
    match (action, result) {
        (_, TaskResult::Interrupted(_)) => {}
        (VolumeAction::Delete { .. }, _) => {
            let deletion = ctx.state.volumes.deletions.get_mut(&file);
            deletion
                .into_iter()
                .for_each(|deletion| *deletion = error.clone().map_or(Deletion::Done, Deletion::Failed));
        }
        _ => {}
    }
    ctx.state.to_plan.extend(ctx.state.volumes.users.get(&key).into_iter().flatten());
    ctx.state.volumes.to_plan.insert(key);
}

fn verb(action: VolumeAction) -> String {
    match action {
        VolumeAction::Create { .. } => "create it".to_owned(),
        VolumeAction::Grow { size } => format!("enlarge it to {size}"),
        VolumeAction::Activate { .. } => "activate it".to_owned(),
        VolumeAction::SetAside => "set its replaced data aside".to_owned(),
        VolumeAction::Delete { .. } => "delete it".to_owned(),
    }
}

/// Forgets deletions that are complete, and gives up those on lost nodes.
fn settle_deletions(ctx: &mut LeaderContext<'_>, key: &str) {
    let view = ctx.view();
    let next = |(file, deletion): (&VolumeFile, &Deletion)| {
        let is_reported = view.state.volumes.file(key, file.node, file.generation).is_some();
        let lost =
            || Deletion::Failed(format!("{} was lost before it had deleted the data", view.node_name(file.node)));
        match deletion {
            Deletion::Wanted(..) if view.is_gone(file.node) => Some((file.clone(), Some(lost()))),
            Deletion::Done if !is_reported || view.is_gone(file.node) => Some((file.clone(), None)),
            Deletion::Wanted(..) | Deletion::Done | Deletion::Failed(_) => None,
        }
    };
    for (file, deletion) in view.state.volumes.deletions_of(key).filter_map(next).collect::<Vec<_>>() {
        match deletion {
            Some(deletion) => ctx.state.volumes.deletions.insert(file, deletion),
            None => ctx.state.volumes.deletions.remove(&file),
        };
    }
}

/// Returns whether a step waits for something that does not concern the volume itself, such as the end of a replica.
fn has_unsettled_files(view: &ClusterView<'_>, key: &str) -> bool {
    let volumes = &view.state.volumes;
    let awaits_stop = view.model.volumes.get(key).is_some_and(|record| view.may_write_files_of(key, record));
    awaits_stop
        || volumes.deletions_of(key).any(|(file, _)| volumes.is_being_deleted(file))
        || volumes.files(key).any(|(node, file)| view.is_connected(node) && is_superseded(view, file))
}

fn is_superseded(view: &ClusterView<'_>, file: &HeldVolume) -> bool {
    let record = view.model.volumes.get(&file.label.key);
    file.state == VolumeFileState::Active && record.is_some_and(|record| file.label.generation < record.generation)
}

/// Returns the steps that are possible now, the most urgent first.
fn needed_steps(view: &ClusterView<'_>, key: &str) -> Vec<VolumeStep> {
    let deletions = view.state.volumes.deletions_of(key).filter_map(|(file, deletion)| match deletion {
        Deletion::Wanted(label, state) => Some(VolumeStep::Call {
            node: file.node,
            label: label.clone(),
            action: VolumeAction::Delete { state: *state },
        }),
        Deletion::Done | Deletion::Failed(_) => None,
    });
    let own = view.model.volumes.get(key).and_then(|record| step_for_record(view, key, record));
    let others = view.state.volumes.files(key).filter_map(|(node, file)| {
        Some(VolumeStep::Call { node, label: file.label.clone(), action: action_for_file(view, node, file)? })
    });
    let is_gone = |file: &&VolumeFile| {
        view.is_connected(file.node) && view.state.volumes.file(key, file.node, file.generation).is_none()
    };
    let forgotten = view.model.replaced_files(key).filter(is_gone);
    let forgotten = forgotten.map(|file| VolumeStep::Propose(Change::ForgetReplaced(file.clone())));
    let is_possible = |step: &VolumeStep| !matches!(step, VolumeStep::Call { node, .. } if !view.is_connected(*node));
    deletions.chain(own).chain(others).chain(forgotten).filter(is_possible).collect()
}

fn step_for_record(view: &ClusterView<'_>, key: &str, record: &VolumeRecord) -> Option<VolumeStep> {
    let volumes = &view.state.volumes;
    let call = |action| Some(VolumeStep::Call { node: record.node, label: record.label(key), action });
    let propose = |node, size| {
        Some(VolumeStep::Propose(Change::RecordVolume {
            key: key.to_owned(),
            generation: record.generation,
            node,
            size,
        }))
    };
    if let Some(file) = view.file_to_activate(key, record) {
        // The file that is active there must be set aside first.
        return call(VolumeAction::Activate { from: file.label.generation })
            .filter(|_| volumes.active_on(key, record.node).is_none());
    }
    if view.model.operation_on(key).is_some() {
        return None;
    }
    if !view.model.nodes.contains_key(&record.node) {
        let (node, file) =
            volumes.active_files(key).find(|(node, file)| is_returned(view, key, record, (*node, file)))?;
        return propose(node, file.size);
    }
    let (size, file) = (view.wanted_size(key), view.recorded_file(key));
    match file.map(|file| file.size) {
        Some(actual) if actual > record.size => propose(record.node, actual),
        _ if size <= record.size => None,
        None if !record.is_created() && !view.may_write_files_of(key, record) => call(VolumeAction::Create { size }),
        None => None,
        Some(_) => call(VolumeAction::Grow { size }),
    }
}

/// A file without an id is recognised by the name under which its server has joined again.
fn is_returned(view: &ClusterView<'_>, key: &str, record: &VolumeRecord, (node, file): (NodeId, &HeldVolume)) -> bool {
    file.label == record.label(key) && (record.id.0 != 0 || view.node_name(node) == view.node_name(record.node))
}

fn action_for_file(view: &ClusterView<'_>, node: NodeId, file: &HeldVolume) -> Option<VolumeAction> {
    let (key, generation) = (&file.label.key, file.label.generation);
    let delete = Some(VolumeAction::Delete { state: file.state });
    match file.state {
        VolumeFileState::Active => {
            (is_superseded(view, file) && view.volume_user_on(key, node).is_none()).then_some(VolumeAction::SetAside)
        }
        // An operation may be about to adopt it.
        _ if view.model.operation_on(key).is_some() => None,
        VolumeFileState::Staged => delete.filter(|_| view.is_abandoned(file)),
        VolumeFileState::SetAside => {
            let expires = view.model.replaced.get(&VolumeFile { key: key.clone(), node, generation })?;
            // While the new data is unreachable, the old data is the best that an operator has.
            let is_replaced =
                |record: &VolumeRecord| view.is_connected(record.node) && view.recorded_file(key).is_some();
            delete.filter(|_| *expires <= view.now && view.model.volumes.get(key).is_none_or(is_replaced))
        }
    }
}
