//! Takes over the containers of an earlier runtime with the same state directory: reads their records and checks them against the kernel.
//!
//! A problem with one container never fails the start. Its directory stays as it is, and [`super::unmanaged`] keeps its slot while it runs.
//! A problem of the whole node, such as a lack of descriptors, does fail it: the next start may adopt all containers.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::container::{ContainerHandle, conclude, record_error};
use super::container_dirs::DirHandle;
use super::container_table::ContainerTable;
use super::process_identity::{reap_if_zombie, started_unix_ms};
use super::record::{self, ContainerRecord};
use super::slots::{Slot, SlotFactory, group_name, group_number};
use super::unmanaged::{self, UnmanagedSlots};
use super::{AdoptedContainer, EndedContainer, Error, LaunchTimings, RunningContainer};
use crate::kernel::cgroup::{self, ContainerCgroup};
use crate::kernel::process::{exits_within, is_process_gone};
use crate::launch::CGROUP_ROOT;

/// How long killed processes may take to exit. Usually it takes microseconds.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub struct Adoption {
    pub containers: Vec<AdoptedContainer>,
    /// Includes those of `unmanaged`.
    pub used_slots: BTreeSet<u32>,
    pub unmanaged: UnmanagedSlots,
}

/// The directories that an earlier runtime left, with their records. Reading them changes nothing.
#[derive(Debug)]
pub struct RecordedContainers(Vec<(DirHandle, DirContent)>);

#[derive(Debug)]
enum DirContent {
    /// Prepared by the earlier runtime, or not cleaned yet.
    Free,
    Unreadable,
    Recorded(Box<RecordedContainer>),
}

#[derive(Debug)]
struct RecordedContainer {
    record: ContainerRecord,
    file: File,
    /// Pidfd of its init if that is alive: a process with the recorded identity, in the current boot.
    init: Option<OwnedFd>,
    /// The cgroup of its init, if that is not the one of its slot.
    wrong_cgroup: Option<PathBuf>,
}

impl RecordedContainers {
    pub fn read(table: &ContainerTable) -> Result<Self, Error> {
        let read = |dir: DirHandle| {
            let path = dir.record_path();
            let content = tolerate(&path, read_record_twice(table, &path))?;
            Ok((dir, content.unwrap_or(DirContent::Unreadable)))
        };
        table.existing_dirs().into_iter().map(read).collect::<Result<_, _>>().map(Self)
    }

    /// Returns the directory, in the cgroup tree (v2) or trees (v1), below which the running containers' node cgroup `parent` is. `None` when
    /// no container runs. Fails when the containers run in their slots of another node cgroup, because then `parent` is wrong.
    pub fn cgroup_base(&mut self, parent: &str) -> Result<Option<PathBuf>, Error> {
        let mut base: Option<PathBuf> = None;
        let mut outside = None;
        for (_, content) in &mut self.0 {
            let DirContent::Recorded(recorded) = content else { continue };
            let RecordedContainer { record, init: Some(init), wrong_cgroup, .. } = &mut **recorded else { continue };
            let found = cgroup::group_of_process(Path::new(CGROUP_ROOT), record.process.pid).map_err(process_error)?;
            let Some(found) = found else { continue };
            match cgroup::base_of_group(&found, parent, &group_name(record.slot)) {
                Some(above) if base.as_ref().is_none_or(|base| *base == above) => base = Some(above),
                // With cgroup v1 the kernel shows an exiting process in the root group.
                _ if is_exiting(init.as_fd())? => {}
                _ => {
                    if found.ends_with(group_name(record.slot)) {
                        let (id, pid, parent) = (record.id.clone(), record.process.pid, parent.to_owned());
                        outside = Some(Error::OutsideCgroup { id, pid, found: found.clone(), parent });
                    }
                    *wrong_cgroup = Some(found);
                }
            }
        }
        outside.filter(|_| base.is_none()).map_or(Ok(base), Err)
    }

    /// Returns the directories whose init may run without a record that says so. That of an unfinished launch is to be killed instead.
    fn without_known_process(&self) -> Vec<DirHandle> {
        let is_unknown = |content: &DirContent| match content {
            DirContent::Free | DirContent::Unreadable => true,
            DirContent::Recorded(recorded) => recorded.record.process.pid != 0,
        };
        self.0.iter().filter(|(_, content)| is_unknown(content)).map(|(dir, _)| dir.clone()).collect()
    }
}

/// Reports an error that concerns only the container with this record, and returns `None` for it.
fn tolerate<T>(record: &Path, result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if !error.concerns_the_node() => {
            let (error, directory) = (&error as &dyn std::error::Error, record.parent().unwrap_or(record).display());
            tracing::error!(error, %directory, "cannot adopt a container; its directory is kept until you delete it");
            Ok(None)
        }
        other => other.map(Some),
    }
}

/// Tries again after an I/O error. A disk can fail one read, and a container that is not adopted stays unmanaged until the next start.
fn read_record_twice(table: &ContainerTable, path: &Path) -> Result<DirContent, Error> {
    match read_record(table, path) {
        Err(Error::State { source, .. }) if source.raw_os_error() == Some(libc::EIO) => {
            let error = &source as &dyn std::error::Error;
            tracing::warn!(error, record = %path.display(), "cannot read a container's record; trying once more");
            read_record(table, path)
        }
        other => other,
    }
}

fn read_record(table: &ContainerTable, path: &Path) -> Result<DirContent, Error> {
    let failed = |source| Error::State { what: "read", path: path.to_owned(), source };
    let file = match OpenOptions::new().read(true).write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(DirContent::Free),
        opened => opened.map_err(failed)?,
    };
    if ContainerRecord::is_blank(&file).map_err(failed)? {
        return Ok(DirContent::Free);
    }
    if let Some(found) = ContainerRecord::version(&file).map_err(failed)?.filter(|found| *found != record::VERSION) {
        return Err(Error::RecordVersion { path: path.to_owned(), found, known: record::VERSION });
    }
    let record = ContainerRecord::read(&file).map_err(failed)?.ok_or_else(|| Error::RecordDamaged(path.to_owned()))?;
    let init = find_init(table, &record)?;
    Ok(DirContent::Recorded(Box::new(RecordedContainer { record, file, init, wrong_cgroup: None })))
}

/// Returns a pidfd of the container's init if it is alive.
fn find_init(table: &ContainerTable, record: &ContainerRecord) -> Result<Option<OwnedFd>, Error> {
    if record.boot != table.boot() || record.exit.is_some() {
        return Ok(None);
    }
    record.process.alive().map_err(|source| Error::Machine("whether a container's process is alive", source))
}

/// Adopts the recorded containers. Those whose init is alive are running, all others have ended. Removes cgroups without a container.
///
/// The cgroups are searched before anything is freed, because a damaged record can look free or ended while its container runs.
pub fn adopt(table: &ContainerTable, factory: &SlotFactory, recorded: RecordedContainers) -> Result<Adoption, Error> {
    let mut adoption = Adoption::default();
    let suspects = recorded.without_known_process();
    let mut others = Vec::new();
    for (dir, content) in recorded.0 {
        match content {
            DirContent::Recorded(recorded) if recorded.init.is_some() => {
                if adoption.take_over(table, factory, &dir, &recorded)? == Liveness::Ended {
                    others.push((dir, DirContent::Recorded(recorded)));
                }
            }
            content => others.push((dir, content)),
        }
    }
    let dirs_in_use = adoption.unmanaged.search(&factory.cgroups, &adoption.used_slots, &suspects)?;
    adoption.used_slots.extend(adoption.unmanaged.slots());
    adoption.containers.extend(adoption.unmanaged.containers()?.into_iter().map(AdoptedContainer::Unmanaged));
    for (dir, content) in others.into_iter().filter(|(dir, _)| !dirs_in_use.contains(&dir.record_path())) {
        let path = dir.record_path();
        let ended = match content {
            DirContent::Unreadable => continue,
            DirContent::Recorded(found) if table.get(&found.record.id).is_err() => {
                adopt_ended(table, factory, &adoption.used_slots, &found.record, dir, &found.file).map(Some)
            }
            // A leftover record with the id of a running container: its launch could not be undone, or forgetting it was interrupted.
            DirContent::Recorded(_) | DirContent::Free => table.release_dir(dir).map(|()| None),
        };
        adoption.containers.extend(tolerate(&path, ended)?.flatten().map(AdoptedContainer::Ended));
    }
    adoption.remove_unused_groups(factory)?;
    Ok(adoption)
}

#[derive(Debug, PartialEq, Eq)]
enum Liveness {
    Running,
    Ended,
}

impl Adoption {
    /// Adopts a container whose init was alive, or leaves it unmanaged.
    fn take_over(
        &mut self,
        table: &ContainerTable,
        factory: &SlotFactory,
        dir: &DirHandle,
        recorded: &RecordedContainer,
    ) -> Result<Liveness, Error> {
        let RecordedContainer { record, init, .. } = recorded;
        let is_second = recorded.wrong_cgroup.is_none() && self.used_slots.contains(&record.slot);
        let adopted = match is_second {
            true => Err(Error::SecondRecord(record.id.clone())),
            false => try_adopt(table, factory, dir, recorded),
        };
        match (tolerate(&dir.record_path(), adopted)?, init) {
            (Some(None), _) => return Ok(Liveness::Ended),
            (Some(Some(running)), _) => {
                self.used_slots.insert(record.slot);
                self.containers.push(AdoptedContainer::Running(running));
            }
            (None, Some(init)) if !is_second => {
                self.unmanaged.keep(record.slot, record.process.pid, unmanaged::duplicate(init)?, dir);
            }
            (None, _) => {}
        }
        Ok(Liveness::Running)
    }

    /// Removes slots that the earlier runtime left. A process in one of them belongs to an unfinished launch, so it is killed.
    fn remove_unused_groups(&mut self, factory: &SlotFactory) -> Result<(), Error> {
        for name in factory.cgroups.names()? {
            let Some(slot) = group_number(&name).filter(|slot| !self.used_slots.contains(slot)) else { continue };
            match remove_group(factory, slot) {
                Err(error) if !error.concerns_the_node() => {
                    let error = &error as &dyn std::error::Error;
                    tracing::error!(error, slot, "cannot clear a slot; it stays unused until the agent restarts");
                    self.used_slots.insert(slot);
                    self.unmanaged.keep_slot(slot);
                }
                other => other?,
            }
        }
        Ok(())
    }
}

/// Kills the unmanaged containers and removes their slots.
pub fn remove_unmanaged(factory: &SlotFactory, unmanaged: &UnmanagedSlots) -> Result<(), Error> {
    let killed = unmanaged.kill_all();
    unmanaged.slots().map(|slot| remove_group(factory, slot)).fold(killed, Result::and)
}

/// Kills what runs in a slot, and removes its cgroup.
fn remove_group(factory: &SlotFactory, slot: u32) -> Result<(), Error> {
    let group = factory.cgroups.group(&group_name(slot))?;
    kill_leftovers(&group)?;
    Ok(group.remove()?)
}

/// Returns `None` if the container has ended.
fn try_adopt(
    table: &ContainerTable,
    factory: &SlotFactory,
    dir: &DirHandle,
    RecordedContainer { record, file, init, wrong_cgroup }: &RecordedContainer,
) -> Result<Option<RunningContainer>, Error> {
    if let Some(found) = wrong_cgroup {
        return Err(Error::WrongCgroup { id: record.id.clone(), found: found.clone(), slot: record.slot });
    }
    if table.get(&record.id).is_ok() {
        return Err(Error::SecondRecord(record.id.clone()));
    }
    let init = init.as_ref().map(unmanaged::duplicate).transpose()?;
    let Some((pidfd, [network, mounts])) = init_and_namespaces(record.process.pid, init)? else { return Ok(None) };
    let file = file.try_clone().map_err(|source| record_error(dir, source))?;
    let slot = factory.adopt(record.slot, network, mounts)?;
    adopt_running(table, slot, record, pidfd, dir.clone(), file).map(Some)
}

/// Returns the init with its network and mount namespaces. `None` if it has ended since: an exiting process loses its
/// namespaces first.
fn init_and_namespaces(pid: u32, init: Option<OwnedFd>) -> Result<Option<(OwnedFd, [OwnedFd; 2])>, Error> {
    let Some(init) = init else { return Ok(None) };
    let open = |kind| File::open(format!("/proc/{pid}/ns/{kind}")).map(OwnedFd::from);
    match open("net").and_then(|network| Ok([network, open("mnt")?])) {
        Ok(namespaces) => Ok(Some((init, namespaces))),
        Err(error) if is_process_gone(&error) && is_exiting(init.as_fd())? => Ok(None),
        Err(error) => Err(process_error(error)),
    }
}

/// Returns whether a process that appears to be exiting does exit.
fn is_exiting(init: BorrowedFd<'_>) -> Result<bool, Error> {
    exits_within(init, EXIT_TIMEOUT).map_err(process_error)
}

fn process_error(source: io::Error) -> Error {
    Error::Machine("the process of a running container", source)
}

fn adopt_running(
    table: &ContainerTable,
    slot: Slot,
    record: &ContainerRecord,
    pidfd: OwnedFd,
    dir: DirHandle,
    file: File,
) -> Result<RunningContainer, Error> {
    let (id, pid) = (record.id.clone(), record.process.pid);
    let address = slot.network.address;
    let own_pidfd = pidfd.try_clone().map_err(process_error)?;
    // The record does not name the tenant, so the slot will serve no other container.
    let tenant = format!("adopted {id}");
    table.insert(id.clone(), ContainerHandle::new(own_pidfd, slot, file, dir, tenant));
    let started_unix_ms = started_unix_ms(pid).unwrap_or(record.started_unix_ms);
    Ok(RunningContainer { id, pid, pidfd, address, started_unix_ms, timings: LaunchTimings::default() })
}

/// Adopts a container that has ended. Its cgroup tells of out-of-memory kills only if no other container has used it since.
fn adopt_ended(
    table: &ContainerTable,
    factory: &SlotFactory,
    used_slots: &BTreeSet<u32>,
    record: &ContainerRecord,
    dir: DirHandle,
    file: &File,
) -> Result<EndedContainer, Error> {
    reap_if_zombie(record.process);
    let name = group_name(record.slot);
    let group_is_its_own =
        record.boot == table.boot() && !used_slots.contains(&record.slot) && factory.cgroups.names()?.contains(&name);
    let oom_kills = if group_is_its_own { factory.cgroups.group(&name)?.oom_kills().ok() } else { None };
    let termination = conclude(file, oom_kills, false).map_err(|source| record_error(&dir, source))?;
    table.insert_reaped(termination.clone(), dir);
    Ok(termination)
}

/// Kills the processes that a failed launch left in a slot. If this fails, the slot must not be used again.
pub fn kill_leftovers(group: &ContainerCgroup) -> Result<(), Error> {
    if group.pids()?.is_empty() {
        return Ok(());
    }
    // A process limited to 2 % of a CPU may take a minute to exit.
    if let Err(error) = group.remove_cpu_limit() {
        let error = &error as &dyn std::error::Error;
        tracing::warn!(error, "cannot lift the CPU limit of a process that is being killed");
    }
    if let Err(error) = group.thaw_if_frozen() {
        tracing::warn!(error = &error as &dyn std::error::Error, "cannot thaw a process that is being killed");
    }
    // Not by `cgroup.kill`: afterwards many kernels (6.1.129 to 6.1.190, 6.12.16 to 6.12.114, and others) kill every process that is cloned
    // into the cgroup, which the slot's next container would be.
    kill_listed(|| Ok(group.pids()?), EXIT_TIMEOUT)
}

/// Kills the listed processes until none is listed any more.
fn kill_listed(list: impl Fn() -> Result<Vec<u32>, Error>, timeout: Duration) -> Result<(), Error> {
    let deadline = Instant::now() + timeout;
    let mut killed = BTreeSet::new();
    loop {
        let pids = list()?;
        if pids.is_empty() {
            return Ok(());
        }
        for pid in &pids {
            if killed.insert(*pid) {
                tracing::warn!(pid, "killing a process that an unfinished launch left");
            }
            // SAFETY: passes numbers only; the pid was read from a cgroup that only this runtime's containers join.
            unsafe { libc::kill(pid.cast_signed(), libc::SIGKILL) };
        }
        if Instant::now() > deadline {
            return Err(Error::LeftoverProcesses { pids });
        }
        std::thread::yield_now();
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_container_that_ends_during_adoption_has_ended() {
        let mut child = Command::new("sleep").arg("1000").spawn().expect("a process");
        let pid = child.id();
        let init = || {
            let pid = rustix::process::Pid::from_raw(pid.cast_signed()).expect("a number");
            rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty()).expect("a child")
        };
        assert!(init_and_namespaces(pid, Some(init())).expect("it lives").is_some());
        let (before, after) = (init(), init());
        child.kill().expect("a child");
        // First a zombie, then no process at all.
        assert!(exits_within(before.as_fd(), EXIT_TIMEOUT).expect("a pidfd"));
        assert!(init_and_namespaces(pid, Some(before)).expect("it has ended").is_none());
        child.wait().expect("it was killed");
        assert!(init_and_namespaces(pid, Some(after)).expect("it has ended").is_none());
    }

    #[test]
    fn processes_that_do_not_exit_are_reported() {
        // A killed child stays listed until it is waited for.
        let mut child = Command::new("sleep").arg("1000").spawn().expect("a process");
        let pid = child.id();
        match kill_listed(|| Ok(vec![pid]), Duration::ZERO) {
            Err(Error::LeftoverProcesses { pids }) => assert_eq!(pids, [pid]),
            other => panic!("{other:?}"),
        }
        child.wait().expect("it was killed");
        kill_listed(|| Ok(Vec::new()), Duration::ZERO).expect("nothing is left");
    }
}
