//! Makes writes into layers on disk fail at once on a full disk, instead of being accepted and lost.
//!
//! [`LayerDisk`] has the rules. Another program can fill the disk between two rounds, so this also finds the stored
//! layers that have lost a write nevertheless.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::input::ScratchProblem;
use bellows_agent_core::layer_space::{LayerDisk, SPARE};
use bellows_agent_core::{Bytes, ReplicaId};
use bellows_registry::blocking;
use bellows_runtime::handle::WritableLayerUsage;
use bellows_runtime::volume::{self, MountedLayer};
use bellows_types::error_chain;

use super::error::failed_to;
use super::{VolumeError, VolumeStore};

const INTERVAL: Duration = Duration::from_millis(500);
/// The limit of an idle layer is renewed when the free space has changed by this much.
const NOTICEABLE_CHANGE: u64 = 4 << 20;

/// What the last round has found for the stored layer of a replica.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LayerCondition {
    has_lost_writes: bool,
    disk_has_room: bool,
}

struct LayerInUse {
    /// Known for a stored layer.
    replica: Option<ReplicaId>,
    mounted: MountedLayer,
    pending: Bytes,
}

/// What one round passes to the next.
struct Rounds {
    /// The runtime's folder, which has the temporary layers.
    runtime: PathBuf,
    /// The room when all limits were last renewed.
    renewed_for: Option<Bytes>,
    logged_error: Option<String>,
}

impl VolumeStore {
    pub(crate) async fn limit_layers_periodically(self: Arc<Self>, runtime: PathBuf) {
        let mut rounds = Rounds { runtime, renewed_for: None, logged_error: None };
        loop {
            tokio::time::sleep(INTERVAL).await;
            let store = self.clone();
            rounds = blocking(move || {
                let failure = store.limit_layers(&mut rounds).err().map(|error| error_chain(&error));
                if let Some(error) = failure.as_ref().filter(|_| failure != rounds.logged_error) {
                    tracing::warn!(error, "a full disk may lose what replicas write outside their volumes");
                }
                Rounds { logged_error: failure, ..rounds }
            })
            .await;
        }
    }

    pub(crate) fn scratch_problem(&self, replica: ReplicaId, usage: WritableLayerUsage) -> Option<ScratchProblem> {
        match self.state().layer_users.get(&replica).map(|layer| layer.condition).unwrap_or_default() {
            LayerCondition { has_lost_writes: true, disk_has_room: true } => Some(ScratchProblem::LostWrites),
            LayerCondition { has_lost_writes: true, .. } => Some(ScratchProblem::DiskFull),
            _ if !usage.is_full() => None,
            _ if usage.is_limited_by_disk() => Some(ScratchProblem::DiskFull),
            _ => Some(ScratchProblem::Full),
        }
    }

    /// A layer that fails does not keep the others from getting their limits.
    fn limit_layers(&self, rounds: &mut Rounds) -> Result<(), VolumeError> {
        let (layers, mut result) = self.layers_in_use(&rounds.runtime);
        if layers.is_empty() {
            return result.and(self.keep_spare_file(false));
        }
        let spare = self.spare_file().metadata().map_or(0, |file| file.len());
        let pending = layers.iter().fold(Bytes(0), |sum, layer| sum + layer.pending);
        let disk = LayerDisk { free: self.free_space()? + Bytes(spare), pending };

        let room = disk.room_for(Bytes(0));
        let is_noticeable = |last: Bytes| last.0.abs_diff(room.0) > NOTICEABLE_CHANGE || (last.0 == 0) != (room.0 == 0);
        let renews_all = rounds.renewed_for.is_none_or(is_noticeable);
        rounds.renewed_for = if renews_all { Some(room) } else { rounds.renewed_for };
        for layer in layers.iter().filter(|one| renews_all || one.replica.is_some() || one.pending > Bytes(0)) {
            let limited = unless_unmounted(layer.mounted.limit_growth(disk.room_for(layer.pending).0));
            result = result.and(limited.map(drop).map_err(failed_to("limit a writable layer in", &rounds.runtime)));
        }

        result = result.and(self.keep_spare_file(!disk.is_exhausted()));
        for layer in &layers {
            let has_lost_writes = layer.mounted.has_errors() || (disk.is_exhausted() && !layer.flush());
            let mut state = self.state();
            if let Some(user) = layer.replica.and_then(|replica| state.layer_users.get_mut(&replica)) {
                user.condition.has_lost_writes |= has_lost_writes;
                user.condition.disk_has_room = disk.has_room();
            }
        }
        result
    }

    /// Returns those that can be measured, and the first failure.
    fn layers_in_use(&self, runtime: &Path) -> (Vec<LayerInUse>, Result<(), VolumeError>) {
        let state = self.state();
        let users = state.layer_users.iter().filter(|(replica, _)| !state.unused_layers.contains_key(replica));
        let files: Vec<_> = users.map(|(replica, layer)| (*replica, layer.file.clone())).collect();
        drop(state);

        let stored =
            files.into_iter().map(|(replica, file)| (Some(replica), MountedLayer::open(&file).map(Vec::from_iter)));
        let (mut layers, mut result) = (Vec::new(), Ok(()));
        for (replica, found) in stored.chain([(None, MountedLayer::all_temporary(runtime))]) {
            let measured = unless_unmounted(found).and_then(|found| {
                for mounted in found.into_iter().flatten() {
                    let pending = unless_unmounted(mounted.pending_bytes())?;
                    layers.extend(pending.map(|pending| LayerInUse { replica, mounted, pending: Bytes(pending) }));
                }
                Ok(())
            });
            result = result.and(measured.map_err(failed_to("measure a writable layer in", runtime)));
        }
        (layers, result)
    }

    fn spare_file(&self) -> PathBuf {
        self.layer_folder().join(".spare")
    }

    fn keep_spare_file(&self, is_wanted: bool) -> Result<(), VolumeError> {
        let path = self.spare_file();
        if is_wanted {
            let open = |()| File::options().create(true).append(true).open(&path);
            let file = fs::create_dir_all(self.layer_folder()).and_then(open);
            return file.and_then(|file| volume::allocate(&file, SPARE.0)).map_err(failed_to("allocate", &path));
        }
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(failed_to("delete", &path)),
        }
    }
}

/// A layer's replica can end at any moment, and its successor renames the file.
pub(super) fn unless_unmounted<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl LayerInUse {
    /// Returns whether all that the layer has accepted is on the disk now.
    fn flush(&self) -> bool {
        let Err(error) = self.mounted.sync() else { return true };
        tracing::error!(replica = ?self.replica, %error, "cannot write the files of a replica");
        false
    }
}
