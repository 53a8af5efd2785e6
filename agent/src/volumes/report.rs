//! Measures the files, and keeps the report for the leader.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::Bytes;
use bellows_registry::blocking;
use bellows_runtime::volume::{self, VolumeHealth};
use bellows_types::volume::{HeldVolume, VolumeFileState, VolumeReport, VolumeUsage};
use bellows_types::{VolumeGeneration, error_chain};
use tokio::sync::watch;

use super::error::failed_to;
use super::file_lock::FileWork;
use super::{StoreState, VolumeError, VolumeStore, inode};

const INTERVAL: Duration = Duration::from_secs(2);
/// A number is reported again when it has changed by this part of its total.
const NOTICEABLE_PARTS: u64 = 200;
/// Logs and images change the room all the time.
const NOTICEABLE_ROOM: u64 = 8 << 20;

#[derive(Clone, Debug)]
pub(super) struct FileMeasurement {
    pub(super) size: Bytes,
    pub(super) usage: Option<VolumeUsage>,
    pub(super) problem: Option<String>,
}

impl VolumeStore {
    /// Returns the current report and its changes, without blocking.
    pub(crate) fn reports(&self) -> watch::Receiver<VolumeReport> {
        self.report.subscribe()
    }

    pub(crate) async fn measure_periodically(self: Arc<Self>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let store = self.clone();
            blocking(move || store.measure_all()).await;
        }
    }

    /// Measures a generation, or the active file.
    pub(crate) fn measure_one(
        &self,
        key: &str,
        generation: Option<VolumeGeneration>,
    ) -> Result<HeldVolume, VolumeError> {
        let is_wanted = |file: &HeldVolume| match generation {
            Some(generation) => file.label.generation == generation,
            None => file.state == VolumeFileState::Active,
        };
        let find = || {
            let files = self.listing(&self.state(), key)?.files;
            files.into_iter().find(is_wanted).ok_or_else(|| VolumeError::Missing(self.folder.clone()))
        };
        self.measure_unless_locked(&find()?)?;
        find()
    }

    pub(super) fn measure_all(&self) {
        // `publish` reports a folder that cannot be read.
        let files = self.list(&self.state(), None).unwrap_or_default();
        for (_, file) in &files {
            if let Err(error) = self.measure_unless_locked(file) {
                tracing::debug!(error = error_chain(&error), "a volume's file was renamed before it was measured");
            }
        }
        self.publish(&mut self.state());
    }

    /// A file that is being worked on keeps its last measurement.
    fn measure_unless_locked(&self, file: &HeldVolume) -> Result<(), VolumeError> {
        let label = &file.label;
        let lock = self.try_lock_file(&mut self.state(), &label.key, label.generation, FileWork::Measurement);
        lock.map_or(Ok(()), |_lock| self.measure_locked(&self.path(label, file.state), file.state))
    }

    /// The caller holds the file's lock, so that an older measurement cannot replace a newer one.
    pub(super) fn measure_locked(&self, path: &Path, file_state: VolumeFileState) -> Result<(), VolumeError> {
        let (inode, measurement) = (inode(path)?, measure(path, file_state)?);
        let mut state = self.state();
        if measurement.problem.is_none() {
            state.failed_repairs.remove(&inode);
        }
        state.measurements.insert(inode, measurement);
        Ok(())
    }

    /// Replaces the report if it differs noticeably. The mutex keeps reports in order.
    pub(super) fn publish(&self, state: &mut StoreState) {
        // Empty lists would tell the leader that the data is gone.
        let report = self.current_report(state).unwrap_or_else(|error| VolumeReport {
            room: Bytes(0),
            problem: Some(error_chain(&error)),
            ..self.report.borrow().clone()
        });
        self.report.send_if_modified(|published| {
            let differs = differs_noticeably(published, &report);
            if differs {
                *published = report;
            }
            differs
        });
    }

    fn current_report(&self, state: &mut StoreState) -> Result<VolumeReport, VolumeError> {
        let (inodes, files): (BTreeSet<u64>, _) = self.list(state, None)?.into_iter().unzip();
        state.measurements.retain(|inode, _| inodes.contains(inode));
        state.mount_failures.retain(|inode, _| inodes.contains(inode));
        state.failed_repairs.retain(|inode, _| inodes.contains(inode));
        let layers = self.stored_layers()?;
        Ok(VolumeReport {
            files,
            layer_bytes: self.layer_bytes(&layers)?,
            layers,
            unstored: state.unused_layers.iter().filter(|(_, layer)| !layer.is_current).map(|(id, _)| *id).collect(),
            layer_contents: state
                .layer_users
                .iter()
                .filter_map(|(id, layer)| Some((*id, layer.content.clone()?)))
                .collect(),
            room: self.room()?,
            problem: volume::missing_requirement(),
        })
    }
}

/// Also allocates the holes of an active file again.
pub(super) fn measure(path: &Path, state: VolumeFileState) -> Result<FileMeasurement, VolumeError> {
    let length = path.metadata().map_err(failed_to("read", path))?.len();
    let health = match volume::inspect(path) {
        Ok(health) => health,
        Err(cause) => {
            let problem = VolumeError::Unmountable { path: path.to_owned(), cause }.to_string();
            return Ok(FileMeasurement { size: Bytes(length), usage: None, problem: Some(problem) });
        }
    };
    let needs_space = state == VolumeFileState::Active && health.has_holes;
    let space_problem = needs_space.then(|| volume::reserve(path).err()).flatten().map(|error| {
        format!(
            "its space is no longer reserved ({error}); free space on the node's disk, or run `bellows volume move`"
        )
    });
    let usage = VolumeUsage {
        used: Bytes(health.usage.used_bytes),
        available: Bytes(health.usage.available_bytes),
        used_inodes: health.usage.used_inodes,
        available_inodes: health.usage.available_inodes,
    };
    Ok(FileMeasurement {
        size: Bytes(health.size_bytes),
        usage: Some(usage),
        problem: damage(&health).or(space_problem),
    })
}

fn damage(health: &VolumeHealth) -> Option<String> {
    let state = match (health.is_read_only, health.has_errors) {
        (true, _) => "has turned read-only",
        (false, true) => "has errors",
        (false, false) => return None,
    };
    Some(format!("its file system {state}; it is checked before its next use, so run `bellows restart` for its app"))
}

fn differs_noticeably(old: &VolumeReport, new: &VolumeReport) -> bool {
    old.problem != new.problem
        || old.layers != new.layers
        || old.unstored != new.unstored
        || old.layer_contents != new.layer_contents
        || old.layer_bytes.values().zip(new.layer_bytes.values()).any(|(old, new)| space_differs(*old, *new))
        || space_differs(old.room, new.room)
        || (old.room.0 == 0) != (new.room.0 == 0)
        || old.files.len() != new.files.len()
        || old.files.iter().zip(&new.files).any(|(old, new)| file_differs(old, new))
}

fn space_differs(old: Bytes, new: Bytes) -> bool {
    old.0.abs_diff(new.0) > NOTICEABLE_ROOM.max(new.0 / NOTICEABLE_PARTS)
}

fn file_differs(old: &HeldVolume, new: &HeldVolume) -> bool {
    let usage_differs = match (old.usage, new.usage) {
        (Some(old), Some(new)) => {
            remainder_differs(old.available.0, new.available.0, new.used.0)
                || remainder_differs(old.available_inodes, new.available_inodes, new.used_inodes)
        }
        (old, new) => old != new,
    };
    usage_differs || (&old.label, old.state, old.size, &old.problem) != (&new.label, new.state, new.size, &new.problem)
}

fn remainder_differs(old: u64, new: u64, used: u64) -> bool {
    old.abs_diff(new) > used.saturating_add(new) / NOTICEABLE_PARTS || (old == 0) != (new == 0)
}

#[cfg(test)]
mod tests {
    use bellows_types::volume::VolumeLabel;

    use super::*;

    fn report(available: u64, room_mib: u64) -> VolumeReport {
        let usage =
            VolumeUsage { used: Bytes(10_000 - available), available: Bytes(available), ..VolumeUsage::default() };
        let state = VolumeFileState::Active;
        let file =
            HeldVolume { label: VolumeLabel::default(), state, size: Bytes(10_000), usage: Some(usage), problem: None };
        VolumeReport { files: vec![file], room: Bytes(room_mib << 20), ..VolumeReport::default() }
    }

    #[test]
    fn small_changes_are_not_reported_unless_nothing_is_left() {
        let cases =
            [(report(30, 101), false), (report(200, 100), true), (report(0, 100), true), (report(10, 80), true)];
        for (new, differs) in cases {
            assert_eq!(differs_noticeably(&report(10, 100), &new), differs, "{new:?}");
        }
    }
}
