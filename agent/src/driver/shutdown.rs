//! Passes the notice of `bellows shutdown-notice` to the leader, and the leader's answer back.

use bellows_types::report::ShutdownProgress;
use bellows_types::{Millis, error_chain};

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
        if let Some(progress) = self.connection.shutdown.filter(|_| self.live_session().is_some())
            && let Err(error) = self.shutdown_files().record_progress(progress)
        {
            tracing::error!(error = error_chain(&error), "cannot record how far the drain for the shutdown is");
        }
    }

    fn shutdown_files(&self) -> ShutdownFiles {
        ShutdownFiles::new(self.state_dir.path(), &self.info.boot)
    }
}
