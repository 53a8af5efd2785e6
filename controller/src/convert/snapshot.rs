//! Snapshots of the model at one log index.

use std::collections::BTreeMap;

use super::pools::{pool_servers_to_log, pools_from_log};
use super::scaling::{override_from_log, override_to_log, pushed_from_log, pushed_to_log};
use bellows_core::model::shutdown::NodeShutdown;
use bellows_core::model::volumes::VolumeFile;
use bellows_core::model::{App, CountRecord, IdempotentReply, ImageRecord, Model, Node, RemovedNode, Revision};
use bellows_proto::log as wire;
use bellows_types::wire::{InvalidField, convert_each, required};
use bellows_types::{
    AppId, Bytes, Generation, NodeId, OperationId, RevisionNumber, SpecDigest, Timestamp, VolumeGeneration,
    feature_level,
};

use super::Result;
use super::access::{access_from_log, access_to_log};
use super::acme::{acme_from_log, acme_to_log};
use super::group::{group_from_log, group_to_log};
use super::images::{registry_from_log, registry_to_log};
use super::log::{
    change_alone_from_log, change_alone_to_log, node_state_from_log, node_state_to_log, outcome_from_log,
    outcome_to_log, range_from_log, terminated_from_log, terminated_to_log,
};
use super::memory::{peak_from_log, peak_to_log};
use super::mounts::{
    backup_from_log, backup_to_log, file_from_log, file_to_log, secrets_from_log, secrets_to_log, successors_from_log,
    successors_to_log, unsaved_from_log, unsaved_to_log, volumes_from_log, volumes_to_log,
};
use super::node_ports::{ports_from_wire, ports_to_wire};
use super::operations::{operation_from_log, operation_to_log};
use super::rollouts::{phase_from_log, phase_to_log};
use super::runs::{run_from_log, run_to_log, runs_from_log, runs_to_log};

/// The newest version of the stored form. Later ones are rejected, because this version would drop a part of them.
const FORMAT: u32 = feature_level::LATEST - 1;

pub(crate) fn model_to_log(model: &Model) -> wire::Snapshot {
    wire::Snapshot {
        format: model.group.level_in_use() - 1,
        cluster: model.cluster.clone(),
        incarnation: model.incarnation,
        observing: model.observing,
        last_app: model.last_app.0,
        last_node: model.last_node.0,
        apps: model.apps.values().map(app_to_log).collect(),
        nodes: model.nodes.values().map(node_to_log).collect(),
        images: model.images.iter().map(|(name, image)| image_to_log(name, image)).collect(),
        tokens: model.tokens.iter().map(|(hash, expires)| token_to_log(hash, *expires)).collect(),
        keys: model.keys.iter().map(kept_to_log).collect(),
        range: model.range.map(|range| range.to_string()).unwrap_or_default(),
        registries: model.registries.iter().map(|(host, settings)| registry_to_log(host, settings)).collect(),
        group: (model.group != Default::default()).then(|| group_to_log(model.group.clone())),
        secrets: secrets_to_log(&model.secrets),
        last_secret_version: model.last_secret_version,
        volumes: volumes_to_log(&model.volumes),
        unsaved_folders: model.unsaved_folders.iter().map(unsaved_to_log).collect(),
        removed_services: model.removed_services.iter().map(Into::into).collect(),
        last_backup: model.last_backup.as_ref().map(backup_to_log),
        successors: successors_to_log(&model.successors),
        ids_skipped_for: model.ids_skipped_for,
        restored_unix_ms: model.restored_at.0,
        awaited_nodes: model.awaited_nodes.iter().map(|node| node.0).collect(),
        skipped_apps: model
            .skipped_apps
            .iter()
            .map(|(first, last)| wire::IdRange { first: first.0, last: last.0 })
            .collect(),
        last_volume_generation: model.last_volume_generation.0,
        last_operation: model.last_operation.0,
        operations: model.operations.values().chain(&model.ended_operations).map(operation_to_log).collect(),
        replaced_volumes: model.replaced.iter().map(replaced_to_log).collect(),
        removed_nodes: model.removed.iter().map(removed_to_log).collect(),
        ended: model.ended.iter().map(terminated_to_log).collect(),
        acme: acme_to_log(&model.acme),
        access: access_to_log(&model.access),
        rebalances: model.rebalances,
        pool_servers: pool_servers_to_log(&model.pools),
        pools_resumed_for: model.pools.resumed_for,
    }
}

pub(crate) fn model_from_log(snapshot: wire::Snapshot) -> Result<Model> {
    if !(1..=FORMAT).contains(&snapshot.format) {
        let problem =
            format!("{} is not known to this version (it knows {FORMAT}); start a newer one", snapshot.format);
        return Err(InvalidField::new("format", problem));
    }
    let apps = convert_each("apps", snapshot.apps, app_from_log)?;
    let nodes: BTreeMap<_, _> =
        convert_each("nodes", snapshot.nodes, node_from_log)?.into_iter().map(|node| (node.id, node)).collect();
    let operations = convert_each("operations", snapshot.operations, operation_from_log)?;
    let (ended_operations, running): (Vec<_>, Vec<_>) =
        operations.into_iter().partition(|operation| operation.phase.has_ended());
    let name_of = |app: &App| ((app.current.spec.tenant.clone(), app.current.spec.name.clone()), app.id);
    Ok(Model {
        cluster: snapshot.cluster,
        incarnation: snapshot.incarnation,
        observing: snapshot.observing,
        last_app: AppId(snapshot.last_app),
        last_node: NodeId(snapshot.last_node),
        app_names: apps.iter().filter(|app| app.run.is_none()).map(name_of).collect(),
        apps: apps.into_iter().map(|app| (app.id, app)).collect(),
        node_names: nodes.values().map(|node| (node.name.clone(), node.id)).collect(),
        nodes,
        images: convert_each("images", snapshot.images, image_from_log)?.into_iter().collect(),
        tokens: snapshot.tokens.into_iter().map(|token| (token.hash, Timestamp(token.expires_unix_ms))).collect(),
        removed: snapshot.removed_nodes.into_iter().map(removed_from_log).collect(),
        ended: convert_each("ended", snapshot.ended, terminated_from_log)?,
        keys: convert_each("keys", snapshot.keys, kept_from_log)?,
        range: (!snapshot.range.is_empty()).then(|| range_from_log(&snapshot.range)).transpose()?,
        registries: snapshot.registries.into_iter().map(registry_from_log).collect(),
        group: snapshot.group.map(group_from_log).unwrap_or_default(),
        secrets: secrets_from_log(snapshot.secrets),
        last_secret_version: snapshot.last_secret_version,
        volumes: volumes_from_log(snapshot.volumes),
        unsaved_folders: snapshot.unsaved_folders.into_iter().map(unsaved_from_log).collect::<Result<_>>()?,
        removed_services: convert_each("removed_services", snapshot.removed_services, TryInto::try_into)?,
        last_backup: snapshot.last_backup.map(backup_from_log),
        successors: successors_from_log(snapshot.successors),
        ids_skipped_for: snapshot.ids_skipped_for,
        restored_at: Timestamp(snapshot.restored_unix_ms),
        awaited_nodes: snapshot.awaited_nodes.iter().copied().map(NodeId).collect(),
        skipped_apps: snapshot.skipped_apps.iter().map(|range| (AppId(range.first), AppId(range.last))).collect(),
        last_volume_generation: VolumeGeneration(snapshot.last_volume_generation),
        last_operation: OperationId(snapshot.last_operation),
        operations: running.into_iter().map(|operation| (operation.id, operation)).collect(),
        ended_operations,
        replaced: convert_each("replaced_volumes", snapshot.replaced_volumes, replaced_from_log)?.into_iter().collect(),
        acme: acme_from_log(snapshot.acme),
        access: access_from_log(snapshot.access.unwrap_or_default())?,
        rebalances: snapshot.rebalances,
        pools: pools_from_log(snapshot.pool_servers, snapshot.pools_resumed_for)?,
        certificate_claims: Default::default(),
        route_index: Default::default(),
        used_addresses: Default::default(),
    })
}

fn replaced_to_log((file, expires): (&VolumeFile, &Timestamp)) -> wire::ReplacedVolume {
    wire::ReplacedVolume { file: Some(file_to_log(file)), expires_unix_ms: expires.0 }
}

fn replaced_from_log(replaced: wire::ReplacedVolume) -> Result<(VolumeFile, Timestamp)> {
    Ok((file_from_log(required("file", replaced.file)?), Timestamp(replaced.expires_unix_ms)))
}

fn app_to_log(app: &App) -> wire::App {
    wire::App {
        id: app.id.0,
        generation: app.generation.0,
        current: Some(revision_to_log(&app.current)),
        previous: app.previous.as_ref().map(revision_to_log),
        last_good: app.last_good.as_ref().map(revision_to_log),
        wanted: app.wanted,
        address: Some(app.address),
        skipped_revision: app.skipped_revision.0,
        earlier: app.earlier.iter().map(revision_to_log).collect(),
        counted: Some(counted_to_log(&app.counted)),
        scale_override: app.scale_override.map(override_to_log),
        pushed: pushed_to_log(&app.pushed),
        run: app.run.as_deref().map(run_to_log),
        runs: runs_to_log(&app.runs),
        rollout: phase_to_log(&app.rollout),
        memory_peak: app.memory_peak.map(peak_to_log),
        keeps_restored_image: app.keeps_restored_image,
    }
}

fn app_from_log(app: wire::App) -> Result<App> {
    Ok(App {
        address: crate::migrate::address_of(&app),
        id: AppId(app.id),
        generation: Generation(app.generation),
        current: revision_from_log(required("current", app.current)?)?,
        previous: app.previous.map(revision_from_log).transpose()?,
        last_good: app.last_good.map(revision_from_log).transpose()?,
        wanted: app.wanted,
        skipped_revision: RevisionNumber(app.skipped_revision),
        scale_override: app.scale_override.map(override_from_log),
        pushed: pushed_from_log(app.pushed),
        run: app.run.map(run_from_log).transpose()?.map(Box::new),
        runs: runs_from_log(app.runs.unwrap_or_default())?,
        rollout: phase_from_log(app.rollout),
        memory_peak: app.memory_peak.map(peak_from_log),
        keeps_restored_image: app.keeps_restored_image,
        earlier: convert_each("earlier", app.earlier, revision_from_log)?,
        counted: app.counted.map(counted_from_log).unwrap_or_default(),
    })
}

fn counted_to_log(counted: &CountRecord) -> wire::Counted {
    wire::Counted { at_unix_ms: counted.at.0, by: counted.by.clone(), why: Some((&counted.why).into()) }
}

fn counted_from_log(counted: wire::Counted) -> CountRecord {
    CountRecord { at: Timestamp(counted.at_unix_ms), by: counted.by, why: counted.why.into() }
}

fn removed_to_log(node: &RemovedNode) -> wire::RemovedNode {
    wire::RemovedNode { id: node.id.0, name: node.name.clone(), at_unix_ms: node.at.0, by: node.by.clone() }
}

fn removed_from_log(node: wire::RemovedNode) -> RemovedNode {
    RemovedNode { id: NodeId(node.id), name: node.name, at: Timestamp(node.at_unix_ms), by: node.by }
}

fn revision_to_log(revision: &Revision) -> wire::Revision {
    wire::Revision {
        number: revision.number.0,
        digest: revision.digest.0.to_vec(),
        spec: Some((&*revision.spec).into()),
        at_unix_ms: revision.at.0,
        by: revision.by.clone(),
        runs_since: revision.runs_since.0,
        same_as: revision
            .same_as
            .iter()
            .map(|(first, last)| wire::RevisionRange { first: first.0, last: last.0 })
            .collect(),
        proven: revision.proven,
        later_volumes: revision.later_volumes.clone(),
        rollback: revision.is_rollback,
    }
}

fn revision_from_log(revision: wire::Revision) -> Result<Revision> {
    Ok(Revision {
        number: RevisionNumber(revision.number),
        runs_since: RevisionNumber(revision.runs_since),
        same_as: revision.same_as.iter().map(|one| (RevisionNumber(one.first), RevisionNumber(one.last))).collect(),
        proven: revision.proven,
        later_volumes: revision.later_volumes,
        is_rollback: revision.rollback,
        digest: SpecDigest::from_wire("digest", &revision.digest)?,
        spec: Box::new(required("spec", revision.spec)?.try_into()?),
        at: Timestamp(revision.at_unix_ms),
        by: revision.by,
    })
}

fn node_to_log(node: &Node) -> wire::Node {
    wire::Node {
        id: node.id.0,
        name: node.name.clone(),
        machine: node.machine.clone(),
        labels: node.labels.clone(),
        state: Some(node_state_to_log(node.state)),
        joined_unix_ms: node.joined.0,
        ports: ports_to_wire(&node.ports),
        shutdown: node.shutdown.map(|shutdown| wire::NodeShutdown {
            at_unix_ms: shutdown.at.0,
            noticed_unix_ms: shutdown.noticed.0,
            declared: Some(node_state_to_log(shutdown.declared)),
        }),
    }
}

fn node_from_log(node: wire::Node) -> Result<Node> {
    Ok(Node {
        id: NodeId(node.id),
        name: node.name,
        machine: node.machine,
        labels: node.labels,
        state: node_state_from_log(node.state)?,
        joined: Timestamp(node.joined_unix_ms),
        ports: ports_from_wire(node.ports)?,
        shutdown: node.shutdown.map(shutdown_from_log).transpose()?,
    })
}

fn shutdown_from_log(shutdown: wire::NodeShutdown) -> Result<NodeShutdown> {
    Ok(NodeShutdown {
        at: Timestamp(shutdown.at_unix_ms),
        noticed: Timestamp(shutdown.noticed_unix_ms),
        declared: node_state_from_log(shutdown.declared)?,
    })
}

fn image_to_log(name: &str, image: &ImageRecord) -> wire::Image {
    wire::Image {
        name: name.to_owned(),
        digest: image.digest.clone(),
        manifests: image.manifests.to_wire(),
        size_bytes: image.size.0,
        at_unix_ms: image.at.0,
        source: image.source.clone(),
    }
}

fn image_from_log(image: wire::Image) -> Result<(String, ImageRecord)> {
    let (size, at) = (Bytes(image.size_bytes), Timestamp(image.at_unix_ms));
    let manifests = bellows_types::ImageManifests::from_wire("manifests", image.manifests)?;
    Ok((image.name, ImageRecord { digest: image.digest, manifests, size, at, source: image.source }))
}

fn token_to_log(hash: &str, expires: Timestamp) -> wire::Token {
    wire::Token { hash: hash.to_owned(), expires_unix_ms: expires.0 }
}

fn kept_to_log(kept: &IdempotentReply) -> wire::KeptAnswer {
    wire::KeptAnswer {
        request: Some(change_alone_to_log(&kept.key, &kept.change)),
        outcome: Some(outcome_to_log(&kept.outcome)),
    }
}

fn kept_from_log(kept: wire::KeptAnswer) -> Result<IdempotentReply> {
    let (key, change) = change_alone_from_log(required("request", kept.request)?)?;
    Ok(IdempotentReply { key, change, outcome: outcome_from_log(required("outcome", kept.outcome)?)? })
}
