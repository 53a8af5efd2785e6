//! Decides whether a request is accepted, and what it changes. gRPC, HTTP, the dashboard and dry runs all come through [`admit`].
//!
//! Checks that depend on the declared state are in `model::checks`, and run again when the entry is applied.

mod accounts;
mod apps;
mod architectures;
mod certificates;
mod covered_files;
mod defaults;
mod folder_volumes;
mod image_defaults;
pub(crate) mod image_volumes;
mod migrate;
mod nested_volumes;
mod new_volumes;
mod nodes_for_volumes;
mod orphans;
mod permissions;
pub mod ports;
mod project_secrets;
mod projects;
mod relations;
mod replica_counts;
mod rollback_volumes;
pub(crate) mod rollbacks;
pub(crate) mod rollouts;
mod runs;
mod secrets;
mod signals;
mod stranded_volumes;
mod subfolders;
pub mod transfers;
pub mod upgrade;
mod volume_groups;

use bellows_types::volume::{VolumeFileState, VolumeLabel};
use bellows_types::{AppId, AppSpec, NodeId, ReplicaId};

use self::stranded_volumes::plan_stranded;
use crate::autoscale::quota::memory_in_use;
use crate::context::ClusterView;
use crate::model::Model;
use crate::model::apply::nearest;
use crate::model::command::{Change, OperationStart, Outcome, Refusal};
use crate::model::disk_quota::PlannedImage;
use crate::model::operations::{OPERATION_TIME, TransferSource, Work};
use crate::model::permitted::PermittedOptions;
use crate::plan::{kill, replacements};
use crate::request::{Request, Requester};
use crate::task::Task;

pub struct AdmissionContext<'a> {
    pub view: ClusterView<'a>,
    /// The cluster's settings, or this controller's flags while none are stored.
    pub permitted: &'a PermittedOptions,
    /// See `Config::own_ports`.
    pub own_ports: &'a [u16],
    pub requester: &'a Requester,
    /// Idempotency key, or empty.
    pub key: &'a str,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdmittedRequest {
    pub action: AdmittedAction,
    /// What the operator should know.
    pub notices: Vec<String>,
    /// The apps of the request, in its order.
    pub apps: Vec<AdmittedApp>,
    /// The apps that it prunes, as they are now.
    pub pruned: Vec<crate::model::App>,
    /// The images that the quotas count as stored. Only a dry run has any.
    pub planned_images: Vec<PlannedImage>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdmittedAction {
    /// The last change answers the request.
    Propose(Vec<Change>),
    /// Nothing has to be written.
    Answer(Outcome),
    /// Orphans are not in the log, so their removal is not either.
    StopReplicas(Vec<ReplicaId>),
    KillReplica(ReplicaId),
    RestartReplica(ReplicaId),
    DeleteFile(NodeId, VolumeLabel, VolumeFileState),
    /// Deletes or adopts a stored layer.
    ChangeLayer(Task),
    /// The leader remembers the `VOLUME`s of a stored app, which the log cannot have yet.
    NoteFolders(AppId, Vec<String>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdmittedApp {
    /// As it will be stored.
    pub spec: AppSpec,
    pub changed: bool,
    pub notices: Vec<String>,
}

impl From<AdmittedAction> for AdmittedRequest {
    fn from(action: AdmittedAction) -> Self {
        Self { action, notices: Vec::new(), apps: Vec::new(), pruned: Vec::new(), planned_images: Vec::new() }
    }
}

impl From<Change> for AdmittedRequest {
    fn from(change: Change) -> Self {
        AdmittedAction::Propose(vec![change]).into()
    }
}

impl From<OperationStart> for AdmittedRequest {
    fn from(start: OperationStart) -> Self {
        Change::StartOperation(Box::new(start)).into()
    }
}

pub fn admit(ctx: &AdmissionContext<'_>, request: Request) -> Result<AdmittedRequest, Refusal> {
    permissions::check(ctx, &request)?;
    if let Some(outcome) = earlier_outcome(ctx, &request) {
        return Ok(AdmittedAction::Answer(outcome).into());
    }
    permissions::check_replaced_data(ctx, &request)?;
    let (view, model) = (&ctx.view, ctx.view.model);
    migrate::check_stop(view, &request)?;
    let node_named = |name: String| find_node(model, &name, ctx.key);
    let admission = match request {
        Request::Apply { apps, unfit_secrets, certificates, prune_except, extras } => {
            apps::apply(ctx, apps, unfit_secrets, certificates, prune_except, extras)?
        }
        Request::Revise { tenant, name, roll_back_to, folders } => {
            apps::revise(ctx, model.find_app(&tenant, &name)?, roll_back_to, &folders)?
        }
        Request::Promote { tenant, name, is_full } => rollouts::promote(ctx, model.find_app(&tenant, &name)?, is_full)?,
        Request::RestartReplica { id } => restart_replica(view, id)?,
        Request::Scale { tenant, name, replicas, expected } => {
            replica_counts::scale(model.find_app(&tenant, &name)?, replicas, expected)?.into()
        }
        Request::OverrideScale(request) => Change::OverrideScale(request).into(),
        Request::SetStopped { tenant, name, is_stopped } => runs::set_stopped(ctx, &tenant, &name, is_stopped)?,
        Request::CompleteStoredApp { app, generation, folders } => migrate::complete(view, app, generation, &folders)?,
        Request::SetMetric(update) => Change::SetMetric(update).into(),
        Request::Remove { tenant, name, expected } => Change::RemoveApp { tenant, name, expected }.into(),
        Request::SetNodeState { node, state } => Change::SetNodeState { node: node_named(node)?, state }.into(),
        Request::DrainWithVolumes { node, deadline } => {
            transfers::drain(view, find_node(model, &node, "")?, deadline)?.into()
        }
        Request::RemoveNode { node } => migrate::remove_node(view, node_named(node)?)?.into(),
        Request::Join { name, machine, labels } => Change::JoinNode { name, machine, labels }.into(),
        Request::ChooseRange(range) => Change::ChooseRange(range).into(),
        Request::RegisterImage { name, digest, manifests, size, source } => {
            Change::RegisterImage { name, digest, manifests, size, source }.into()
        }
        Request::RemoveImage { name } => Change::RemoveImage { name }.into(),
        Request::SetRegistry { host, settings } => Change::SetRegistry { host, settings }.into(),
        Request::CreateToken { hash, expires } => Change::CreateToken { hash, expires }.into(),
        Request::SetGroup { group, description } => Change::SetGroup { group, description }.into(),
        Request::RaiseFeatureLevel { offered } => upgrade::raise_level(view, offered).into(),
        Request::SetRebalancing(is_on) => Change::SetRebalancing(is_on).into(),
        Request::ResumePools => crate::pools::resume(view).into(),
        Request::Resume => Change::Resume.into(),
        Request::SetSecret { key, value, fits_variable, certificate } => {
            certificates::check_secret(view, &key, &certificate)?;
            secrets::set(view, key, value, fits_variable)?
        }
        Request::UpdateAcmeSettings { add, remove } => certificates::update_settings(view, add, &remove)?,
        Request::RemoveSecret { key } => secrets::remove(view, key)?.into(),
        Request::RotateKey => start(view, Work::KeyRotation).into(),
        Request::MoveVolume { key, node } => move_volume(view, &key, node)?,
        Request::RestoreVolume { key, node, size, upload, is_backup } => {
            transfers::plan_restore(view, &key, find_optional_node(model, node)?, size, upload, is_backup)?.into()
        }
        Request::RestoreStrandedVolume { key, size, upload } => plan_stranded(view, &key, size, upload)?.into(),
        Request::RecordBackup { volumes } => Change::RecordBackup { volumes }.into(),
        Request::RemoveVolume { key } => transfers::remove(view, key)?.into(),
        Request::CancelOperation { id } => {
            model.check_cancellation(id).map(|()| Change::CancelOperation { id })?.into()
        }
        Request::AdoptOrphan { id } => orphans::adopt(ctx, &view.find_orphan(&id)?)?,
        Request::RemoveOrphan { id } => orphans::remove(view, &view.find_orphan(&id)?)?,
        Request::Access(change) => accounts::admit(ctx, *change)?.into(),
        Request::StartRun(request) => runs::start(ctx, &request)?,
        Request::StopRun { tenant, id, exit_code } => runs::stop(ctx, &tenant, id, exit_code)?,
        Request::KillReplica { id } => kill::check(view, id).map(|()| AdmittedAction::KillReplica(id))?.into(),
    };
    check_changes(view, &admission).map(|()| admission)
}

fn move_volume(view: &ClusterView<'_>, key: &str, node: Option<String>) -> Result<AdmittedRequest, Refusal> {
    let start = transfers::plan_move(view, key, find_optional_node(view.model, node)?)?;
    Ok(start.map_or(AdmittedAction::Answer(Outcome::Done).into(), AdmittedRequest::from))
}

fn restart_replica(view: &ClusterView<'_>, id: bellows_types::ReplicaId) -> Result<AdmittedRequest, Refusal> {
    replacements::check_restart(view, id).map(|()| AdmittedAction::RestartReplica(id).into())
}

fn check_changes(view: &ClusterView<'_>, admission: &AdmittedRequest) -> Result<(), Refusal> {
    view.model.check_planned_images(&admission.planned_images, view.now)?;
    let AdmittedAction::Propose(changes) = &admission.action else { return Ok(()) };
    changes.iter().try_for_each(|change| {
        view.model.check_quotas(change, view.now, &|app| memory_in_use(view, app), &admission.planned_images)?;
        match change {
            Change::StartOperation(start) => view.model.check_operation_start(start).map(drop),
            Change::ScaleApp { tenant, name, replicas, .. } => {
                image_volumes::check_count(view.model, tenant, name, *replicas)
            }
            _ => Ok(()),
        }
    })
}

/// Answers a repeated request whose first attempt has changed the state so that it would now be refused, or would do something else.
fn earlier_outcome(ctx: &AdmissionContext<'_>, request: &Request) -> Option<Outcome> {
    let reply = ctx.view.model.reply_to(ctx.key)?;
    let is_same = match (request, &reply.change) {
        (Request::Revise { tenant, name, roll_back_to, .. }, Change::ApplyApps { fingerprint, .. }) => {
            *fingerprint == apps::revise_fingerprint(tenant, name, *roll_back_to)
        }
        (Request::Revise { name, .. }, first) => crate::model::migrate::has_declared(first, name),
        (_, Change::StartOperation(start)) => has_started(ctx.view.model, request, &start.work),
        (Request::StartRun(request), Change::Run(first)) => runs::is_repeated(ctx.view.model, request, first),
        (Request::Scale { tenant, name, replicas, expected }, first) => {
            *first
                == Change::ScaleApp {
                    tenant: tenant.clone(),
                    name: name.clone(),
                    replicas: *replicas,
                    expected: *expected,
                }
        }
        (Request::CancelOperation { id }, Change::CancelOperation { id: first }) => id == first,
        (Request::RemoveVolume { key }, Change::RemoveVolume { key: first }) => key == first,
        (Request::AdoptOrphan { .. }, Change::Adopt { .. } | Change::AdoptNode(_))
        | (Request::RemoveOrphan { .. }, Change::RejectNode(_)) => true,
        _ => false,
    };
    is_same.then(|| reply.outcome.clone())
}

/// Returns whether this request can have started this work.
fn has_started(model: &Model, request: &Request, work: &Work) -> bool {
    match (request, work) {
        (Request::RotateKey, Work::KeyRotation) => true,
        (Request::DrainWithVolumes { node, .. }, Work::Drain(first)) => model.node_name(*first) == *node,
        (Request::SetSecret { key, .. }, Work::SecretRollout(first)) => key == first,
        (_, Work::Transfer(transfer)) => match (request, transfer.source) {
            (Request::MoveVolume { key, node }, TransferSource::Nodes)
            | (Request::RestoreVolume { key, node, .. }, TransferSource::Upload(_)) => {
                transfer.volumes.contains_key(key)
                    && node.as_ref().is_none_or(|node| model.node_name(transfer.to) == *node)
            }
            (Request::AdoptOrphan { .. } | Request::RemoveOrphan { .. }, TransferSource::File(_)) => true,
            _ => false,
        },
        _ => false,
    }
}

fn start(view: &ClusterView<'_>, work: Work) -> OperationStart {
    OperationStart { work, parent: None, deadline: view.now + OPERATION_TIME, warning: None, with: None }
}

/// A repeated request means the same node as the first time, even if that node was removed since.
fn find_node(model: &Model, name: &str, key: &str) -> Result<NodeId, Refusal> {
    let first = model.reply_to(key).and_then(|kept| match kept.change {
        Change::SetNodeState { node, .. } | Change::RemoveNode { node } => Some(node),
        _ => None,
    });
    let first = first.filter(|node| model.node_name(*node) == name);
    first
        .or_else(|| model.node_names.get(name).copied())
        .ok_or_else(|| Refusal::UnknownNode { name: name.to_owned(), nearest: nearest(name, model.node_names.keys()) })
}

fn find_optional_node(model: &Model, name: Option<String>) -> Result<Option<NodeId>, Refusal> {
    name.map(|name| find_node(model, &name, "")).transpose()
}
