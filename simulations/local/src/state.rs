//! Files in the cluster's folder that the commands share: plan, faults and join token. A cluster can be deleted
//! without them.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::faults::Faults;
use crate::names::{ClusterName, HostName};
use crate::plan::Plan;

const PLAN: &str = "cluster.json";
const FAULTS: &str = "faults.json";
const TOKEN: &str = "token";
const LOCK: &str = "lock";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {operation} {path}")]
    File {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot parse {path}; `bellows local down` works without it")]
    Content {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
}

impl Error {
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::File { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::File { operation, path, source }
}

/// Creates a folder that only root can read.
pub fn make_folder(path: &Path) -> Result<(), Error> {
    let make = || DirBuilder::new().recursive(true).mode(0o700).create(path);
    // The parent folder may disappear once: deleting the last cluster removes it.
    let again = |error: io::Error| if error.kind() == io::ErrorKind::NotFound { make() } else { Err(error) };
    make().or_else(again).map_err(failed("create the folder", path))
}

/// Removes the cluster's folder and returns whether it existed.
pub fn remove(cluster: &ClusterName) -> Result<bool, Error> {
    let path = cluster.folder();
    let was_there = match fs::remove_dir_all(&path) {
        Ok(()) => true,
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(failed("remove", &path)(error)),
    };
    // Fails while other clusters exist.
    let _ = path.parent().map(fs::remove_dir);
    Ok(was_there)
}

/// Removes the folder and the log of a host.
pub fn remove_host(plan: &Plan, host: &HostName) -> Result<(), Error> {
    let (folder, log) = (plan.folder(host), plan.name.folder().join(format!("{host}.log")));
    let unless_missing = |error: io::Error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) };
    fs::remove_dir_all(&folder).or_else(unless_missing).map_err(failed("remove", &folder))?;
    fs::remove_file(&log).or_else(unless_missing).map_err(failed("remove", &log))
}

/// The controllers get this file as `--pools`, if it exists.
pub fn pools_file(cluster: &ClusterName) -> PathBuf {
    cluster.folder().join("pools.yaml")
}

pub fn copy_pools_file(cluster: &ClusterName, from: &Path) -> Result<(), Error> {
    fs::copy(from, pools_file(cluster)).map(drop).map_err(failed("copy", from))
}

pub fn save_plan(plan: &Plan) -> Result<(), Error> {
    make_folder(&plan.name.folder())?;
    write(&plan.name.folder().join(PLAN), plan)
}

pub fn plan(cluster: &ClusterName) -> Result<Plan, Error> {
    read(&cluster.folder().join(PLAN))
}

/// Returns the injected faults, or none when there is no file.
pub fn faults(cluster: &ClusterName) -> Result<Faults, Error> {
    match read(&cluster.folder().join(FAULTS)) {
        Err(error) if error.is_not_found() => Ok(Faults::default()),
        read => read,
    }
}

pub fn save_faults(cluster: &ClusterName, faults: &Faults) -> Result<(), Error> {
    write(&cluster.folder().join(FAULTS), faults)
}

/// Returns the join token, if one was saved.
pub fn token(cluster: &ClusterName) -> Result<Option<String>, Error> {
    match read(&cluster.folder().join(TOKEN)) {
        Err(error) if error.is_not_found() => Ok(None),
        read => read.map(Some),
    }
}

pub fn save_token(cluster: &ClusterName, token: &str) -> Result<(), Error> {
    write(&cluster.folder().join(TOKEN), &token)
}

/// Locks out other commands that change the cluster. The kernel releases the lock with the process.
pub fn lock(cluster: &ClusterName) -> Result<File, Error> {
    let path = cluster.folder().join(LOCK);
    let opened = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&path);
    let file = opened.map_err(failed("open", &path))?;
    file.lock().map_err(failed("lock", &path))?;
    Ok(file)
}

/// Opens a log for appending.
pub fn log(path: &Path) -> Result<File, Error> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(path).map_err(failed("open", path))
}

pub fn last_lines(path: &Path, count: usize) -> String {
    let bytes = fs::read(path).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<T, Error> {
    let text = fs::read(path).map_err(failed("read", path))?;
    serde_json::from_slice(&text).map_err(|source| Error::Content { path: path.to_owned(), source })
}

/// Replaces the file atomically.
fn write(path: &Path, content: &impl Serialize) -> Result<(), Error> {
    let text = serde_json::to_vec_pretty(content);
    let text = text.map_err(|source| Error::Content { path: path.to_owned(), source })?;
    let new = path.with_extension("new");
    let written = OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(&new);
    let written = written.and_then(|mut file| file.write_all(&text)).and_then(|()| fs::rename(&new, path));
    written.map_err(failed("write", path))
}
