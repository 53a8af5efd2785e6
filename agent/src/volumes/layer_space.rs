//! Makes writes into stored layers fail at once on a full disk, instead of being accepted and lost.
//!
//! [`LayerDisk`] has the rules. Another program can fill the disk between two rounds, so this also finds the layers
//! that have lost a write nevertheless.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::input::ScratchProblem;
use bellows_agent_core::layer_space::{LayerDisk, SPARE};
use bellows_agent_core::{Bytes, ReplicaId};
use bellows_registry::blocking;
use bellows_runtime::volume::{self, MountedLayer};
use bellows_types::error_chain;

use super::error::failed_to;
use super::{VolumeError, VolumeStore};

const INTERVAL: Duration = Duration::from_millis(500);

/// What the last round has found for the layer of a replica.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LayerCondition {
    /// The disk has less room than the layer.
    is_limited: bool,
    has_lost_writes: bool,
    disk_has_room: bool,
}

struct LayerInUse {
    replica: ReplicaId,
    file: PathBuf,
    mounted: MountedLayer,
    pending: Bytes,
}

impl VolumeStore {
    pub(crate) async fn limit_layers_periodically(self: Arc<Self>) {
        let mut logged = None;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let store = self.clone();
            let failure = blocking(move || store.limit_layers()).await.err().map(|error| error_chain(&error));
            if let Some(error) = failure.as_ref().filter(|_| failure != logged) {
                tracing::warn!(error, "a full disk may lose what Compose services write outside their volumes");
            }
            logged = failure;
        }
    }

    /// `is_full` is what the replica's own file system says.
    pub(crate) fn scratch_problem(&self, replica: ReplicaId, is_full: bool) -> Option<ScratchProblem> {
        match self.state().layer_users.get(&replica).map(|layer| layer.condition).unwrap_or_default() {
            LayerCondition { has_lost_writes: true, disk_has_room: true, .. } => Some(ScratchProblem::LostWrites),
            LayerCondition { has_lost_writes: true, .. } => Some(ScratchProblem::DiskFull),
            LayerCondition { is_limited: true, .. } => is_full.then_some(ScratchProblem::DiskFull),
            _ => is_full.then_some(ScratchProblem::Full),
        }
    }

    /// A layer that fails does not keep the others from getting their limits.
    fn limit_layers(&self) -> Result<(), VolumeError> {
        let state = self.state();
        let users = state.layer_users.iter().filter(|(replica, _)| !state.unused_layers.contains_key(replica));
        let files: Vec<_> = users.map(|(replica, layer)| (*replica, layer.file.clone())).collect();
        drop(state);
        let (mut layers, mut result) = (Vec::new(), Ok(()));
        for (replica, file) in files {
            result = result.and(LayerInUse::open(replica, file).map(|layer| layers.extend(layer)));
        }
        if layers.is_empty() {
            return result.and(self.keep_spare_file(false));
        }

        let spare = self.spare_file().metadata().map_or(0, |file| file.len());
        let pending = layers.iter().fold(Bytes(0), |sum, layer| sum + layer.pending);
        let disk = LayerDisk { free: self.free_space()? + Bytes(spare), pending };
        let limits: Vec<_> =
            layers.iter().map(|layer| layer.mounted.limit_growth(disk.room_for(layer.pending).0)).collect();
        result = result.and(self.keep_spare_file(!disk.is_exhausted()));
        for (layer, is_limited) in layers.iter().zip(limits) {
            let has_lost_writes = layer.mounted.has_errors() || (disk.is_exhausted() && !layer.flush());
            if let Some(user) = self.state().layer_users.get_mut(&layer.replica) {
                user.condition = LayerCondition {
                    is_limited: matches!(is_limited, Ok(true)),
                    has_lost_writes: has_lost_writes || user.condition.has_lost_writes,
                    disk_has_room: disk.has_room(),
                };
            }
            result = result.and(is_limited.map(drop).map_err(failed_to("limit", &layer.file)));
        }
        result
    }

    fn spare_file(&self) -> PathBuf {
        self.layer_folder().join(".spare")
    }

    fn keep_spare_file(&self, is_wanted: bool) -> Result<(), VolumeError> {
        let path = self.spare_file();
        if is_wanted {
            let file = File::options().create(true).append(true).open(&path);
            return file.and_then(|file| volume::allocate(&file, SPARE.0)).map_err(failed_to("allocate", &path));
        }
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(failed_to("delete", &path)),
        }
    }
}

impl LayerInUse {
    /// Returns `None` before the replica's launch and after its end.
    fn open(replica: ReplicaId, file: PathBuf) -> Result<Option<Self>, VolumeError> {
        let measure = |mounted: MountedLayer| mounted.pending_bytes().map(|pending| (mounted, Bytes(pending)));
        match MountedLayer::open(&file).and_then(|mounted| mounted.map(measure).transpose()) {
            Ok(found) => Ok(found.map(|(mounted, pending)| Self { replica, file, mounted, pending })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed_to("measure", &file)(error)),
        }
    }

    /// Returns whether all that the layer has accepted is on the disk now.
    fn flush(&self) -> bool {
        let synced = self.mounted.sync();
        synced.inspect_err(|error| tracing::error!(replica = %self.replica, %error, "cannot write its files")).is_ok()
    }
}
