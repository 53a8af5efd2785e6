//! The volume files on a node, and what the leader asks an agent to do with them.
//!
//! A file holds one generation of a volume. Its label is stored with it, and changes only together with its state.
//!
//! ```text
//!   received ──▶ staged ──activate──▶ active ──set aside──▶ set aside ──▶ deleted
//!                            created ──▲  ▲─────activate, under a new generation──┘
//! ```

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::{AppId, ReplicaId, SpecDigest, VolumeGeneration, VolumeId};
use crate::units::Bytes;

/// Begins an upload with files for a volume, in place of a backup. One zstd frame with a tar archive follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArchiveHeader {
    /// The least size of the volume.
    pub size: Bytes,
}

impl ArchiveHeader {
    pub const BYTES: usize = 16;
    const MAGIC: &[u8; 8] = b"BLWSTAR1";

    pub fn parse(upload: &[u8]) -> Option<Self> {
        let size = upload.strip_prefix(Self::MAGIC)?.first_chunk()?;
        Some(Self { size: Bytes(u64::from_be_bytes(*size)) })
    }

    pub fn to_bytes(self) -> Vec<u8> {
        [*Self::MAGIC, self.size.0.to_be_bytes()].concat()
    }
}

/// Says whose data a file holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VolumeLabel {
    /// `TENANT/NAME`.
    pub key: String,
    pub id: VolumeId,
    pub generation: VolumeGeneration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum VolumeFileState {
    /// Replicas mount it. A node has at most one for each key.
    Active,
    /// Received completely, and never mounted by a replica.
    Staged,
    /// Replaced by a newer generation.
    SetAside,
}

/// A file on a node's disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldVolume {
    pub label: VolumeLabel,
    pub state: VolumeFileState,
    pub size: Bytes,
    pub usage: Option<VolumeUsage>,
    /// Why it is read-only or cannot be used, and what to do.
    pub problem: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeUsage {
    pub used: Bytes,
    /// What apps can still write. With `used` less than the size, because the file system needs room too.
    pub available: Bytes,
    pub used_inodes: u64,
    pub available_inodes: u64,
}

/// All volume files of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeReport {
    pub files: Vec<HeldVolume>,
    /// Room for further files.
    pub room: Bytes,
    /// Why the node cannot create volumes.
    pub problem: Option<String>,
    #[serde(default)]
    pub layers: Vec<HeldLayer>,
    /// Replicas that an earlier release has started. Their stored layers get their files when they have stopped.
    #[serde(default)]
    pub unstored: Vec<ReplicaId>,
    /// The disk space of each app's largest file in `layers`.
    #[serde(default)]
    pub layer_bytes: BTreeMap<AppId, Bytes>,
    /// What running replicas have in their files of `layers`. One that has only just started is missing.
    #[serde(default)]
    pub layer_contents: Vec<(ReplicaId, LayerContent)>,
}

/// Whether a stored layer has files that its service would miss. See [`crate::AppSpec::may_lose`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayerContent {
    Blank,
    /// The path of one such file.
    Written(String),
}

impl LayerContent {
    /// A layer that cannot be searched counts as written.
    pub fn unknown() -> Self {
        Self::Written("/".to_owned())
    }
}

impl From<Option<String>> for LayerContent {
    fn from(written: Option<String>) -> Self {
        written.map_or(Self::Blank, Self::Written)
    }
}

impl From<&LayerContent> for Option<String> {
    fn from(content: &LayerContent) -> Self {
        match content {
            LayerContent::Blank => None,
            LayerContent::Written(path) => Some(path.clone()),
        }
    }
}

/// The writable layers that a node keeps for one template of a service that follows Docker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StoredLayer {
    pub app: AppId,
    /// Of [`crate::AppSpec::layer_spec`].
    pub digest: SpecDigest,
}

/// One file of a [`StoredLayer`]. Files that are equal in these fields have the same content, unless a replica uses one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HeldLayer {
    pub layer: StoredLayer,
    /// The replica for which it was created.
    pub first: ReplicaId,
    /// The replica that has used it last.
    pub last: ReplicaId,
    /// `bellows orphan adopt` raises it above those of the layer's other files.
    pub rank: u32,
}

impl HeldLayer {
    /// The rank of a file that its service has gone on without. It is kept until an operator decides.
    pub const SET_ASIDE: u32 = 0;

    /// Returns the name of an empty file.
    pub fn new(layer: StoredLayer, replica: ReplicaId) -> Self {
        Self { layer, first: replica, last: replica, rank: Self::SET_ASIDE + 1 }
    }

    /// The service uses the file with the highest precedence: the newest state of the oldest one, unless one is adopted.
    pub fn precedence(&self) -> impl Ord + use<> {
        (self.rank, std::cmp::Reverse(self.first), self.last)
    }

    /// Returns whether both are states of one file, on whichever nodes.
    pub fn is_same_file(&self, other: &Self) -> bool {
        (self.layer, self.first) == (other.layer, other.first)
    }
}

/// A folder of an app's replica that has stopped. Its agent keeps the files until the leader acknowledges that stop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoppedFolder {
    pub app: AppId,
    pub path: String,
    /// A folder that is as in its image is not copied. The volume then gets the files of the next replica's image.
    pub only_if_changed: bool,
}

/// A volume that is created from the folder of a replica when that has stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingVolume {
    pub label: VolumeLabel,
    pub size: Bytes,
    pub folder: StoppedFolder,
}

/// What an agent does with the file of a label. Repeating an action changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeAction {
    Create {
        size: Bytes,
    },
    Grow {
        size: Bytes,
    },
    /// Gives the label to the file with generation `from`, and makes it the active one.
    Activate {
        from: VolumeGeneration,
    },
    SetAside,
    /// The file is kept if it has another state by now.
    Delete {
        state: VolumeFileState,
    },
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::node as proto;
    use proto::VolumeOperation;

    use super::{
        HeldLayer, HeldVolume, LayerContent, PendingVolume, StoppedFolder, StoredLayer, VolumeAction, VolumeFileState,
        VolumeLabel, VolumeReport, VolumeUsage,
    };
    use crate::app::bounds::is_name;
    use crate::ids::{AppId, ReplicaId, SpecDigest, VolumeGeneration, VolumeId};
    use crate::units::Bytes;
    use crate::wire::{InvalidField, convert_all, convert_each, convert_required, required, truncated};

    fn label(tenant: &str, name: &str, id: u64, generation: u64) -> Result<VolumeLabel, InvalidField> {
        if !is_name(tenant) || !is_name(name) {
            return Err(InvalidField::new("name", "is not a valid name of a tenant and a volume"));
        }
        Ok(VolumeLabel { key: format!("{tenant}/{name}"), id: VolumeId(id), generation: VolumeGeneration(generation) })
    }

    fn problem(text: String) -> Option<String> {
        (!text.is_empty()).then(|| truncated(text))
    }

    impl VolumeLabel {
        /// Returns a call for the file with this label.
        pub fn call(&self, operation: VolumeOperation, size: Bytes) -> proto::VolumeCall {
            let (tenant, name) = self.key.split_once('/').unwrap_or_default();
            proto::VolumeCall {
                tenant: tenant.to_owned(),
                name: name.to_owned(),
                operation: operation.into(),
                size_bytes: size.0,
                id: self.id.0,
                generation: self.generation.0,
                ..Default::default()
            }
        }

        pub fn of_call(call: &proto::VolumeCall) -> Result<Self, InvalidField> {
            label(&call.tenant, &call.name, call.id, call.generation)
        }
    }

    impl VolumeAction {
        pub fn call(self, label: &VolumeLabel) -> proto::VolumeCall {
            let call = |operation| label.call(operation, Bytes(0));
            match self {
                Self::Create { size } => label.call(VolumeOperation::Create, size),
                Self::Grow { size } => label.call(VolumeOperation::Grow, size),
                Self::Activate { from } => {
                    proto::VolumeCall { from_generation: from.0, ..call(VolumeOperation::Activate) }
                }
                Self::SetAside => call(VolumeOperation::SetAside),
                Self::Delete { state } => proto::VolumeCall {
                    state: proto::VolumeFileState::from(state).into(),
                    ..call(VolumeOperation::Delete)
                },
            }
        }

        /// Returns `None` for transfers, and for the calls of leaders without generations.
        pub fn of_call(call: &proto::VolumeCall) -> Result<Option<Self>, InvalidField> {
            let size = Bytes(call.size_bytes);
            Ok(Some(match call.operation() {
                VolumeOperation::Create => Self::Create { size },
                VolumeOperation::Grow => Self::Grow { size },
                VolumeOperation::Activate => Self::Activate { from: VolumeGeneration(call.from_generation) },
                VolumeOperation::SetAside => Self::SetAside,
                VolumeOperation::Delete => Self::Delete { state: state(call.state)? },
                _ => return Ok(None),
            }))
        }
    }

    impl From<VolumeFileState> for proto::VolumeFileState {
        fn from(state: VolumeFileState) -> Self {
            match state {
                VolumeFileState::Active => Self::Active,
                VolumeFileState::Staged => Self::Staged,
                VolumeFileState::SetAside => Self::SetAside,
            }
        }
    }

    fn state(number: i32) -> Result<VolumeFileState, InvalidField> {
        match proto::VolumeFileState::try_from(number) {
            Ok(proto::VolumeFileState::Active) => Ok(VolumeFileState::Active),
            Ok(proto::VolumeFileState::Staged) => Ok(VolumeFileState::Staged),
            Ok(proto::VolumeFileState::SetAside) => Ok(VolumeFileState::SetAside),
            Ok(proto::VolumeFileState::Unspecified) | Err(_) => Err(InvalidField::unknown_value("state", number)),
        }
    }

    impl From<&HeldVolume> for proto::HeldVolume {
        fn from(file: &HeldVolume) -> Self {
            let (tenant, name) = file.label.key.split_once('/').unwrap_or_default();
            Self {
                tenant: tenant.to_owned(),
                name: name.to_owned(),
                id: file.label.id.0,
                generation: file.label.generation.0,
                state: proto::VolumeFileState::from(file.state).into(),
                size_bytes: file.size.0,
                usage: file.usage.map(|usage| proto::VolumeUsage {
                    used_bytes: usage.used.0,
                    available_bytes: usage.available.0,
                    used_inodes: usage.used_inodes,
                    available_inodes: usage.available_inodes,
                }),
                problem: file.problem.clone().unwrap_or_default(),
            }
        }
    }

    impl TryFrom<proto::HeldVolume> for HeldVolume {
        type Error = InvalidField;

        fn try_from(file: proto::HeldVolume) -> Result<Self, InvalidField> {
            Ok(Self {
                label: label(&file.tenant, &file.name, file.id, file.generation)?,
                state: state(file.state)?,
                size: Bytes(file.size_bytes),
                usage: file.usage.map(|usage| VolumeUsage {
                    used: Bytes(usage.used_bytes),
                    available: Bytes(usage.available_bytes),
                    used_inodes: usage.used_inodes,
                    available_inodes: usage.available_inodes,
                }),
                problem: problem(file.problem),
            })
        }
    }

    impl From<&VolumeReport> for proto::NodeVolumes {
        fn from(report: &VolumeReport) -> Self {
            let content = |(replica, content): &(ReplicaId, LayerContent)| proto::LayerContent {
                replica: Some((*replica).into()),
                written: content.into(),
            };
            Self {
                files: report.files.iter().map(Into::into).collect(),
                room_bytes: report.room.0,
                problem: report.problem.clone().unwrap_or_default(),
                layers: report.layers.iter().copied().map(Into::into).collect(),
                unstored: report.unstored.iter().copied().map(Into::into).collect(),
                layer_bytes: report.layer_bytes.iter().map(|(app, bytes)| (app.0, bytes.0)).collect(),
                layer_contents: report.layer_contents.iter().map(content).collect(),
            }
        }
    }

    impl TryFrom<proto::NodeVolumes> for VolumeReport {
        type Error = InvalidField;

        fn try_from(report: proto::NodeVolumes) -> Result<Self, InvalidField> {
            let files = convert_all("files", report.files)?;
            let layers = convert_all("layers", report.layers)?;
            let unstored = convert_all("unstored", report.unstored)?;
            let layer_bytes = report.layer_bytes.into_iter().map(|(app, bytes)| (AppId(app), Bytes(bytes))).collect();
            let layer_contents = convert_each("layer_contents", report.layer_contents, |one| {
                Ok((convert_required("replica", one.replica)?, one.written.map(truncated).into()))
            })?;
            let room = Bytes(report.room_bytes);
            Ok(Self { files, room, problem: problem(report.problem), layers, unstored, layer_bytes, layer_contents })
        }
    }

    impl From<HeldLayer> for proto::HeldLayer {
        fn from(HeldLayer { layer, first, last, rank }: HeldLayer) -> Self {
            Self {
                app: layer.app.0,
                digest: layer.digest.0.to_vec(),
                first: Some(first.into()),
                last: Some(last.into()),
                rank,
            }
        }
    }

    impl TryFrom<proto::HeldLayer> for HeldLayer {
        type Error = InvalidField;

        fn try_from(file: proto::HeldLayer) -> Result<Self, InvalidField> {
            let layer = StoredLayer { app: AppId(file.app), digest: SpecDigest::from_wire("digest", &file.digest)? };
            Ok(Self {
                layer,
                first: convert_required("first", file.first)?,
                last: convert_required("last", file.last)?,
                rank: file.rank,
            })
        }
    }

    impl From<&PendingVolume> for proto::VolumeCall {
        fn from(PendingVolume { label, size, folder }: &PendingVolume) -> Self {
            Self { files_of: Some(folder.clone().into()), ..label.call(VolumeOperation::Create, *size) }
        }
    }

    impl TryFrom<proto::VolumeCall> for PendingVolume {
        type Error = InvalidField;

        fn try_from(call: proto::VolumeCall) -> Result<Self, InvalidField> {
            let (label, size) = (VolumeLabel::of_call(&call)?, Bytes(call.size_bytes));
            Ok(Self { label, size, folder: required("files_of", call.files_of)?.into() })
        }
    }

    impl From<StoppedFolder> for proto::StoppedFolder {
        fn from(folder: StoppedFolder) -> Self {
            Self { app: folder.app.0, path: folder.path, only_if_changed: folder.only_if_changed }
        }
    }

    impl From<proto::StoppedFolder> for StoppedFolder {
        fn from(folder: proto::StoppedFolder) -> Self {
            Self { app: AppId(folder.app), path: folder.path, only_if_changed: folder.only_if_changed }
        }
    }
}
