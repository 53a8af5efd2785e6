//! Keeps a warning that each connection can cause from filling the log.

use std::cell::Cell;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct WarningLimit(Cell<Option<Instant>>);

impl WarningLimit {
    /// Returns true at most once a minute.
    pub(crate) fn allows(&self) -> bool {
        let is_due = self.0.get().is_none_or(|at| at.elapsed() > INTERVAL);
        if is_due {
            self.0.set(Some(Instant::now()));
        }
        is_due
    }
}
