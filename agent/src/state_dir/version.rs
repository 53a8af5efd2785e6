//! The version of the state directory. Released agents accept only 1, so 2 keeps them away from state that they would misread:
//! replicas with mounts or egress rules, which the first release would start without, and volume files with a label.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use bellows_proto::types::{AppSpec, Mounts};

use super::{StateError, file_error};

pub(super) const RELEASED_VERSION: &str = "1";
pub(super) const LATEST_VERSION: &str = "2";

#[derive(Debug)]
pub(crate) struct StateVersion {
    path: PathBuf,
    /// This process has stored the latest version.
    is_raised: Mutex<bool>,
}

impl StateVersion {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path, is_raised: Mutex::new(false) }
    }

    /// Returns whether a released agent would run a replica of this spec without a part that guards data.
    pub(crate) fn is_needed_by(spec: &AppSpec) -> bool {
        !spec.egress_to.is_empty() || spec.mounts.as_ref().is_some_and(|mounts| *mounts != Mounts::default())
    }

    /// Stores the latest version durably.
    pub(crate) fn raise(&self) -> Result<(), StateError> {
        let mut is_raised = self.is_raised.lock().unwrap_or_else(PoisonError::into_inner);
        if !*is_raised {
            self.write(LATEST_VERSION)?;
            *is_raised = true;
        }
        Ok(())
    }

    /// Stores the version that the state needs. Only for the start, before anything can call [`Self::raise`].
    pub(crate) fn reset(&self, needs_latest: bool) -> Result<(), StateError> {
        if needs_latest { self.raise() } else { self.write(RELEASED_VERSION) }
    }

    /// Overwrites the file in place, which works on a full disk. It is atomic, because only one byte changes.
    fn write(&self, version: &str) -> Result<(), StateError> {
        let content = format!("{version}\n");
        let is_stored = std::fs::read(&self.path).is_ok_and(|stored| stored == content.as_bytes());
        let mut file = File::options().write(true).open(&self.path).map_err(file_error("open", &self.path))?;
        if !is_stored {
            file.write_all(content.as_bytes()).map_err(file_error("write", &self.path))?;
        }
        file.sync_data().map_err(file_error("sync", &self.path))
    }
}
