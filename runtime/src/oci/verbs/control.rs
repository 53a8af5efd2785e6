//! Commands on existing containers.

use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use oci_spec::runtime::{ContainerState, LinuxResources, Spec, State};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Signal, pidfd_send_signal};
use serde::Serialize;

use crate::kernel::process::open_process;
use crate::oci::config::VERSION;
use crate::oci::state::{self, StateFiles, StateRecord};
use crate::oci::{OciError, hooks, resources};

/// Output of `state` and `list`.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ContainerStatus {
    pub oci_version: &'static str,
    pub id: String,
    /// First process; 0 after it has exited.
    pub pid: u32,
    /// creating, created, running, paused or stopped.
    pub status: String,
    pub bundle: PathBuf,
    pub rootfs: PathBuf,
    #[serde(skip)]
    pub created_unix_ms: u64,
    /// User id of the creator.
    pub owner: u32,
    #[serde(skip_serializing_if = "HashMap::is_empty")]
    pub annotations: HashMap<String, String>,
}

pub fn state(root: &Path, id: &str) -> Result<ContainerStatus, OciError> {
    let files = StateFiles::open(root, id)?;
    let Some(record) = files.record()? else {
        return Ok(listed(unrecorded(id), ContainerState::Creating.to_string()));
    };
    let status = files.status(&record);
    let paused = status == ContainerState::Running && record.groups.is_frozen();
    let status = if paused { "paused".to_owned() } else { status.to_string() };
    Ok(listed(record, status))
}

/// Returns all containers. One that is deleted meanwhile is left out.
pub fn list(root: &Path) -> Result<Vec<ContainerStatus>, OciError> {
    let mut all = Vec::new();
    for id in StateFiles::names(root)? {
        match state(root, &id) {
            Err(OciError::Unknown(_)) => {}
            other => all.push(other?),
        }
    }
    Ok(all)
}

pub(super) fn unrecorded(id: &str) -> StateRecord {
    StateRecord {
        id: id.to_owned(),
        bundle: PathBuf::new(),
        rootfs: PathBuf::new(),
        pid: 0,
        pid_started: 0,
        created_unix_ms: 0,
        owner: 0,
        annotations: HashMap::new(),
        groups: Default::default(),
        creating: true,
    }
}

fn listed(record: StateRecord, status: String) -> ContainerStatus {
    let pid = if status == ContainerState::Stopped.to_string() { 0 } else { record.pid };
    ContainerStatus {
        oci_version: VERSION,
        id: record.id,
        pid,
        status,
        bundle: record.bundle,
        rootfs: record.rootfs,
        created_unix_ms: record.created_unix_ms,
        owner: record.owner,
        annotations: record.annotations,
    }
}

/// Returns the state that hooks get.
pub(super) fn specified(record: &StateRecord, status: ContainerState) -> State {
    let mut state = State::default();
    state.set_version(VERSION.to_owned());
    state.set_id(record.id.clone());
    state.set_status(status);
    let pid = if status == ContainerState::Stopped { None } else { i32::try_from(record.pid).ok() };
    state.set_pid(pid);
    state.set_bundle(record.bundle.clone());
    state.set_annotations(Some(record.annotations.clone()));
    state
}

/// Sends a signal to the first process, or to all.
pub fn kill(root: &Path, id: &str, signal: i32, all: bool) -> Result<(), OciError> {
    let files = StateFiles::open(root, id)?;
    let record = files.whole("kill")?;
    if all {
        return record.groups.pids()?.into_iter().try_for_each(|pid| signal_one(pid, signal));
    }
    let status = files.status(&record);
    if !matches!(status, ContainerState::Created | ContainerState::Running) {
        return Err(OciError::Status { what: "kill", id: id.to_owned(), status: status.to_string() });
    }
    signal_one(record.pid, signal)
}

/// A process that has exited is not an error.
fn signal_one(pid: u32, signal: i32) -> Result<(), OciError> {
    let what = || format!("send signal {signal} to process {pid}");
    let Ok(pid) = i32::try_from(pid) else { return Ok(()) };
    // SAFETY: no pointers.
    if unsafe { libc::kill(pid, signal) } == 0 {
        return Ok(());
    }
    let error = std::io::Error::last_os_error();
    if error.raw_os_error() == Some(libc::ESRCH) { Ok(()) } else { Err(OciError::kernel(what())(error)) }
}

/// Deletes a stopped container. With `force`, kills a running one first.
pub fn delete(root: &Path, id: &str, force: bool, warn: &mut dyn FnMut(OciError)) -> Result<(), OciError> {
    let files = match StateFiles::open(root, id) {
        Err(OciError::Unknown(_)) if force => return Ok(()),
        other => other?,
    };
    let Some(record) = files.record()? else {
        let status = ContainerState::Creating.to_string();
        let refused = OciError::Status { what: "delete", id: id.to_owned(), status };
        return if force { files.remove() } else { Err(refused) };
    };
    let status = files.status(&record);
    if status != ContainerState::Stopped && !force {
        return Err(OciError::Status { what: "delete", id: id.to_owned(), status: status.to_string() });
    }
    if status != ContainerState::Stopped {
        end(&record)?;
    }
    let spec = files.config().ok();
    clear(&files, &record, spec.as_ref(), warn)
}

/// Kills the first process and waits until it has exited.
pub(super) fn end(record: &StateRecord) -> Result<(), OciError> {
    let Some(pidfd) = pidfd(record)? else { return Ok(()) };
    match pidfd_send_signal(&pidfd, Signal::KILL) {
        Err(rustix::io::Errno::SRCH) => return Ok(()),
        other => other.map_err(|error| OciError::kernel("kill the container's first process")(error.into()))?,
    }
    if record.groups.is_frozen() {
        record.groups.freeze(false)?;
    }
    let mut look = [PollFd::from_borrowed_fd(pidfd.as_fd(), PollFlags::IN)];
    while poll(&mut look, None).is_err_and(|error| error == rustix::io::Errno::INTR) {}
    Ok(())
}

/// Opens the container's first process. Returns `None` after it has exited.
pub(super) fn pidfd(record: &StateRecord) -> Result<Option<OwnedFd>, OciError> {
    let opened = open_process(record.pid).map_err(OciError::kernel("open the container's first process"))?;
    // Checked after opening: from then on the process id cannot be reused.
    Ok(opened.filter(|_| state::is_alive(record)))
}

/// Kills the remaining processes of a container whose first process has exited, and removes its cgroups and files.
pub(super) fn clear(
    files: &StateFiles,
    record: &StateRecord,
    spec: Option<&Spec>,
    warn: &mut dyn FnMut(OciError),
) -> Result<(), OciError> {
    // Without a PID namespace, other processes survive the first one.
    const ROUNDS: u32 = 1000;
    let rounds = if record.groups.remove_if_empty() { 0 } else { ROUNDS };
    for _ in 0..rounds {
        let left = record.groups.pids()?;
        if left.is_empty() {
            break;
        }
        left.into_iter().try_for_each(|pid| signal_one(pid, libc::SIGKILL))?;
        std::thread::yield_now();
    }
    record.groups.remove()?;
    files.remove()?;
    if let Some(spec) = spec {
        run_poststop(record, spec, warn);
    }
    Ok(())
}

/// Runs all `poststop` hooks. A failed one is a warning only.
pub(super) fn run_poststop(record: &StateRecord, spec: &Spec, warn: &mut dyn FnMut(OciError)) {
    let hooks = spec.hooks().as_ref().and_then(|hooks| hooks.poststop().as_ref());
    for hook in hooks.into_iter().flatten() {
        let state = specified(record, ContainerState::Stopped);
        if let Err(error) = hooks::run("poststop", Some(&vec![hook.clone()]), &state) {
            warn(error);
        }
    }
}

/// Returns the process ids on the host.
pub fn processes(root: &Path, id: &str) -> Result<Vec<u32>, OciError> {
    StateFiles::open(root, id)?.whole("list the processes of")?.groups.pids()
}

pub fn pause(root: &Path, id: &str) -> Result<(), OciError> {
    freeze(root, id, "pause", true)
}

pub fn resume(root: &Path, id: &str) -> Result<(), OciError> {
    freeze(root, id, "resume", false)
}

fn freeze(root: &Path, id: &str, what: &'static str, frozen: bool) -> Result<(), OciError> {
    let files = StateFiles::open(root, id)?;
    let record = files.whole(what)?;
    let status = files.status(&record);
    let is = record.groups.is_frozen();
    if status != ContainerState::Running || is == frozen {
        let status = if is { "paused".to_owned() } else { status.to_string() };
        return Err(OciError::Status { what, id: id.to_owned(), status });
    }
    record.groups.freeze(frozen)
}

/// Changes the limits of a container.
pub fn update(root: &Path, id: &str, resources: &LinuxResources) -> Result<(), OciError> {
    let record = StateFiles::open(root, id)?.whole("update")?;
    let writes = match record.groups.is_v2 {
        true => resources::v2_values(resources)?,
        false => resources::v1_values(resources)?,
    };
    record.groups.write(&writes)
}
