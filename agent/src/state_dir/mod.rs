//! The agent's state directory: one format version, one agent at a time, files replaced atomically.
//!
//! ```text
//!   version      format of everything beside it
//!   lock         held while an agent runs; contains its process id
//!   identity/    machine id, key, certificates
//!   journal      orders and what became of them
//!   contact      when a leader was last in contact: boot id, and milliseconds since that boot
//!   shutdown-*   the notice of `bellows shutdown-notice`, and how far its drain is
//!   controllers  addresses that the cluster has reported
//!   subnet       the replicas' addresses at the last start
//!   routes       the leader's latest list of apps
//!   certificates those of routes, with their keys
//!   revocations  the cluster's revoked credentials, signed by a leader
//!   ingress/     one socket for each ingress process
//!   volumes/     one file for each generation of a volume
//!   logs/        the log of each app, in TENANT/APP
//!   runtime/     owned by the container runtime
//! ```

pub(crate) mod journal;
mod migrate;
pub(crate) mod shutdown;
pub(crate) mod spec_store;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::kill;
use nix::unistd::Pid;

use self::migrate::FIRST_VERSION;
use crate::clock::SinceBoot;

const VERSION: &str = "2";
const INHERITED_LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY: Duration = Duration::from_millis(5);

#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error("cannot {operation} {path}{}", remedy(source))]
    File {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "state directory {path} has version {found:?}, but this program supports {FIRST_VERSION} and {VERSION}: run the version of Bellows that wrote it, \
         or choose another directory with --state"
    )]
    Version { path: PathBuf, found: String },
    #[error(
        "state directory {path} is in use by process {pid}: stop that agent, or choose another directory with --state"
    )]
    InUse { path: PathBuf, pid: String },
}

impl StateError {
    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(self, Self::File { source, .. } if is_full(source))
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns what the operator can do about an error, in parentheses.
fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        _ if is_full(error) => " (free space on that disk, then restart the agent; replicas keep running)",
        io::ErrorKind::ReadOnlyFilesystem => {
            " (make that file system writable, or choose another directory with --state)"
        }
        io::ErrorKind::PermissionDenied => " (run as root, or as the owner of that directory)",
        io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => " (choose another directory with --state)",
        _ => "",
    }
}

/// Returns a function that adds the operation and the path to an I/O error.
pub(crate) fn file_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StateError {
    let path = path.to_owned();
    move |source| StateError::File { operation, path, source }
}

/// A state directory that this process has locked.
#[derive(Debug)]
pub(crate) struct StateDir {
    path: PathBuf,
    _lock: Flock<File>,
}

impl StateDir {
    /// Creates the directory if necessary, checks its version and locks it.
    pub(crate) fn open(path: &Path) -> Result<Self, StateError> {
        create_dir(path)?;
        let path = path.canonicalize().map_err(file_error("resolve", path))?;
        // Checked before anything is written, so that the directory of another version stays untouched.
        check_version(&path)?;
        let lock = take_lock(&path, has_process_ended)?;
        let dir = Self { path, _lock: lock };
        match check_version(&dir.path)?.as_deref() {
            None => replace_file(&dir.path.join("version"), format!("{VERSION}\n").as_bytes(), 0o644)?,
            Some(VERSION) => {}
            Some(_) => migrate::upgrade(&dir)?,
        }
        Ok(dir)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn journal(&self) -> PathBuf {
        self.path.join("journal")
    }

    pub(crate) fn runtime(&self) -> PathBuf {
        self.path.join("runtime")
    }

    pub(crate) fn subnet(&self) -> PathBuf {
        self.path.join("subnet")
    }

    pub(crate) fn logs(&self) -> PathBuf {
        self.path.join("logs")
    }

    pub(crate) fn routes(&self) -> PathBuf {
        self.path.join("routes")
    }

    pub(crate) fn certificates(&self) -> PathBuf {
        self.path.join("certificates")
    }

    /// Returns the directory of the ingresses' sockets. Only its owner can reach them.
    pub(crate) fn ingress(&self) -> Result<PathBuf, StateError> {
        let path = self.path.join("ingress");
        create_dir(&path)?;
        Ok(path)
    }

    /// Returns the directory of keys and certificates. Only its owner can read it.
    pub(crate) fn identity(&self) -> Result<PathBuf, StateError> {
        let path = self.path.join("identity");
        create_dir(&path)?;
        Ok(path)
    }

    /// Records that a leader is in contact now. Not synced: after a power cut no replica is left for which it matters.
    pub(crate) fn record_contact(&self, boot: &str, now: SinceBoot) -> Result<(), StateError> {
        let path = self.path.join("contact");
        fs::write(&path, format!("{boot} {}", now.0.as_millis())).map_err(file_error("write", &path))
    }

    /// Returns when a leader was last in contact in this boot. An incomplete file was being written when the agent was killed;
    /// then `None` makes the caller count from now.
    pub(crate) fn last_contact(&self, boot: &str) -> Option<SinceBoot> {
        let text = fs::read_to_string(self.path.join("contact")).ok()?;
        let (written_in, millis) = text.split_once(' ')?;
        let time = SinceBoot(Duration::from_millis(millis.parse().ok()?));
        (written_in == boot).then_some(time)
    }
}

fn create_dir(path: &Path) -> Result<(), StateError> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true).mode(0o700);
    builder.create(path).map_err(file_error("create the directory", path))
}

/// A process that a killed agent was starting shares its lock until `exec`. So the lock may outlive the agent for a moment.
fn take_lock(dir: &Path, has_ended: impl Fn(&str) -> bool) -> Result<Flock<File>, StateError> {
    let deadline = Instant::now() + INHERITED_LOCK_TIMEOUT;
    loop {
        match try_lock(dir) {
            Err(StateError::InUse { pid, .. }) if has_ended(&pid) && Instant::now() < deadline => {
                #[expect(
                    clippy::disallowed_methods,
                    reason = "flock has no time limit, and no event tells of a release"
                )]
                std::thread::sleep(LOCK_RETRY);
            }
            result => return result,
        }
    }
}

fn has_process_ended(pid: &str) -> bool {
    pid.parse().is_ok_and(|pid| kill(Pid::from_raw(pid), None) == Err(Errno::ESRCH))
}

fn try_lock(dir: &Path) -> Result<Flock<File>, StateError> {
    let path = dir.join("lock");
    let open = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
    let file = open.map_err(file_error("open", &path))?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(mut lock) => {
            let write = |file: &mut File| {
                file.set_len(0)?;
                file.write_all(std::process::id().to_string().as_bytes())
            };
            write(&mut lock).map_err(file_error("write", &path))?;
            Ok(lock)
        }
        Err((mut file, Errno::EWOULDBLOCK)) => {
            let mut pid = String::new();
            file.read_to_string(&mut pid).map_err(file_error("read", &path))?;
            Err(StateError::InUse { path: dir.to_owned(), pid })
        }
        Err((_, errno)) => Err(file_error("lock", &path)(errno.into())),
    }
}

/// Returns the stored version, `None` for a new directory, and an error for a version that is not supported.
fn check_version(dir: &Path) -> Result<Option<String>, StateError> {
    match read_if_exists(&dir.join("version"))?.map(|text| text.trim().to_owned()) {
        Some(found) if ![FIRST_VERSION, VERSION].contains(&found.as_str()) => {
            Err(StateError::Version { path: dir.to_owned(), found })
        }
        supported => Ok(supported),
    }
}

pub(crate) fn read_if_exists(path: &Path) -> Result<Option<String>, StateError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(file_error("read", path)(source)),
    }
}

/// Replaces a file atomically and durably.
pub(crate) fn replace_file(path: &Path, bytes: &[u8], mode: u32) -> Result<(), StateError> {
    bellows_image::files::replace_file(path, bytes, mode).map_err(file_error("write", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_agent_is_rejected_with_the_pid_of_the_first() {
        let dir = tempfile::tempdir().expect("a directory");
        let first = StateDir::open(dir.path()).expect("it is unlocked");
        let second = StateDir::open(dir.path()).expect_err("it is locked").to_string();
        assert!(second.contains(&format!("in use by process {}", std::process::id())), "{second}");
        drop(first);
        StateDir::open(dir.path()).expect("it is unlocked again");
    }

    #[test]
    fn a_lock_that_outlives_its_agent_is_waited_for() {
        let dir = tempfile::tempdir().expect("a directory");
        let inherited = std::cell::Cell::new(Some(try_lock(dir.path()).expect("it is unlocked")));
        let mut agent = std::process::Command::new("true").spawn().expect("it starts");
        agent.wait().expect("it ends");
        fs::write(dir.path().join("lock"), agent.id().to_string()).expect("writable");
        let release_after_first_attempt = |pid: &str| {
            drop(inherited.take());
            has_process_ended(pid)
        };
        take_lock(dir.path(), release_after_first_attempt).expect("the second attempt gets it");
    }

    #[test]
    fn the_last_contact_counts_only_in_its_boot() {
        let dir = tempfile::tempdir().expect("a directory");
        let state = StateDir::open(dir.path()).expect("it is unlocked");
        assert_eq!(state.last_contact("boot-1"), None);
        let time = SinceBoot(Duration::from_millis(81_234));
        state.record_contact("boot-1", time).expect("writable");
        // The file's date must not matter.
        let file = File::options().write(true).open(dir.path().join("contact")).expect("it is there");
        file.set_modified(std::time::SystemTime::UNIX_EPOCH).expect("the date can be set");
        assert_eq!(state.last_contact("boot-1"), Some(time));
        assert_eq!(state.last_contact("boot-2"), None);
        fs::write(dir.path().join("contact"), "boot-1").expect("writable");
        assert_eq!(state.last_contact("boot-1"), None, "an incomplete line");
    }

    #[test]
    fn another_version_is_rejected() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("version"), "7\n").expect("writable");
        let error = StateDir::open(dir.path()).expect_err("its version is unknown").to_string();
        assert!(error.contains("version \"7\""), "{error}");
    }
}
