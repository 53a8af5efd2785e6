//! The volume files that nodes have reported, and what the leader is doing about them.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::volume::{
    HeldLayer, HeldVolume, StoredLayer, VolumeAction, VolumeFileState, VolumeLabel, VolumeReport,
};
use bellows_types::{AppId, Bytes, NodeId, ReplicaId, SpecDigest, Timestamp, VolumeGeneration};
use serde::Serialize;

use crate::model::command::Change;
use crate::model::volumes::VolumeFile;
use crate::task::TaskId;

#[derive(Clone, Debug, Default, Serialize)]
pub struct VolumeStatus {
    /// The last report of each node whose agent knows generations. That of a lost node is kept.
    disks: BTreeMap<NodeId, VolumeReport>,
    /// The nodes with a file of each key, and the positions of these files in their reports.
    holders: BTreeMap<String, BTreeMap<NodeId, Vec<usize>>>,
    /// The stored layers in these reports, with their nodes.
    layers: BTreeSet<(HeldLayer, NodeId)>,
    /// The services whose files are on their way to another node.
    pub layer_moves: BTreeMap<AppId, LayerMove>,
    /// When unneeded layers are next looked for.
    pub layer_sweep_due: Timestamp,
    /// The replicas whose agents were told to hold their files. An order can be lost with its session.
    pub held_files: BTreeSet<(ReplicaId, NodeId, crate::ids::SessionId)>,
    /// The apps and runs that may mount each key. No set is empty.
    pub users: BTreeMap<String, BTreeSet<AppId>>,
    /// Keys to plan in this step.
    pub to_plan: BTreeSet<String>,
    /// Keys with something left to do. They are planned at every tick.
    pub work: BTreeMap<String, VolumeWork>,
    /// Files that an operator has removed. If the leader changes first, they are listed as orphans.
    #[serde(serialize_with = "crate::pairs::serialize")]
    pub deletions: BTreeMap<VolumeFile, Deletion>,
}

/// A new leader begins it again.
#[derive(Clone, Debug, Serialize)]
pub struct LayerMove {
    pub layer: StoredLayer,
    pub from: NodeId,
    pub to: NodeId,
    pub stage: LayerMoveStage,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum LayerMoveStage {
    /// A replica still uses the files, or a node is not connected.
    Waiting,
    Copying(TaskId),
    /// The service is placed anew at `retry_at`, unless the target has reported the files by then.
    Ended {
        error: Option<String>,
        retry_at: Timestamp,
    },
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct VolumeWork {
    pub running: Option<(TaskId, VolumeStep)>,
    /// Steps that were taken and are still needed, so they have failed or their result has not arrived.
    pub taken: Vec<TakenStep>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum VolumeStep {
    Call { node: NodeId, label: VolumeLabel, action: VolumeAction },
    Propose(Change),
}

#[derive(Clone, Debug, Serialize)]
pub struct TakenStep {
    pub step: VolumeStep,
    pub repeat_at: Timestamp,
    pub error: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Deletion {
    Wanted(VolumeLabel, VolumeFileState),
    /// The agent has answered, but its last report still has the file.
    Done,
    Failed(String),
}

impl VolumeStatus {
    pub fn disk(&self, node: NodeId) -> Option<&VolumeReport> {
        self.disks.get(&node)
    }

    /// Returns the replicas whose stored layers have yet to get their files.
    pub fn unstored(&self, node: NodeId) -> &[ReplicaId] {
        self.disk(node).map_or(&[], |disk| &disk.unstored)
    }

    pub fn room(&self, node: NodeId) -> Option<Bytes> {
        self.disk(node).map(|disk| disk.room)
    }

    pub fn all_files(&self) -> impl Iterator<Item = (NodeId, &HeldVolume)> {
        self.disks.iter().flat_map(|(node, disk)| disk.files.iter().map(|file| (*node, file)))
    }

    pub fn files(&self, key: &str) -> impl Iterator<Item = (NodeId, &HeldVolume)> {
        let holders = self.holders.get(key).into_iter().flatten();
        holders.flat_map(|(node, positions)| positions.iter().map(|at| (*node, &self.disks[node].files[*at])))
    }

    /// Returns the keys of reported files that begin with `prefix`.
    pub fn keys_from<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a String> {
        self.holders.range(prefix.to_owned()..).map(|(key, _)| key).take_while(move |key| key.starts_with(prefix))
    }

    pub fn file(&self, key: &str, node: NodeId, generation: VolumeGeneration) -> Option<&HeldVolume> {
        self.files(key).find(|(at, file)| (*at, file.label.generation) == (node, generation)).map(|(_, file)| file)
    }

    pub fn active_files(&self, key: &str) -> impl Iterator<Item = (NodeId, &HeldVolume)> {
        self.files(key).filter(|(_, file)| file.state == VolumeFileState::Active)
    }

    pub fn active_on(&self, key: &str, node: NodeId) -> Option<&HeldVolume> {
        self.active_files(key).find(|(at, _)| *at == node).map(|(_, file)| file)
    }

    pub fn all_layers(&self) -> impl Iterator<Item = (HeldLayer, NodeId)> {
        self.layers.iter().copied()
    }

    pub fn layers_of(&self, app: AppId) -> impl Iterator<Item = (HeldLayer, NodeId)> {
        let lowest = StoredLayer { app, digest: SpecDigest([0; 32]) };
        let start = (HeldLayer::new(lowest, ReplicaId::default()), NodeId(0));
        self.layers.range(start..).copied().take_while(move |(file, _)| file.layer.app == app)
    }

    pub fn files_of_layer(&self, layer: StoredLayer) -> impl Iterator<Item = (HeldLayer, NodeId)> {
        self.layers_of(layer.app).filter(move |(file, _)| file.layer == layer)
    }

    /// Returns the services that have a stored layer on a node.
    pub fn apps_with_layers_on(&self, node: NodeId) -> BTreeSet<AppId> {
        self.disk(node).into_iter().flat_map(|disk| &disk.layers).map(|file| file.layer.app).collect()
    }

    /// Replaces or drops a node's report. Returns the keys whose files have changed in more than their usage.
    pub fn set_report(&mut self, node: NodeId, report: Option<VolumeReport>) -> BTreeSet<String> {
        let VolumeReport { files: before, layers, .. } = self.disks.remove(&node).unwrap_or_default();
        for layer in layers {
            self.layers.remove(&(layer, node));
        }
        self.layers.extend(report.iter().flat_map(|report| &report.layers).map(|layer| (*layer, node)));
        for file in &before {
            let holders = self.holders.entry(file.label.key.clone()).or_default();
            holders.remove(&node);
            if holders.is_empty() {
                self.holders.remove(&file.label.key);
            }
        }
        let after = report.iter().flat_map(|report| &report.files);
        for (at, file) in after.clone().enumerate() {
            self.holders.entry(file.label.key.clone()).or_default().entry(node).or_default().push(at);
        }
        let essence = |file: &HeldVolume| (file.label.clone(), file.state, file.size);
        let before: BTreeSet<_> = before.iter().map(essence).collect();
        let after: BTreeSet<_> = after.map(essence).collect();
        self.disks.extend(report.map(|report| (node, report)));
        before.symmetric_difference(&after).map(|(label, ..)| label.key.clone()).collect()
    }

    pub fn deletions_of<'a>(&'a self, key: &'a str) -> impl Iterator<Item = (&'a VolumeFile, &'a Deletion)> {
        self.deletions.range(VolumeFile::first_of(key)..).take_while(move |(file, _)| file.key == key)
    }

    pub fn is_being_deleted(&self, file: &VolumeFile) -> bool {
        self.deletions.get(file).is_some_and(|deletion| !matches!(deletion, Deletion::Failed(_)))
    }

    pub fn delete(&mut self, node: NodeId, label: VolumeLabel, state: VolumeFileState) {
        let file = VolumeFile { key: label.key.clone(), node, generation: label.generation };
        self.to_plan.insert(label.key.clone());
        self.deletions.insert(file, Deletion::Wanted(label, state));
    }

    /// Returns the error of a step that is still needed.
    pub fn error(&self, key: &str) -> Option<&str> {
        self.work.get(key)?.taken.iter().find_map(|taken| taken.error.as_deref())
    }
}
