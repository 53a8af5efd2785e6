//! Lets the files of an ended container outlast this process, though not a reboot.
//!
//! The kernel frees a writable layer with its last mount. A holder is an idle process whose standard input is that
//! mount. A file that is named after the key says which process it is. That file is in memory, because holders are
//! needed most when the disk is full.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rustix::process::{Signal, pidfd_send_signal};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::config::LauncherCommand;
use super::process_identity::{self, ProcessIdentity};
use crate::kernel::process::{exits_within, open_process};
use crate::launch::HOLDER_VARIABLE;
use crate::volume::StoppedRoot;

/// A holder that is killed frees the files before it exits.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct HeldFiles {
    /// The folder is removed with its last record, which must not happen while another is written.
    change: Mutex<()>,
    folder: PathBuf,
    boot: [u8; 16],
}

#[derive(Serialize, Deserialize)]
struct HolderRecord {
    boot: [u8; 16],
    pid: u32,
    /// See [`ProcessIdentity::mark`].
    mark: u64,
    /// The host id of the container's root.
    first_id: u32,
}

impl HeldFiles {
    pub fn new(state: &Path, boot: [u8; 16]) -> Self {
        let name = hex::encode(&Sha256::digest(state.as_os_str().as_encoded_bytes())[..8]);
        Self { change: Mutex::default(), folder: format!("/run/bellows-held-{name}").into(), boot }
    }

    /// Starts a holder for a root file system, unless the key has one.
    pub fn hold(&self, key: &str, root: &StoppedRoot, launcher: &LauncherCommand) -> io::Result<()> {
        let _change = self.change.lock().unwrap_or_else(PoisonError::into_inner);
        if self.holder(key)?.is_some() {
            return Ok(());
        }
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
        let mut command = Command::new(&launcher.program);
        command.args(&launcher.args).env(HOLDER_VARIABLE, key).current_dir("/").process_group(0);
        let mut process = command.stdin(root.root.try_clone()?).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let recorded = self.record(key, process.id(), root.first_id);
        if recorded.is_err() {
            process.kill().and_then(|()| process.wait())?;
        }
        recorded
    }

    fn record(&self, key: &str, pid: u32, first_id: u32) -> io::Result<()> {
        let pidfd = open_process(pid)?.ok_or(io::ErrorKind::NotFound)?;
        let ProcessIdentity { mark, .. } = ProcessIdentity::of(pid, pidfd.as_fd())?;
        fs::write(self.folder.join(key), serde_json::to_vec(&HolderRecord { boot: self.boot, pid, mark, first_id })?)
    }

    /// Returns the keys that have had a holder, which may have ended with a reboot.
    pub fn keys(&self) -> io::Result<Vec<String>> {
        match fs::read_dir(&self.folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
        }
    }

    pub fn root(&self, key: &str) -> io::Result<Option<StoppedRoot>> {
        let Some((record, _)) = self.holder(key)? else { return Ok(None) };
        let root = File::open(format!("/proc/{}/fd/0", record.pid))?;
        Ok(Some(StoppedRoot::new(root.into(), record.first_id)))
    }

    /// Ends the holder of a key, if it has one.
    pub fn release(&self, key: &str) -> io::Result<()> {
        if let Some((_, pidfd)) = self.holder(key)? {
            pidfd_send_signal(&pidfd, Signal::KILL)?;
            exits_within(pidfd.as_fd(), EXIT_TIMEOUT)?;
            process_identity::reap(pidfd.as_fd());
        }
        let _change = self.change.lock().unwrap_or_else(PoisonError::into_inner);
        match fs::remove_file(self.folder.join(key)).and_then(|()| fs::remove_dir(&self.folder)) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty) => Ok(()),
            removed => removed,
        }
    }

    /// Returns a holder that is alive, with its pidfd.
    fn holder(&self, key: &str) -> io::Result<Option<(HolderRecord, OwnedFd)>> {
        let text = match fs::read(self.folder.join(key)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        // The holder of an incomplete record was killed.
        let record = serde_json::from_slice::<HolderRecord>(&text).ok();
        let Some(record) = record.filter(|record| record.boot == self.boot) else { return Ok(None) };
        Ok(ProcessIdentity { pid: record.pid, mark: record.mark }.alive()?.map(|pidfd| (record, pidfd)))
    }
}
