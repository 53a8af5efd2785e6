//! Declared and adopted apps, and adopted and awaited nodes, in the Raft log.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::model::SealedSecret;
use bellows_core::model::command::{AdoptedRevision, AppDeclaration, Change, KeptFiles, UnknownNode};
use bellows_core::model::secrets::NewSecret;
use bellows_proto::log as wire;
use bellows_types::wire::{convert_each, required};
use bellows_types::{AppId, Generation, NodeId, RevisionNumber, SpecDigest};

use super::Result;

pub(super) fn declaration_to_log(AppDeclaration { spec, digest, expected }: &AppDeclaration) -> wire::ApplyApp {
    let expected_generation = expected.map(|generation| generation.0);
    wire::ApplyApp { spec: Some((&**spec).into()), digest: digest.0.to_vec(), expected_generation }
}

pub(super) fn declaration_from_log(apply: wire::ApplyApp) -> Result<AppDeclaration> {
    Ok(AppDeclaration {
        spec: Box::new(required("spec", apply.spec)?.try_into()?),
        digest: SpecDigest::from_wire("digest", &apply.digest)?,
        expected: apply.expected_generation.map(Generation),
    })
}

pub(super) fn apps_to_log(
    apps: &[AppDeclaration],
    new_volumes: &BTreeMap<String, NodeId>,
    removed: &BTreeSet<AppId>,
    fingerprint: u64,
    secrets: &[NewSecret],
    is_rollback: bool,
) -> wire::ApplyApps {
    let new_volumes = new_volumes.iter().map(|(key, node)| (key.clone(), node.0)).collect();
    wire::ApplyApps {
        apps: apps.iter().map(declaration_to_log).collect(),
        new_volumes,
        removed: removed.iter().map(|id| id.0).collect(),
        fingerprint,
        secrets: secrets.iter().map(secret_to_log).collect(),
        is_rollback,
    }
}

pub(super) fn apps_from_log(apply: wire::ApplyApps) -> Result<Change> {
    Ok(Change::ApplyApps {
        apps: convert_each("apps", apply.apps, declaration_from_log)?,
        new_volumes: apply.new_volumes.into_iter().map(|(key, node)| (key, NodeId(node))).collect(),
        removed: apply.removed.into_iter().map(AppId).collect(),
        fingerprint: apply.fingerprint,
        secrets: apply.secrets.into_iter().map(secret_from_log).collect(),
        is_rollback: apply.is_rollback,
    })
}

pub(super) fn kept_files_to_log(kept: &KeptFiles) -> wire::KeepFiles {
    let volume = |(key, (node, unsaved)): (&String, &(NodeId, _))| {
        let (key, folder) = super::mounts::unsaved_to_log((key, unsaved));
        (key, wire::KeptVolume { node: node.0, folder: Some(folder) })
    };
    wire::KeepFiles {
        app: kept.app.0,
        generation: kept.generation.0,
        revisions: kept.revisions.iter().map(|(number, new)| (number.0, declaration_to_log(new))).collect(),
        volumes: kept.volumes.iter().map(volume).collect(),
    }
}

pub(super) fn kept_files_from_log(kept: wire::KeepFiles) -> Result<Change> {
    let revision = |(number, new)| Ok((RevisionNumber(number), declaration_from_log(new)?));
    let volume = |(key, wire::KeptVolume { node, folder })| {
        let (key, unsaved) = super::mounts::unsaved_from_log((key, folder.unwrap_or_default()))?;
        Ok((key, (NodeId(node), unsaved)))
    };
    Ok(Change::KeepFiles(KeptFiles {
        app: AppId(kept.app),
        generation: Generation(kept.generation),
        revisions: kept.revisions.into_iter().map(revision).collect::<Result<_>>()?,
        volumes: kept.volumes.into_iter().map(volume).collect::<Result<_>>()?,
    }))
}

fn secret_to_log(NewSecret { key, version, value }: &NewSecret) -> wire::NewSecret {
    wire::NewSecret { key: key.clone(), version: *version, sealed: value.0.clone() }
}

fn secret_from_log(wire::NewSecret { key, version, sealed }: wire::NewSecret) -> NewSecret {
    NewSecret { key, version, value: SealedSecret(sealed) }
}

pub(super) fn adopted_to_log(adopted: &AdoptedRevision) -> wire::AdoptedRevision {
    let declaration = Some(declaration_to_log(&adopted.declaration));
    wire::AdoptedRevision { app: adopted.app.0, number: adopted.number.0, declaration }
}

pub(super) fn adopted_from_log(adopted: wire::AdoptedRevision) -> Result<AdoptedRevision> {
    let declaration = declaration_from_log(required("declaration", adopted.declaration)?)?;
    Ok(AdoptedRevision { app: AppId(adopted.app), number: RevisionNumber(adopted.number), declaration })
}

pub(super) fn unknown_node_to_log(node: &UnknownNode) -> wire::UnknownNode {
    wire::UnknownNode { id: node.id.0, name: node.name.clone(), machine: node.machine.clone() }
}

pub(super) fn unknown_node_from_log(node: wire::UnknownNode) -> UnknownNode {
    UnknownNode { id: NodeId(node.id), name: node.name, machine: node.machine }
}

pub(super) fn awaited_to_log(added: &[NodeId], removed: &[NodeId]) -> wire::AwaitNodes {
    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
    wire::AwaitNodes { added: ids(added), removed: ids(removed) }
}

pub(super) fn awaited_from_log(change: wire::AwaitNodes) -> Change {
    let nodes = |ids: Vec<u32>| ids.into_iter().map(NodeId).collect();
    Change::AwaitNodes { added: nodes(change.added), removed: nodes(change.removed) }
}
