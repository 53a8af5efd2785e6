//! Creates, joins and deletes the cluster's directory in every cgroup hierarchy. The agents set the limits.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::processes::{self, Pid};

const ROOT: &str = "/sys/fs/cgroup";

/// The v1 hierarchies with a host's counters and limits. `devices` is left out, because the agents manage it.
const JOINED: [&str; 5] = ["pids", "cpu", "cpuacct", "memory", "freezer"];

const KILL_TIMEOUT: Duration = Duration::from_secs(20);
const THAW_PERIOD: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("no cgroups are mounted at {ROOT}: mount cgroup2 there")]
    NotMounted,
    #[error("cannot create the cgroup {path}")]
    Make {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot join the cgroup {path}; is the cluster still up?")]
    Join {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot delete the cgroup {path}: {left} processes still run after {} s", KILL_TIMEOUT.as_secs())]
    NotEmpty {
        path: PathBuf,
        left: usize,
        #[source]
        source: io::Error,
    },
}

/// Creates `below` and its parents in each hierarchy that hosts join. Returns whether the first part of the path is
/// new. Only the first hierarchy decides this, so that exactly one of two concurrent callers gets `true`.
pub fn make(below: &str) -> Result<bool, Error> {
    let mut new = false;
    for (hierarchy, root) in joined(Path::new(ROOT))?.into_iter().enumerate() {
        let mut path = root;
        for (depth, part) in below.split('/').enumerate() {
            path.push(part);
            match fs::create_dir(&path) {
                Ok(()) => new |= depth == 0 && hierarchy == 0,
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(source) => return Err(Error::Make { path, source }),
            }
        }
    }
    Ok(new)
}

pub fn join(below: &str) -> Result<(), Error> {
    // For the kernel, 0 is the process that writes.
    add(below, 0)
}

/// Moves a process into a directory that [`make`] has created.
pub fn add(below: &str, pid: Pid) -> Result<(), Error> {
    for root in joined(Path::new(ROOT))? {
        let path = root.join(below);
        fs::write(path.join("cgroup.procs"), pid.to_string()).map_err(|source| Error::Join { path, source })?;
    }
    Ok(())
}

pub fn exists(below: &str) -> bool {
    roots(Path::new(ROOT)).iter().any(|root| root.join(below).is_dir())
}

/// Returns the top directories with this prefix, in any hierarchy, without the prefix.
pub fn with_prefix(prefix: &str) -> BTreeSet<String> {
    let all = roots(Path::new(ROOT)).into_iter().flat_map(|root| children(&root));
    all.filter_map(|path| path.file_name()?.to_str()?.strip_prefix(prefix).map(str::to_owned)).collect()
}

/// Returns the directories with a matching name at any depth, relative to the root of their hierarchy.
pub fn find(matches: impl Fn(&str) -> bool) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for root in roots(Path::new(ROOT)) {
        let named =
            subtree(&root).into_iter().filter(|path| path.file_name().and_then(OsStr::to_str).is_some_and(&matches));
        found.extend(named.filter_map(|path| Some(path.strip_prefix(&root).ok()?.to_str()?.to_owned())));
    }
    found
}

/// Returns all processes in the directory and below it. A v2 hierarchy lists 0 for a process that ends during the
/// read.
pub fn members(below: &str) -> BTreeSet<Pid> {
    let directories = roots(Path::new(ROOT)).into_iter().flat_map(|root| subtree(&root.join(below)));
    let lists = directories.filter_map(|path| fs::read_to_string(path.join("cgroup.procs")).ok());
    let numbers = lists.flat_map(|list| list.lines().filter_map(|pid| pid.parse().ok()).collect::<Vec<Pid>>());
    numbers.filter(|pid| *pid != 0).collect()
}

/// Kills every process in the directory and deletes it with everything below, in all hierarchies. Repeats this for
/// processes that join meanwhile.
pub fn end(below: &str) -> Result<(), Error> {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        let left = signal_all(below, Signal::KILL, deadline.saturating_duration_since(Instant::now()));
        let removed = roots(Path::new(ROOT)).into_iter().map(|root| remove(&root.join(below))).find_map(Result::err);
        match removed {
            None => return Ok(()),
            Some((path, source)) if Instant::now() >= deadline => {
                return Err(Error::NotEmpty { path, left, source });
            }
            // The kernel reports EBUSY for some microseconds after the last process was killed.
            Some(_) => std::thread::yield_now(),
        }
    }
}

/// Sends a signal to every process in the directory and below it, and returns how many have not ended within `timeout`.
///
/// It thaws them again and again, because an agent may freeze a replica until its own end.
pub fn signal_all(below: &str, signal: Signal, timeout: Duration) -> usize {
    let deadline = Instant::now() + timeout;
    let mut signalled = processes::send_signal(&members(below), signal);
    loop {
        thaw(below);
        let left = processes::wait(&mut signalled, THAW_PERIOD);
        if left == 0 || Instant::now() >= deadline {
            return left;
        }
    }
}

/// In a v1 hierarchy a frozen process ignores even SIGKILL.
fn thaw(below: &str) {
    for directory in roots(Path::new(ROOT)).into_iter().flat_map(|root| subtree(&root.join(below))) {
        let state = directory.join("freezer.state");
        if fs::read_to_string(&state).is_ok_and(|state| state.trim() != "THAWED") {
            // Fails when the process ends at this moment. [`end`] reports what stays frozen.
            let _ = fs::write(&state, "THAWED");
        }
    }
}

fn remove(top: &Path) -> Result<(), (PathBuf, io::Error)> {
    let mut directories = subtree(top);
    directories.reverse();
    for directory in directories {
        match fs::remove_dir(&directory) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err((directory, error)),
            _ => {}
        }
    }
    Ok(())
}

/// Returns the directory and all below it, parents first, or nothing when it does not exist.
fn subtree(top: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut next = if top.is_dir() { vec![top.to_owned()] } else { Vec::new() };
    while let Some(directory) = next.pop() {
        next.extend(children(&directory));
        found.push(directory);
    }
    found
}

/// Skips directories that are deleted during the read.
fn children(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()).collect()
}

/// Returns the only hierarchy (v2), or one for each directory below `root` (v1).
fn roots(root: &Path) -> Vec<PathBuf> {
    if root.join("cgroup.procs").exists() {
        return vec![root.to_owned()];
    }
    children(root).into_iter().filter(|path| path.join("cgroup.procs").exists()).collect()
}

/// Returns the hierarchies that hosts join. Controllers that are mounted together share one.
fn joined(root: &Path) -> Result<Vec<PathBuf>, Error> {
    let all = roots(root);
    if all == [root] {
        return Ok(all);
    }
    let named = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        name.split(',').any(|controller| JOINED.contains(&controller))
    };
    let found: Vec<PathBuf> = all.into_iter().filter(named).collect();
    if found.is_empty() { Err(Error::NotMounted) } else { Ok(found) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hierarchies(names: &[&str]) -> tempfile::TempDir {
        let root = tempfile::tempdir().expect("a temporary folder");
        for name in names {
            fs::create_dir_all(root.path().join(name)).expect("writable");
            fs::write(root.path().join(name).join("cgroup.procs"), "").expect("writable");
        }
        root
    }

    fn names(root: &Path) -> BTreeSet<String> {
        let joined = joined(root).expect("there are some");
        joined.iter().map(|path| path.strip_prefix(root).expect("below the root").display().to_string()).collect()
    }

    #[test]
    fn one_tree_for_all_is_joined_at_its_root() {
        let root = hierarchies(&["", "system.slice"]);
        assert_eq!(names(root.path()), BTreeSet::from([String::new()]));
    }

    #[test]
    fn of_one_tree_each_those_are_joined_that_make_a_size() {
        let root = hierarchies(&["cpu,cpuacct", "memory", "pids", "freezer", "devices", "unified", "net_cls"]);
        fs::create_dir(root.path().join("no-hierarchy")).expect("writable");
        let expected = ["cpu,cpuacct", "memory", "pids", "freezer"].map(str::to_owned);
        assert_eq!(names(root.path()), BTreeSet::from(expected));
    }

    #[test]
    fn nothing_mounted_is_an_error() {
        assert!(matches!(joined(hierarchies(&[]).path()), Err(Error::NotMounted)));
    }

    #[test]
    fn what_is_below_goes_first() {
        let top = tempfile::tempdir().expect("a temporary folder");
        fs::create_dir_all(top.path().join("a/n1/s1")).expect("writable");
        fs::create_dir_all(top.path().join("a/n2")).expect("writable");
        remove(&top.path().join("a")).expect("nothing but directories");
        assert!(!top.path().join("a").exists());
        remove(&top.path().join("a")).expect("a missing directory is no error");
    }
}
