//! The two files through which `bellows shutdown-notice` and the agent talk. Unlike a socket, they work while the agent restarts.
//!
//! Each begins with the boot id and a time since that boot, so the files of an earlier boot mean nothing.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellows_types::report::ShutdownProgress;

use super::{StateError, check_version, file_error, read_if_exists, replace_file};
use crate::clock::SinceBoot;

/// Changes at every boot of the server.
pub(crate) const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

/// The shutdown notice in an agent's state directory, and the leader's answer to it.
#[derive(Debug, Clone)]
pub struct ShutdownFiles {
    /// Written by the command. Its time is that of the shutdown.
    notice: PathBuf,
    /// Written by the agent with each heartbeat while a leader drains the node. Its time is that of the writing.
    progress: PathBuf,
    boot: String,
}

impl ShutdownFiles {
    /// Returns `None` if no agent has ever used the directory.
    pub fn find(state: &Path) -> Result<Option<Self>, StateError> {
        let boot = fs::read_to_string(BOOT_ID_PATH).map_err(file_error("read", Path::new(BOOT_ID_PATH)))?;
        Ok(check_version(state)?.map(|_| Self::new(state, boot.trim())))
    }

    pub(crate) fn new(state: &Path, boot: &str) -> Self {
        Self { notice: state.join("shutdown-notice"), progress: state.join("shutdown-progress"), boot: boot.to_owned() }
    }

    /// Returns the time until the shutdown, which is less than `within` if an earlier notice says so.
    pub fn announce(&self, within: Duration) -> Result<Duration, StateError> {
        let earlier = self.time_left()?;
        if let Some(left) = earlier.filter(|left| *left <= within) {
            return Ok(left);
        }
        let at = SinceBoot::now().0.saturating_add(within);
        replace_file(&self.notice, format!("{} {}\n", self.boot, at.as_millis()).as_bytes(), 0o600)?;
        Ok(within)
    }

    /// Returns whether there was a notice.
    pub fn cancel(&self) -> Result<bool, StateError> {
        let was_announced = self.time_left()?.is_some();
        match fs::remove_file(&self.notice) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(file_error("remove", &self.notice)(error)),
            _ => Ok(was_announced),
        }
    }

    /// Returns zero for a shutdown that is overdue, and `None` without a notice.
    pub fn time_left(&self) -> Result<Option<Duration>, StateError> {
        Ok(self.read(&self.notice)?.map(|[at]| Duration::from_millis(at).saturating_sub(SinceBoot::now().0)))
    }

    /// Returns the leader's latest answer, and its age.
    pub fn progress(&self) -> Result<Option<(ShutdownProgress, Duration)>, StateError> {
        Ok(self.read(&self.progress)?.and_then(|[at, replicas, without_capacity]| {
            let (replicas, without_capacity) = (replicas.try_into().ok()?, without_capacity.try_into().ok()?);
            let age = SinceBoot::now().0.saturating_sub(Duration::from_millis(at));
            Some((ShutdownProgress { replicas, without_capacity }, age))
        }))
    }

    /// Neither synced nor atomic, because the driver must not wait for the disk. The reader ignores an incomplete line.
    pub(crate) fn record_progress(&self, progress: ShutdownProgress) -> Result<(), StateError> {
        let (boot, now) = (&self.boot, SinceBoot::now().0.as_millis());
        let line = format!("{boot} {now} {} {}\n", progress.replicas, progress.without_capacity);
        fs::write(&self.progress, line).map_err(file_error("write", &self.progress))
    }

    /// Returns the numbers in a file, if it is complete and was written in this boot.
    fn read<const COUNT: usize>(&self, path: &Path) -> Result<Option<[u64; COUNT]>, StateError> {
        Ok(read_if_exists(path)?.and_then(|text| {
            let numbers = text.strip_suffix('\n')?.strip_prefix(&self.boot)?.strip_prefix(' ')?.split(' ');
            numbers.map(|number| number.parse().ok()).collect::<Option<Vec<u64>>>()?.try_into().ok()
        }))
    }
}
