//! Passes the notice of `bellows shutdown-notice` to the leader, and the leader's answer back. Without one, it saves files itself.

use bellows_types::report::ShutdownProgress;
use bellows_types::volume::PendingVolume;
use bellows_types::{Millis, ReplicaId, error_chain};

use super::Driver;
use crate::state_dir::shutdown::ShutdownFiles;

impl Driver {
    pub(super) fn take_drain_state(&mut self, is_draining: bool, shutdown: Option<ShutdownProgress>) {
        self.data_plane.set_draining(is_draining);
        self.connection.shutdown = shutdown;
        self.record_shutdown_progress();
    }

    /// Returns what a heartbeat announces.
    pub(super) fn time_to_shutdown(&self) -> Option<Millis> {
        let left = self.shutdown_files().time_left().unwrap_or_else(|error| {
            tracing::error!(error = error_chain(&error), "cannot read the shutdown notice");
            None
        });
        left.map(|left| Millis(u64::try_from(left.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Also runs with each heartbeat, so the age of the file shows whether a leader still answers.
    pub(super) fn record_shutdown_progress(&self) {
        let progress = if self.live_session().is_some() { self.connection.shutdown } else { self.own_progress() };
        if let Some(progress) = progress
            && let Err(error) = self.shutdown_files().record_progress(progress)
        {
            tracing::error!(error = error_chain(&error), "cannot record how far the drain for the shutdown is");
        }
    }

    /// Without a leader, the shutdown waits only while this agent saves files.
    fn own_progress(&self) -> Option<ShutdownProgress> {
        let is_unsaved = |(replica, is_due): &(ReplicaId, bool)| {
            *is_due
                || self.mounts.volumes.outdated_layer(*replica).is_some()
                || self.volume_copies.get(replica).is_some_and(|copy| !copy.is_finished())
        };
        let replicas = self.core.held_replicas().filter(is_unsaved).map(|_| 1).sum();
        (replicas > 0 && self.time_to_shutdown().is_some())
            .then_some(ShutdownProgress { replicas, without_capacity: 0 })
    }

    pub(super) fn create_volumes(&mut self, replica: ReplicaId, volumes: Vec<PendingVolume>) {
        let Some(spec) = self.spec_of(replica) else {
            return tracing::error!(%replica, "its spec is missing, so the shutdown deletes its files");
        };
        let mounts = self.mounts.clone();
        let copy = self.runtime.spawn_blocking(move || {
            for volume in volumes {
                if let Err(error) = mounts.create_volume(replica, &spec, volume) {
                    tracing::error!(%replica, error = error_chain(&error), "cannot save its files before the shutdown");
                }
            }
        });
        self.volume_copies.insert(replica, copy);
    }

    fn shutdown_files(&self) -> ShutdownFiles {
        ShutdownFiles::new(self.state_dir.path(), &self.info.boot)
    }
}
