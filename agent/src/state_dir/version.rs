//! The version of the state directory. Released agents accept only 1, so 2 keeps them away from state that they would misread:
//! replicas with options that the first release would start without, standby replicas, and volume files with a label.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use bellows_proto::types::AppSpec;
use bellows_types::capability::MEMORY_LIMIT;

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

    /// Returns whether the first release would run a replica of this spec without a part of it.
    ///
    /// A memory limit does not count. Every app has one by default, so no node could return to the second release without a drain.
    pub(crate) fn is_needed_by(spec: &AppSpec) -> bool {
        let has_options = |spec: bellows_types::AppSpec| spec.agent_capabilities().any(|name| name != MEMORY_LIMIT);
        spec.clone().try_into().map_or(true, has_options)
    }

    pub(crate) fn is_raised(&self) -> bool {
        *self.is_raised.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores the latest version durably.
    pub(crate) fn raise(&self) -> Result<(), StateError> {
        let mut is_raised = self.is_raised.lock().unwrap_or_else(PoisonError::into_inner);
        if !*is_raised {
            self.write(LATEST_VERSION)?.sync_data().map_err(file_error("sync", &self.path))?;
            *is_raised = true;
        }
        Ok(())
    }

    /// Stores the version that the state needs. Only for the start, before anything can call [`Self::raise`].
    /// A lower version need not be durable.
    pub(crate) fn reset(&self, needs_latest: bool) -> Result<(), StateError> {
        if needs_latest { self.raise() } else { self.write(RELEASED_VERSION).map(drop) }
    }

    /// Overwrites the file in place, which works on a full disk. It is atomic, because only one byte changes.
    fn write(&self, version: &str) -> Result<File, StateError> {
        let content = format!("{version}\n");
        let is_stored = std::fs::read(&self.path).is_ok_and(|stored| stored == content.as_bytes());
        let mut file = File::options().write(true).open(&self.path).map_err(file_error("open", &self.path))?;
        if !is_stored {
            file.write_all(content.as_bytes()).map_err(file_error("write", &self.path))?;
        }
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use bellows_types::{Bytes, CpuMilli};

    use super::*;

    #[test]
    fn options_that_the_first_release_would_drop_need_the_latest_version() {
        let is_needed = |change: fn(&mut bellows_types::AppSpec)| {
            let mut spec = bellows_types::AppSpec::default();
            change(&mut spec);
            StateVersion::is_needed_by(&(&spec).into())
        };
        assert!(!is_needed(|spec| spec.limits.memory_limit = Some(Bytes(1 << 30))));
        assert!(is_needed(|spec| spec.container.user = "1000".to_owned()));
        assert!(is_needed(|spec| spec.container.read_only = true));
        assert!(is_needed(|spec| spec.limits.cpu_limit = Some(CpuMilli(500))));
    }
}
