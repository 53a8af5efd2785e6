//! Volumes: where they are, and which apps use each. All volumes of an app are on one node.

use std::collections::BTreeSet;

use bellows_types::app::mounts::{OnNewImage, VolumeMount};
use bellows_types::volume::{StoppedFolder, VolumeLabel};
use bellows_types::{
    AppId, AppSpec, Bytes, Millis, NodeId, ReplicaId, RevisionNumber, Timestamp, VolumeGeneration, VolumeId,
};
use serde::{Deserialize, Serialize};

use super::{App, Model, object_key, split_key, with_tenant_flag};

/// How long data is kept that a move or a restore has replaced.
pub const REPLACED_DATA_KEPT: Millis = Millis(24 * 3_600_000);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    pub id: VolumeId,
    /// Names the file that replicas may mount.
    pub generation: VolumeGeneration,
    pub node: NodeId,
    /// As its node has confirmed it. Zero until the file is created, which is the only time that an empty file may be created.
    pub size: Bytes,
    /// An operator has adopted older data: the generation that its file has until the node has activated it.
    pub adopted_from: Option<VolumeGeneration>,
}

/// The files that a volume is created with when their replica has stopped. Its app may change or be removed meanwhile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsavedFolder {
    pub folder: StoppedFolder,
    /// Of the volume, if no app declares one.
    pub size: Bytes,
    /// The app's newest revision when the volume was added. The revision that mounts it may come in the next entry.
    pub revision: RevisionNumber,
    /// The replica and its attempt that may go on running without the volume. Any other process is stopped for the copy.
    pub spared: Option<(ReplicaId, u32)>,
}

impl UnsavedFolder {
    pub fn of(app: &App, spec: &AppSpec, mount: &VolumeMount, spared: Option<(ReplicaId, u32)>) -> Self {
        // The other volumes compare the next image with the files that they have got.
        let only_if_changed = mount.on_new_image == OnNewImage::Keep && !spec.template.main.mounts.has_source(mount);
        let folder = StoppedFolder { app: app.id, path: mount.path.clone(), only_if_changed };
        Self { folder, size: spec.volume_size(&mount.name), revision: app.current.number, spared }
    }
}

/// The last backup that had the cluster and all its volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBackup {
    /// When it was complete.
    pub at: Timestamp,
    /// The keys of its volumes. A removed volume leaves the set, because a new one may take its name.
    pub volumes: BTreeSet<String>,
}

/// One generation of a volume on one node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VolumeFile {
    pub key: String,
    pub node: NodeId,
    pub generation: VolumeGeneration,
}

impl VolumeFile {
    /// Returns the lower bound of a key's files in an ordered map.
    pub fn first_of(key: &str) -> Self {
        Self { key: key.to_owned(), node: NodeId(0), generation: VolumeGeneration(0) }
    }
}

impl VolumeRecord {
    pub fn is_created(&self) -> bool {
        self.size > Bytes(0)
    }

    pub fn label(&self, key: &str) -> VolumeLabel {
        VolumeLabel { key: key.to_owned(), id: self.id, generation: self.generation }
    }

    pub fn file(&self, key: &str) -> VolumeFile {
        VolumeFile { key: key.to_owned(), node: self.node, generation: self.generation }
    }
}

pub fn volume_keys(spec: &AppSpec) -> impl Iterator<Item = String> {
    spec.volumes().iter().map(|mount| object_key(&spec.tenant, &mount.name))
}

pub fn mounts_volume(spec: &AppSpec, key: &str) -> bool {
    let (tenant, name) = split_key(key);
    spec.tenant == tenant && spec.volumes().iter().any(|mount| mount.name == name)
}

/// Returns whether the spec mounts the volume with `shared`.
pub fn shares_volume(spec: &AppSpec, key: &str) -> bool {
    let (tenant, name) = split_key(key);
    spec.tenant == tenant && spec.volumes().iter().any(|mount| mount.name == name && mount.shared)
}

/// Names a secret or a volume in a command that people copy.
pub fn key_in_command(key: &str) -> String {
    let (tenant, name) = split_key(key);
    with_tenant_flag(tenant, name)
}

/// Returns the command that gives a volume data again, quoted for a message.
pub fn restore_command(key: &str) -> String {
    format!("`bellows volume restore {} FILE`", key_in_command(key))
}

impl App {
    /// Returns the keys of the volumes that its replicas may mount. A key may come twice.
    pub fn volume_keys(&self) -> impl Iterator<Item = String> {
        self.active_specs().flat_map(volume_keys)
    }
}

impl Model {
    pub fn volumes_of(&self, spec: &AppSpec) -> impl Iterator<Item = (&String, &VolumeRecord)> {
        volume_keys(spec).filter_map(|key| self.volumes.get_key_value(&key))
    }

    pub fn volume_node(&self, spec: &AppSpec) -> Option<NodeId> {
        self.volumes_of(spec).next().map(|(_, volume)| volume.node)
    }

    /// Searches all apps of the tenant. The leader has an index for this.
    pub fn volume_users(&self, key: &str) -> impl Iterator<Item = &App> {
        self.apps_of(split_key(key).0).filter(|app| app.active_specs().any(|spec| mounts_volume(spec, key)))
    }

    /// Returns the replaced files of a volume that will expire.
    pub fn replaced_files<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a VolumeFile> {
        self.replaced.range(VolumeFile::first_of(key)..).map(|(file, _)| file).take_while(move |file| file.key == key)
    }

    pub fn awaits_files(&self, tenant: &str, mount: &VolumeMount) -> bool {
        self.unsaved_folders.contains_key(&object_key(tenant, &mount.name))
    }

    /// Returns the keys of the volumes on a node that have yet to get a replica's files.
    pub fn unsaved_volumes_on(&self, node: NodeId) -> impl Iterator<Item = &String> {
        self.unsaved_folders.keys().filter(move |key| self.volumes.get(*key).is_some_and(|record| record.node == node))
    }

    /// Returns the volumes, by their keys, that have yet to get the files of the app's replica.
    pub fn unsaved_folders_of(&self, app: AppId) -> impl Iterator<Item = (&String, &UnsavedFolder)> {
        self.unsaved_folders.iter().filter(move |(_, unsaved)| unsaved.folder.app == app)
    }

    /// Returns whether the volume's node was removed.
    pub fn is_stranded(&self, volume: &VolumeRecord) -> bool {
        !self.nodes.contains_key(&volume.node)
    }

    /// Returns the keys of the volumes whose data the last backup lacks.
    pub fn volumes_without_backup(&self) -> impl Iterator<Item = &String> {
        let is_saved = |key: &String| self.last_backup.as_ref().is_some_and(|backup| backup.volumes.contains(key));
        self.volumes.iter().filter(move |(key, volume)| volume.is_created() && !is_saved(key)).map(|(key, _)| key)
    }

    /// Returns the keys of the volumes whose data is on a node.
    pub fn volumes_on(&self, node: NodeId) -> impl Iterator<Item = &String> {
        self.volumes.iter().filter(move |(_, volume)| volume.node == node && volume.is_created()).map(|(key, _)| key)
    }
}
