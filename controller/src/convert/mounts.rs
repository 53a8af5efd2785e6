//! Secrets and volumes in the Raft log.

use std::collections::BTreeMap;

use bellows_core::model::SealedSecret;
use bellows_core::model::secrets::SecretVersion;
use bellows_core::model::volumes::{LastBackup, UnsavedFolder, VolumeFile, VolumeRecord};
use bellows_proto::log::{self as wire, StoredSecret, StoredVolume};
use bellows_types::volume::StoppedFolder;
use bellows_types::{AppId, Bytes, NodeId, RevisionNumber, Timestamp, VolumeGeneration, VolumeId};

type Secrets = BTreeMap<String, Vec<SecretVersion>>;

pub(super) fn secrets_to_log(secrets: &Secrets) -> Vec<StoredSecret> {
    let all = secrets.iter().flat_map(|(key, versions)| versions.iter().map(move |one| (key, one)));
    all.map(|(key, one)| StoredSecret {
        key: key.clone(),
        version: one.version,
        sealed: one.value.0.clone(),
        at_unix_ms: one.at.0,
    })
    .collect()
}

pub(super) fn secrets_from_log(stored: Vec<StoredSecret>) -> Secrets {
    let mut secrets = Secrets::new();
    for StoredSecret { key, version, sealed, at_unix_ms } in stored {
        secrets.entry(key).or_default().push(SecretVersion {
            version,
            value: SealedSecret(sealed),
            at: Timestamp(at_unix_ms),
        });
    }
    secrets
}

pub(crate) fn volume_to_log((key, volume): (&String, &Option<VolumeRecord>)) -> StoredVolume {
    let VolumeRecord { id, generation, node, size, adopted_from } = volume.unwrap_or_default();
    StoredVolume {
        key: key.clone(),
        node: node.0,
        size_bytes: size.0,
        paused_by: None,
        id: id.0,
        generation: generation.0,
        adopted_from: adopted_from.map(|generation| generation.0),
    }
}

pub(crate) fn volume_from_log(stored: StoredVolume) -> (String, Option<VolumeRecord>) {
    let record = VolumeRecord {
        id: VolumeId(stored.id),
        generation: VolumeGeneration(stored.generation),
        node: NodeId(stored.node),
        size: Bytes(stored.size_bytes),
        adopted_from: stored.adopted_from.map(VolumeGeneration),
    };
    (stored.key, (stored.node > 0).then_some(record))
}

pub(super) fn unsaved_to_log((key, unsaved): (&String, &UnsavedFolder)) -> (String, wire::UnsavedFolder) {
    let UnsavedFolder { folder: StoppedFolder { app, path, only_if_changed }, size, revision, spared } =
        unsaved.clone();
    let stored = wire::UnsavedFolder {
        app: app.0,
        path,
        only_if_changed,
        size_bytes: size.0,
        revision: revision.0,
        spared_replica: spared.map(|(replica, _)| replica.into()),
        spared_attempt: spared.map_or(0, |(_, attempt)| attempt),
    };
    (key.clone(), stored)
}

pub(super) fn unsaved_from_log((key, stored): (String, wire::UnsavedFolder)) -> super::Result<(String, UnsavedFolder)> {
    let folder = StoppedFolder { app: AppId(stored.app), path: stored.path, only_if_changed: stored.only_if_changed };
    let spared = stored.spared_replica.map(TryInto::try_into).transpose()?.map(|id| (id, stored.spared_attempt));
    let (size, revision) = (Bytes(stored.size_bytes), RevisionNumber(stored.revision));
    Ok((key, UnsavedFolder { folder, size, revision, spared }))
}

pub(super) fn volumes_to_log(volumes: &BTreeMap<String, VolumeRecord>) -> Vec<StoredVolume> {
    volumes.iter().map(|(key, volume)| volume_to_log((key, &Some(*volume)))).collect()
}

pub(super) fn volumes_from_log(stored: Vec<StoredVolume>) -> BTreeMap<String, VolumeRecord> {
    stored.into_iter().map(volume_from_log).filter_map(|(key, volume)| Some((key, volume?))).collect()
}

pub(super) fn file_to_log(file: &VolumeFile) -> wire::VolumeFile {
    wire::VolumeFile { key: file.key.clone(), node: file.node.0, generation: file.generation.0 }
}

pub(super) fn file_from_log(file: wire::VolumeFile) -> VolumeFile {
    VolumeFile { key: file.key, node: NodeId(file.node), generation: VolumeGeneration(file.generation) }
}

pub(super) fn backup_to_log(backup: &LastBackup) -> wire::LastBackup {
    wire::LastBackup { at_unix_ms: backup.at.0, volumes: backup.volumes.iter().cloned().collect() }
}

pub(super) fn backup_from_log(backup: wire::LastBackup) -> LastBackup {
    LastBackup { at: Timestamp(backup.at_unix_ms), volumes: backup.volumes.into_iter().collect() }
}

pub(super) fn successors_to_log(successors: &BTreeMap<NodeId, NodeId>) -> BTreeMap<u32, u32> {
    successors.iter().map(|(removed, successor)| (removed.0, successor.0)).collect()
}

pub(super) fn successors_from_log(successors: BTreeMap<u32, u32>) -> BTreeMap<NodeId, NodeId> {
    successors.into_iter().map(|(removed, successor)| (NodeId(removed), NodeId(successor))).collect()
}
