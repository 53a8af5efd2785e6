//! Commands in the Raft log.

use std::collections::{BTreeMap, BTreeSet};

use super::pools::{pool_change_from_log, pool_change_to_log};
use super::scaling::{
    metric_update_from_log, metric_update_to_log, override_request_from_log, override_request_to_log,
};
use bellows_core::model::command::{AdoptedRevision, Change, Command, Decision, NodeState, Outcome};
use bellows_core::model::group::GroupState;
use bellows_core::model::volumes::VolumeRecord;
use bellows_core::model::{SealedSecret, TerminatedReplica};
use bellows_proto::log as wire;
use bellows_types::wire::{InvalidField, convert_each, convert_required, required};
use bellows_types::{
    AppId, Bytes, ClusterRange, Generation, NodeId, OperationId, RevisionNumber, Termination, Timestamp,
    VolumeGeneration,
};

use super::Result;
use super::access::{access_change_from_log, access_change_to_log};
use super::acme::{acme_change_from_log, acme_change_to_log};
use super::declarations::{
    adopted_from_log, adopted_to_log, apps_from_log, apps_to_log, awaited_from_log, awaited_to_log,
    declaration_from_log, unknown_node_from_log, unknown_node_to_log,
};
use super::group::{group_from_log, group_to_log};
use super::images::{register_image_from_log, register_image_to_log, registry_from_log, registry_to_log};
use super::memory::{peaks_from_log, peaks_to_log};
use super::mounts::{
    file_from_log, file_to_log, successors_from_log, successors_to_log, volume_to_log, volumes_from_log, volumes_to_log,
};
use super::node_ports::{recorded_ports_from_log, recorded_ports_to_log};
use super::operations::{start_from_log, start_to_log, step_from_log, step_to_log};
use super::rejection::{refusal_from_log, refusal_to_log};
use super::rollouts::{rollout_from_log, rollout_to_log};
use super::runs::{run_change_from_log, run_change_to_log};
use crate::migrate;

pub(crate) fn command_to_log(command: &Command) -> wire::Command {
    wire::Command {
        at_unix_ms: command.at.0,
        by: command.by.clone(),
        key: command.key.clone(),
        change: Some(change_to_log(&command.change)),
    }
}

pub(crate) fn command_from_log(command: wire::Command) -> Result<Command> {
    let change = change_from_log(required("change", command.change)?)?;
    Ok(Command { at: Timestamp(command.at_unix_ms), by: command.by, key: command.key, change })
}

fn change_to_log(change: &Change) -> wire::command::Change {
    use wire::command::Change as Wire;
    match change {
        Change::FoundCluster { cluster, incarnation, rebalances } => Wire::FoundCluster(wire::FoundCluster {
            cluster: cluster.clone(),
            incarnation: *incarnation,
            rebalances: *rebalances,
        }),
        Change::ApplyApp { spec, digest, expected } => Wire::ApplyApp(apply_to_log(spec, digest, *expected)),
        Change::ScaleApp { tenant, name, replicas, expected } => {
            Wire::ScaleApp(scale_to_log(tenant, name, *replicas, *expected))
        }
        Change::RemoveApp { tenant, name, expected } => Wire::RemoveApp(removal_to_log(tenant, name, *expected)),
        Change::RecordWanted { wanted } => Wire::RecordWanted(wanted_to_log(wanted)),
        Change::RecordMemory { peaks } => Wire::RecordMemory(peaks_to_log(peaks)),
        Change::SetRollout { app, revision, phase } => Wire::SetRollout(rollout_to_log(*app, *revision, phase)),
        Change::RecordGood { app, revision } => Wire::RecordGood(wire::RecordGood { app: app.0, revision: revision.0 }),
        Change::Retired(change) => migrate::retired_to_log(change),
        Change::JoinNode { name, machine, labels } => {
            Wire::JoinNode(wire::JoinNode { name: name.clone(), machine: machine.clone(), labels: labels.clone() })
        }
        Change::SetNodeState { node, state } => Wire::SetNodeState(set_node_state_to_log(*node, *state)),
        Change::SetShutdown { node, at } => Wire::SetShutdown(set_shutdown_to_log(*node, *at)),
        Change::RemoveNode { node } => Wire::RemoveNode(wire::RemoveNode { node: node.0 }),
        Change::RegisterImage { name, digest, manifests, size, source } => {
            register_image_to_log(name, (digest, manifests), *size, source)
        }
        Change::RemoveImage { name } => Wire::RemoveImage(wire::RemoveImage { name: name.clone() }),
        Change::CreateToken { hash, expires } => {
            Wire::CreateToken(wire::CreateToken { hash: hash.clone(), expires_unix_ms: expires.0 })
        }
        Change::SetRegistry { host, settings } => Wire::SetRegistry(registry_to_log(host, settings)),
        Change::SetGroup { group, description } => Wire::SetGroup(set_group_to_log(group, description)),
        Change::Reseal { old, new } => Wire::Reseal(wire::Reseal { old: old.0.clone(), new: new.0.clone() }),
        Change::SetSecret { key, value } => {
            Wire::SetSecret(wire::SetSecret { key: key.clone(), sealed: value.clone().map(|value| value.0) })
        }
        Change::RaiseFeatureLevel(level) => Wire::RaiseFeatureLevel(*level),
        Change::KeepFiles(kept) => Wire::KeepFiles(super::declarations::kept_files_to_log(kept)),
        Change::Resume => Wire::Resume(wire::Resume {}),
        Change::RecordEnded { ended } => Wire::RecordEnded(ended_to_log(ended)),
        Change::ChooseRange(range) => Wire::ChooseRange(range.to_string()),
        Change::ApplyApps { apps, new_volumes, removed, fingerprint, secrets, is_rollback } => {
            Wire::ApplyApps(apps_to_log(apps, new_volumes, removed, *fingerprint, secrets, *is_rollback))
        }
        Change::SkipIds { incarnation } => Wire::SkipIds(*incarnation),
        Change::AwaitNodes { added, removed } => Wire::AwaitNodes(awaited_to_log(added, removed)),
        Change::RecordVolume { key, generation, node, size } => record_volume_to_log(key, *generation, *node, *size),
        Change::RemoveVolume { key } => Wire::RemoveVolume(key.clone()),
        Change::RecordBackup { volumes } => Wire::RecordBackup(saved_volumes_to_log(volumes)),
        Change::SetSuccessors(all) => Wire::SetSuccessors(wire::NodeSuccessors { successors: successors_to_log(all) }),
        Change::RemoveSecret { key } => Wire::RemoveSecret(key.clone()),
        Change::ForgetReplaced(file) => Wire::ForgetReplaced(file_to_log(file)),
        Change::StartOperation(start) => Wire::StartOperation(start_to_log(start)),
        Change::AdvanceOperation(step) => Wire::AdvanceOperation(step_to_log(step)),
        Change::CancelOperation { id } => Wire::CancelOperation(id.0),
        Change::Adopt { revision, volumes } => Wire::Adopt(adopt_to_log(revision.as_ref(), volumes)),
        Change::AdoptNode(node) => Wire::AdoptNode(unknown_node_to_log(node)),
        Change::RejectNode(node) => Wire::RejectNode(unknown_node_to_log(node)),
        Change::Acme(change) => Wire::Acme(acme_change_to_log(change)),
        Change::OverrideScale(request) => Wire::OverrideScale(override_request_to_log(request)),
        Change::SetRebalancing(is_on) => Wire::SetRebalancing(*is_on),
        Change::Run(change) => Wire::Run(run_change_to_log(change)),
        Change::Access(change) => Wire::Access(access_change_to_log(change)),
        Change::RecordPorts { nodes, ports } => Wire::RecordPorts(recorded_ports_to_log(nodes, ports)),
        Change::Pool(change) => Wire::Pool(pool_change_to_log(change)),
        Change::SetMetric(update) => Wire::SetMetric(metric_update_to_log(update)),
    }
}

fn ended_to_log(ended: &[bellows_core::model::TerminatedReplica]) -> wire::RecordEnded {
    wire::RecordEnded { ended: ended.iter().map(terminated_to_log).collect() }
}

fn set_node_state_to_log(node: NodeId, state: NodeState) -> wire::SetNodeState {
    wire::SetNodeState { node: node.0, state: Some(node_state_to_log(state)) }
}

fn set_shutdown_to_log(node: NodeId, at: Option<Timestamp>) -> wire::SetShutdown {
    wire::SetShutdown { node: node.0, at_unix_ms: at.map(|at| at.0) }
}

fn apply_to_log(
    spec: &bellows_types::AppSpec,
    digest: &bellows_types::SpecDigest,
    expected: Option<Generation>,
) -> wire::ApplyApp {
    wire::ApplyApp {
        spec: Some(spec.into()),
        digest: digest.0.to_vec(),
        expected_generation: generation_to_log(expected),
    }
}

fn scale_to_log(tenant: &str, name: &str, replicas: u32, expected: Option<Generation>) -> wire::ScaleApp {
    wire::ScaleApp {
        tenant: tenant.to_owned(),
        name: name.to_owned(),
        replicas,
        expected_generation: generation_to_log(expected),
    }
}

fn scale_from_log(wire::ScaleApp { tenant, name, replicas, expected_generation }: wire::ScaleApp) -> Change {
    Change::ScaleApp { tenant, name, replicas, expected: expected_generation.map(Generation) }
}

fn removal_to_log(tenant: &str, name: &str, expected: Option<Generation>) -> wire::RemoveApp {
    wire::RemoveApp {
        tenant: tenant.to_owned(),
        name: name.to_owned(),
        expected_generation: generation_to_log(expected),
    }
}

fn removal_from_log(wire::RemoveApp { tenant, name, expected_generation }: wire::RemoveApp) -> Change {
    Change::RemoveApp { tenant, name, expected: expected_generation.map(Generation) }
}

fn founding_from_log(wire::FoundCluster { cluster, incarnation, rebalances }: wire::FoundCluster) -> Change {
    Change::FoundCluster { cluster, incarnation, rebalances }
}

fn change_from_log(change: wire::command::Change) -> Result<Change> {
    use wire::command::Change as Wire;
    Ok(match change {
        Wire::FoundCluster(found) => founding_from_log(found),
        Wire::ApplyApp(apply) => declaration_from_log(apply)?.into(),
        Wire::ScaleApp(scale) => scale_from_log(scale),
        Wire::RemoveApp(removal) => removal_from_log(removal),
        Wire::RecordWanted(record) => Change::RecordWanted { wanted: wanted_from_log(record) },
        Wire::RecordMemory(record) => Change::RecordMemory { peaks: peaks_from_log(record) },
        Wire::RecordEnded(record) => {
            Change::RecordEnded { ended: convert_each("ended", record.ended, terminated_from_log)? }
        }
        Wire::SetRollout(set) => rollout_from_log(set),
        Wire::RecordGood(good) => Change::RecordGood { app: AppId(good.app), revision: RevisionNumber(good.revision) },
        Wire::RollBack(back) => migrate::roll_back(back),
        Wire::JoinNode(join) => Change::JoinNode { name: join.name, machine: join.machine, labels: join.labels },
        Wire::SetNodeState(set) => {
            Change::SetNodeState { node: NodeId(set.node), state: node_state_from_log(set.state)? }
        }
        Wire::SetShutdown(set) => Change::SetShutdown { node: NodeId(set.node), at: set.at_unix_ms.map(Timestamp) },
        Wire::RemoveNode(remove) => Change::RemoveNode { node: NodeId(remove.node) },
        Wire::RegisterImage(image) => register_image_from_log(image)?,
        Wire::RemoveImage(image) => Change::RemoveImage { name: image.name },
        Wire::CreateToken(token) => Change::CreateToken { hash: token.hash, expires: Timestamp(token.expires_unix_ms) },
        Wire::SetRegistry(registry) => {
            let (host, settings) = registry_from_log(registry);
            Change::SetRegistry { host, settings }
        }
        Wire::SetGroup(wire::SetGroup { group, description }) => {
            Change::SetGroup { group: Box::new(group_from_log(required("group", group)?)), description }
        }
        Wire::Reseal(reseal) => Change::Reseal { old: SealedSecret(reseal.old), new: SealedSecret(reseal.new) },
        Wire::SetSecret(set) => Change::SetSecret { key: set.key, value: set.sealed.map(SealedSecret) },
        Wire::SetVolumes(set) => migrate::set_volumes(set),
        Wire::RaiseFeatureLevel(level) => Change::RaiseFeatureLevel(level),
        Wire::KeepFiles(kept) => super::declarations::kept_files_from_log(kept)?,
        Wire::ChooseRange(range) => Change::ChooseRange(range_from_log(&range)?),
        Wire::Resume(wire::Resume {}) => Change::Resume,
        Wire::ApplyApps(apply) => apps_from_log(apply)?,
        Wire::SkipIds(incarnation) => Change::SkipIds { incarnation },
        Wire::AwaitNodes(change) => awaited_from_log(change),
        Wire::RecordVolume(stored) => record_volume_from_log(stored),
        Wire::RecordBackup(backup) => Change::RecordBackup { volumes: backup.volumes.into_iter().collect() },
        Wire::SetSuccessors(set) => Change::SetSuccessors(successors_from_log(set.successors)),
        Wire::RemoveVolume(key) => Change::RemoveVolume { key },
        Wire::RemoveSecret(key) => Change::RemoveSecret { key },
        Wire::ForgetReplaced(file) => Change::ForgetReplaced(file_from_log(file)),
        Wire::StartOperation(start) => Change::StartOperation(start_from_log(*start)?),
        Wire::AdvanceOperation(step) => Change::AdvanceOperation(step_from_log(step)?),
        Wire::CancelOperation(id) => Change::CancelOperation { id: OperationId(id) },
        Wire::Adopt(wire::Adopt { revision, volumes }) => {
            Change::Adopt { revision: revision.map(adopted_from_log).transpose()?, volumes: volumes_from_log(volumes) }
        }
        Wire::AdoptNode(node) => Change::AdoptNode(unknown_node_from_log(node)),
        Wire::RejectNode(node) => Change::RejectNode(unknown_node_from_log(node)),
        Wire::Acme(change) => Change::Acme(acme_change_from_log(change)?),
        Wire::OverrideScale(request) => Change::OverrideScale(override_request_from_log(request)?),
        Wire::SetRebalancing(is_on) => Change::SetRebalancing(is_on),
        Wire::Run(change) => Change::Run(run_change_from_log(change)?),
        Wire::Access(change) => Change::Access(access_change_from_log(change)?),
        Wire::RecordPorts(record) => recorded_ports_from_log(record)?,
        Wire::Pool(change) => Change::Pool(pool_change_from_log(change)?),
        Wire::SetMetric(update) => Change::SetMetric(metric_update_from_log(update)),
    })
}

fn wanted_to_log(wanted: &BTreeMap<AppId, Decision>) -> wire::RecordWanted {
    let counts = wanted.iter().map(|(app, decision)| (app.0, decision.replicas)).collect();
    let decided = wanted.iter().map(|(app, decision)| (app.0, decision_to_log(decision))).collect();
    wire::RecordWanted { wanted: counts, decided }
}

fn wanted_from_log(wire::RecordWanted { wanted, mut decided }: wire::RecordWanted) -> BTreeMap<AppId, Decision> {
    wanted.into_iter().map(|(app, replicas)| (AppId(app), decision_from_log(replicas, decided.remove(&app)))).collect()
}

fn record_volume_to_log(
    key: &String,
    generation: VolumeGeneration,
    node: NodeId,
    size: Bytes,
) -> wire::command::Change {
    let record = VolumeRecord { generation, node, size, ..VolumeRecord::default() };
    wire::command::Change::RecordVolume(volume_to_log((key, &Some(record))))
}

fn record_volume_from_log(wire::StoredVolume { key, generation, node, size_bytes, .. }: wire::StoredVolume) -> Change {
    Change::RecordVolume { key, generation: VolumeGeneration(generation), node: NodeId(node), size: Bytes(size_bytes) }
}

fn saved_volumes_to_log(volumes: &BTreeSet<String>) -> wire::RecordBackup {
    wire::RecordBackup { volumes: volumes.iter().cloned().collect() }
}

fn set_group_to_log(group: &GroupState, description: &str) -> wire::SetGroup {
    wire::SetGroup { group: Some(group_to_log(group.clone())), description: description.to_owned() }
}

fn adopt_to_log(revision: Option<&AdoptedRevision>, volumes: &BTreeMap<String, VolumeRecord>) -> wire::Adopt {
    wire::Adopt { revision: revision.map(adopted_to_log), volumes: volumes_to_log(volumes) }
}

pub(super) fn range_from_log(text: &str) -> Result<ClusterRange> {
    text.parse().map_err(|problem: String| InvalidField::new("range", problem))
}

fn decision_to_log(decision: &Decision) -> wire::Decision {
    wire::Decision { at_unix_ms: decision.at.0, why: Some((&decision.why).into()) }
}

fn decision_from_log(replicas: u32, decision: Option<wire::Decision>) -> Decision {
    let decision = decision.unwrap_or_default();
    Decision { replicas, at: Timestamp(decision.at_unix_ms), why: decision.why.into() }
}

pub(super) fn terminated_to_log(terminated: &TerminatedReplica) -> wire::Gone {
    let termination =
        Termination { exit: terminated.exit, reason: terminated.why.clone(), requested: false, at: terminated.at };
    wire::Gone {
        replica: Some(terminated.id.into()),
        app: terminated.app.0,
        revision: terminated.revision.0,
        node: terminated.node.0,
        ended: Some(termination.into()),
        placed: Some((&terminated.placed).into()),
    }
}

pub(super) fn terminated_from_log(terminated: wire::Gone) -> Result<TerminatedReplica> {
    let Termination { exit, reason: why, at, requested: _ } = required("ended", terminated.ended)?.into();
    Ok(TerminatedReplica {
        id: convert_required("replica", terminated.replica)?,
        app: AppId(terminated.app),
        node: NodeId(terminated.node),
        revision: RevisionNumber(terminated.revision),
        exit,
        why,
        placed: terminated.placed.into(),
        at,
    })
}

fn generation_to_log(generation: Option<Generation>) -> Option<u64> {
    generation.map(|generation| generation.0)
}

pub(super) fn node_state_to_log(state: NodeState) -> wire::NodeState {
    use wire::node_state::{Active, Cordoned, Draining, State};
    let state = match state {
        NodeState::Active => State::Active(Active {}),
        NodeState::Cordoned => State::Cordoned(Cordoned {}),
        NodeState::Draining { deadline } => State::Draining(Draining { deadline_unix_ms: deadline.0 }),
    };
    wire::NodeState { state: Some(state) }
}

pub(super) fn node_state_from_log(state: Option<wire::NodeState>) -> Result<NodeState> {
    use wire::node_state::State;
    Ok(match required("state", required("state", state)?.state)? {
        State::Active(_) => NodeState::Active,
        State::Cordoned(_) => NodeState::Cordoned,
        State::Draining(draining) => NodeState::Draining { deadline: Timestamp(draining.deadline_unix_ms) },
    })
}

pub(super) fn outcome_to_log(outcome: &Outcome) -> wire::Outcome {
    use wire::outcome::{AppOutcome, Done, Outcome as Wire};
    let outcome = match outcome {
        Outcome::App { app, generation, changed } => {
            Wire::App(AppOutcome { app: app.0, generation: generation.0, changed: *changed })
        }
        Outcome::Node { node } => Wire::Node(node.0),
        Outcome::Apps { changed } => {
            let app = |(app, generation): &(AppId, Generation)| AppOutcome {
                app: app.0,
                generation: generation.0,
                changed: true,
            };
            Wire::Apps(wire::outcome::AppOutcomes { apps: changed.iter().map(app).collect() })
        }
        Outcome::Operation { id } => Wire::Operation(id.0),
        Outcome::Done => Wire::Done(Done {}),
        Outcome::Refused(refusal) => Wire::Refused(refusal_to_log(refusal)),
    };
    wire::Outcome { outcome: Some(outcome) }
}

pub(super) fn outcome_from_log(outcome: wire::Outcome) -> Result<Outcome> {
    use wire::outcome::Outcome as Wire;
    Ok(match required("outcome", outcome.outcome)? {
        Wire::App(app) => {
            Outcome::App { app: AppId(app.app), generation: Generation(app.generation), changed: app.changed }
        }
        Wire::Node(node) => Outcome::Node { node: NodeId(node) },
        Wire::Apps(all) => {
            Outcome::Apps { changed: all.apps.iter().map(|app| (AppId(app.app), Generation(app.generation))).collect() }
        }
        Wire::Operation(id) => Outcome::Operation { id: OperationId(id) },
        Wire::Done(_) => Outcome::Done,
        Wire::Refused(refusal) => Outcome::Refused(refusal_from_log(refusal)?),
    })
}

/// For snapshots: a change alone travels as a command.
pub(crate) fn change_alone_to_log(key: &str, change: &Change) -> wire::Command {
    wire::Command { key: key.to_owned(), change: Some(change_to_log(change)), ..Default::default() }
}

pub(super) fn change_alone_from_log(command: wire::Command) -> Result<(String, Change)> {
    Ok((command.key, change_from_log(required("change", command.change)?)?))
}
