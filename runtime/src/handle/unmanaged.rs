//! Running containers that cannot be adopted, and the slots that stay reserved for them.
//!
//! They are found without their records: an init runs in the cgroup of its slot, and holds the files of its directory open.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::process::{Signal, pidfd_send_signal};

use super::container_dirs::DirHandle;
use super::slots::group_number;
use super::{Error, UnmanagedContainer};
use crate::kernel::cgroup::NodeCgroup;
use crate::kernel::process::{is_process_gone, open_process};

#[derive(Debug, Default)]
pub struct UnmanagedSlots {
    slots: BTreeSet<u32>,
    /// Pidfds by process id.
    inits: BTreeMap<u32, OwnedFd>,
}

impl UnmanagedSlots {
    pub fn slots(&self) -> impl Iterator<Item = u32> {
        self.slots.iter().copied()
    }

    pub fn containers(&self) -> Result<Vec<UnmanagedContainer>, Error> {
        self.inits.iter().map(|(pid, init)| Ok(UnmanagedContainer { pid: *pid, pidfd: duplicate(init)? })).collect()
    }

    pub fn keep_slot(&mut self, slot: u32) {
        self.slots.insert(slot);
    }

    pub fn keep(&mut self, slot: u32, pid: u32, init: OwnedFd, dir: &DirHandle) {
        self.keep_slot(slot);
        if self.inits.insert(pid, init).is_none() {
            tracing::error!(
                record = %dir.record_path().display(),
                "a container that cannot be adopted keeps running and gets no requests: stop it with `kill -9 {pid}`"
            );
        }
    }

    /// Keeps the containers of these directories that run in other slots than the `adopted` ones. Returns the paths of their records.
    pub fn search(
        &mut self,
        cgroups: &NodeCgroup,
        adopted: &BTreeSet<u32>,
        dirs: &[DirHandle],
    ) -> Result<BTreeSet<PathBuf>, Error> {
        let mut records = BTreeSet::new();
        for name in cgroups.names()? {
            let Some(slot) = group_number(&name).filter(|slot| !adopted.contains(slot)) else { continue };
            for pid in cgroups.group(&name)?.pids()? {
                match inspect(pid, dirs) {
                    Ok(Some((init, dir))) => {
                        records.insert(dir.record_path());
                        self.keep(slot, pid, init, dir);
                    }
                    Err(error) if !is_process_gone(&error) => return Err(process_error(error)),
                    Ok(None) | Err(_) => {}
                }
            }
        }
        Ok(records)
    }

    /// The end of an init ends all other processes of its container.
    pub fn kill_all(&self) -> Result<(), Error> {
        let kill = |init| match pidfd_send_signal(init, Signal::KILL) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(errno) => Err(process_error(errno.into())),
        };
        self.inits.values().map(kill).fold(Ok(()), Result::and)
    }
}

pub fn duplicate(pidfd: &OwnedFd) -> Result<OwnedFd, Error> {
    pidfd.try_clone().map_err(process_error)
}

fn process_error(source: io::Error) -> Error {
    Error::Machine("the process of a container that is not adopted", source)
}

/// Returns the pidfd and the directory of a process that is the init of one of these directories.
fn inspect(pid: u32, dirs: &[DirHandle]) -> io::Result<Option<(OwnedFd, &DirHandle)>> {
    let Some(pidfd) = open_process(pid)? else { return Ok(None) };
    let status = fs::read(format!("/proc/{pid}/status"))?;
    let is_first = |line: &[u8]| line.starts_with(b"NSpid:") && line.ends_with(b"\t1");
    if !status.split(|byte| *byte == b'\n').any(is_first) {
        return Ok(None);
    }
    let mut open = BTreeSet::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        open.extend(file_id(&entry?.path()));
    }
    let is_open = |dir: &&DirHandle| dir.files().iter().filter_map(|path| file_id(path)).any(|id| open.contains(&id));
    Ok(dirs.iter().find(is_open).map(|dir| (pidfd, dir)))
}

/// Returns device and inode. `None` for a file that is missing or unreadable: a directory is recognized by any of its files.
fn file_id(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|file| (file.dev(), file.ino()))
}
