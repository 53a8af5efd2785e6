//! Work of several steps whose phase is in the Raft log, so that a new leader continues or undoes it.
//!
//! ```text
//!   move       Pulling ──▶ Stopping ──▶ Copying ─┐
//!   restore    Receiving ─▶ Stopping ────────────┼─ commit: the volumes get their new generations ─▶ Activating ──▶ Succeeded
//!   adoption   Stopping ─────────────────────────┘
//!   drain      Moving ──▶ Succeeded          secret   Releasing ──▶ Succeeded          key   Distributing ──▶ Resealing ──▶ Succeeded
//! ```
//! Each phase may end in `Failed`, and each but `Activating` in `Cancelled`. Before the commit, the volumes are as they were.

use std::collections::BTreeMap;

use bellows_types::{Millis, NodeId, OperationId, Timestamp, VolumeGeneration};
use serde::{Deserialize, Serialize};

use super::Model;
use super::volumes::VolumeRecord;

/// For operations that move no volume, and as the fixed part of the others.
pub const OPERATION_TIME: Millis = Millis(30 * 60_000);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    pub id: OperationId,
    pub work: Work,
    pub phase: OperationPhase,
    /// The drain that it belongs to.
    pub parent: Option<OperationId>,
    pub by: String,
    pub started: Timestamp,
    pub deadline: Timestamp,
    /// A risk that the operator has to know.
    pub warning: Option<String>,
    pub failure: Option<String>,
    /// Its volumes have got their new generations.
    pub committed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Work {
    Transfer(Transfer),
    /// Moves all volumes away from a node.
    Drain(NodeId),
    /// Releases the newest version of the secret with this key to its apps.
    SecretRollout(String),
    KeyRotation,
}

/// Gives volumes a new generation on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    pub source: TransferSource,
    pub to: NodeId,
    /// The records after the commit. Their generations are assigned when the operation starts.
    pub volumes: BTreeMap<String, VolumeRecord>,
    /// The replaced data does not expire, because it may have the only record of some writes.
    pub keep_replaced: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferSource {
    /// A move: the volumes' present nodes.
    Nodes,
    /// A restore: the client's upload with this number.
    Upload(u64),
    /// An adoption: the file with this generation on the target, and those of the app's other volumes.
    File(VolumeGeneration),
}

/// Programs see these names in snake case, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum OperationPhase {
    Pulling,
    Receiving,
    Stopping,
    Copying,
    Activating,
    Moving,
    Releasing,
    Distributing,
    Resealing,
    Succeeded,
    Failed,
    Cancelled,
}

impl OperationPhase {
    pub fn has_ended(self) -> bool {
        self >= Self::Succeeded
    }

    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl Work {
    /// Returns the tenant whose volumes or secret it changes.
    pub fn tenant(&self) -> Option<&str> {
        match self {
            Self::Transfer(transfer) => transfer.volumes.keys().next().map(|key| super::split_key(key).0),
            Self::SecretRollout(key) => Some(super::split_key(key).0),
            Self::Drain(_) | Self::KeyRotation => None,
        }
    }

    pub(super) fn first_phase(&self, model: &Model) -> OperationPhase {
        match self {
            Self::Transfer(Transfer { source: TransferSource::Nodes, .. }) if model.group.stores_new_data() => {
                OperationPhase::Pulling
            }
            Self::Transfer(Transfer { source: TransferSource::Upload(_), .. }) => OperationPhase::Receiving,
            Self::Transfer(_) => OperationPhase::Stopping,
            Self::Drain(_) => OperationPhase::Moving,
            Self::SecretRollout(_) => OperationPhase::Releasing,
            Self::KeyRotation => OperationPhase::Distributing,
        }
    }

    /// Programs see these names, so they must not change.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Transfer(transfer) => match transfer.source {
                TransferSource::Nodes => "volume_move",
                TransferSource::Upload(_) => "volume_restore",
                TransferSource::File(_) => "volume_adoption",
            },
            Self::Drain(_) => "drain",
            Self::SecretRollout(_) => "secret_rollout",
            Self::KeyRotation => "key_rotation",
        }
    }

    /// Names what it locks.
    pub fn subject(&self, model: &Model) -> String {
        match self {
            Self::Transfer(transfer) => transfer.volumes.keys().cloned().collect::<Vec<_>>().join(", "),
            Self::Drain(node) => model.node_name(*node).into_owned(),
            Self::SecretRollout(key) => key.clone(),
            Self::KeyRotation => "cluster key".to_owned(),
        }
    }

    pub(super) fn conflicts_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Transfer(own), Self::Transfer(other)) => {
                own.volumes.keys().any(|key| other.volumes.contains_key(key))
            }
            _ => self == other,
        }
    }
}

impl Operation {
    pub fn transfer(&self) -> Option<&Transfer> {
        match &self.work {
            Work::Transfer(transfer) => Some(transfer),
            Work::Drain(_) | Work::SecretRollout(_) | Work::KeyRotation => None,
        }
    }

    /// Returns for example `operation 7 (volume move of default/db)`.
    pub fn describe(&self, model: &Model) -> String {
        format!("operation {} ({} of {})", self.id, self.work.kind().replace('_', " "), self.work.subject(model))
    }

    /// Returns why a request for its subject is refused.
    pub fn lock_message(&self, model: &Model) -> String {
        let (own, id) = (self.describe(model), self.id);
        format!("{own} has not finished; wait for it (`bellows operation ls`), or run `bellows operation cancel {id}`")
    }
}

impl Model {
    /// Also finds one that has ended lately.
    pub fn operation(&self, id: OperationId) -> Option<&Operation> {
        self.operations.get(&id).or_else(|| self.ended_operations.iter().rfind(|ended| ended.id == id))
    }

    /// Returns whether a restore or a `volume fill` that has begun since `time` has given the volume its data.
    pub fn was_filled_since(&self, key: &str, time: Timestamp) -> bool {
        let later = self.ended_operations.iter().filter(|ended| ended.committed && ended.started >= time);
        let mut transfers = later.filter_map(Operation::transfer);
        transfers.any(|one| matches!(one.source, TransferSource::Upload(_)) && one.volumes.contains_key(key))
    }

    pub fn conflicting_operation(&self, work: &Work) -> Option<&Operation> {
        self.operations.values().find(|running| running.work.conflicts_with(work))
    }

    /// Returns the running operation that locks a volume.
    pub fn operation_on(&self, key: &str) -> Option<&Operation> {
        let locks = |transfer: &Transfer| transfer.volumes.contains_key(key);
        self.operations.values().find(|running| running.transfer().is_some_and(locks))
    }

    /// Returns whether no replica may use a volume, because its data is about to be replaced or is being read.
    pub fn is_volume_paused(&self, key: &str) -> bool {
        let pauses = |phase| matches!(phase, OperationPhase::Stopping | OperationPhase::Copying);
        self.operation_on(key).is_some_and(|running| pauses(running.phase))
    }
}
