//! The state directory. Only one controller at a time can use it.
//!
//! ```text
//! version          version of this layout
//! level            the feature level, once it is the latest
//! lock             locked exclusively while a controller runs
//! member.json      this member's id, and the sealed authority
//! member.key       identifies this member
//! history          events, samples and the audit log
//! unfinished       exists while a restore or a recovery runs
//! cluster.key      seals the secrets in the log
//! credential.json  the administrator's credential
//! raft/            the Raft log and snapshots
//! executables/     for new servers of other architectures; an admin puts them there
//! providers/       files of the pools' providers
//! origin           tells whether the directory is a copy
//! ```

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::error::{StartError, not_writable};
use bellows_image::files::{create_private_dir, replace_file};

const LAYOUT: u32 = 2;
pub(crate) const LEVEL: &str = "level";
pub(crate) const MEMBER: &str = "member.json";
pub(crate) const MEMBER_KEY: &str = "member.key";
pub(crate) const CLUSTER_KEY: &str = "cluster.key";
pub(crate) const CREDENTIAL: &str = "credential.json";
pub(crate) const RAFT: &str = "raft";
pub(crate) const HISTORY: &str = "history";
pub(crate) const EXECUTABLES: &str = "executables";
pub(crate) const UNFINISHED: &str = "unfinished";

const MAX_PID_BYTES: u64 = 16;

/// An open state directory. Dropping it releases the lock.
#[derive(Debug)]
pub(crate) struct StateDir {
    _lock: File,
}

impl StateDir {
    /// Opens or creates the directory.
    pub(crate) fn open(path: &Path) -> Result<Self, StartError> {
        create_private_dir(path).map_err(not_writable(path))?;
        check_layout(path)?;
        let lock = lock(path)?;
        write_layout(path)?;
        Ok(Self { _lock: lock })
    }
}

fn check_layout(path: &Path) -> Result<(), StartError> {
    let version = path.join("version");
    match fs::read_to_string(&version) {
        Ok(text) => known_layout(path, &text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => only_known_files(path),
        Err(source) => Err(StartError::Unreadable { path: version, source }),
    }
}

fn known_layout(path: &Path, text: &str) -> Result<(), StartError> {
    match text.trim().parse::<u32>() {
        Ok(found) if found <= LAYOUT => Ok(()),
        Ok(found) => Err(StartError::NewerVersion { path: path.to_owned(), found, known: LAYOUT }),
        Err(_) => Err(StartError::NotAStateDir {
            path: path.to_owned(),
            problem: "its file `version` has no number".to_owned(),
        }),
    }
}

/// Accepts an empty directory without the file `version`, and one in which an earlier start was interrupted.
fn only_known_files(path: &Path) -> Result<(), StartError> {
    let unreadable = |source| StartError::Unreadable { path: path.to_owned(), source };
    for entry in fs::read_dir(path).map_err(unreadable)? {
        let name = entry.map_err(unreadable)?.file_name();
        if !["lock", "version.new", "lost+found", EXECUTABLES].iter().any(|known| name == *known) {
            let problem = format!("it contains `{}` but no file `version`", name.display());
            return Err(StartError::NotAStateDir { path: path.to_owned(), problem });
        }
    }
    Ok(())
}

fn lock(path: &Path) -> Result<File, StartError> {
    let file = path.join("lock");
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let mut lock = options.open(&file).map_err(not_writable(&file))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            return Err(StartError::StateDirInUse { path: path.to_owned(), pid: read_pid(&lock) });
        }
        Err(TryLockError::Error(source)) => return Err(not_writable(&file)(source)),
    }
    let written = lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id()));
    written.map_err(not_writable(&file)).map(|()| lock)
}

/// Returns the process id of the lock's holder. It may not have written it yet.
fn read_pid(lock: &File) -> Option<u32> {
    let mut text = String::new();
    lock.take(MAX_PID_BYTES).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

/// Writes the version at every start, which also verifies that the directory is writable.
fn write_layout(path: &Path) -> Result<(), StartError> {
    let version = path.join("version");
    replace_file(&version, format!("{LAYOUT}\n").as_bytes(), 0o600).map_err(not_writable(&version))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open_error(path: &Path) -> StartError {
        StateDir::open(path).expect_err("must fail")
    }

    #[test]
    fn a_second_controller_is_rejected_until_the_first_ends() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let first = StateDir::open(dir.path()).expect("a new directory");
        let own = Some(std::process::id());
        assert!(matches!(open_error(dir.path()), StartError::StateDirInUse { pid, .. } if pid == own));
        drop(first);
        StateDir::open(dir.path()).expect("the lock was released");
    }

    #[test]
    fn unknown_directories_are_rejected() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        fs::write(dir.path().join("version"), "3\n").expect("writable");
        assert!(matches!(open_error(dir.path()), StartError::NewerVersion { found: 3, known: 2, .. }));
        fs::write(dir.path().join("version"), "text").expect("writable");
        assert!(matches!(open_error(dir.path()), StartError::NotAStateDir { .. }));
        fs::remove_file(dir.path().join("version")).expect("removable");
        fs::write(dir.path().join("thesis.tex"), "precious").expect("writable");
        assert!(open_error(dir.path()).to_string().contains("thesis.tex"));
    }

    #[test]
    fn a_file_is_rejected() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("file");
        fs::write(&path, "").expect("writable");
        assert!(matches!(open_error(&path), StartError::NotWritable { .. }));
    }
}
