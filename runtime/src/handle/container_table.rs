//! The table of containers, from launch until they are forgotten.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::container::{ContainerHandle, conclude, record_error};
use super::container_dirs::{ContainerDir, ContainerDirPool, DirHandle};
use super::record::ContainerRecord;
use super::slots::Slot;
use super::{EndedContainer, Error, LogFiles, machine, process_identity};
use crate::spec::ContainerId;

#[derive(Debug, Clone)]
enum ContainerState {
    /// The id is reserved for a launch in progress.
    Starting,
    Running(Arc<ContainerHandle>),
    Reaped(EndedContainer, DirHandle),
    /// The id stays taken until the record is blank, else a restart could find two records with it.
    Forgetting,
}

#[derive(Debug)]
pub struct ContainerTable {
    boot: [u8; 16],
    dirs: ContainerDirPool,
    states: Mutex<BTreeMap<ContainerId, ContainerState>>,
}

/// Reserves an id for a launch. Dropping it frees the id unless a container was inserted.
#[derive(Debug)]
pub struct ReservedId<'a> {
    table: &'a ContainerTable,
    id: &'a ContainerId,
}

impl Drop for ReservedId<'_> {
    fn drop(&mut self) {
        let mut states = self.table.lock();
        if matches!(states.get(self.id), Some(ContainerState::Starting)) {
            states.remove(self.id);
        }
    }
}

impl ContainerTable {
    pub fn open(state: &Path) -> Result<Self, Error> {
        let root = state.join("containers");
        // Looked up first, so that the error names the cause and not the failed attempt to create it.
        let created = match fs::metadata(&root) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs::create_dir_all(&root),
            found => found.map(drop),
        };
        created.map_err(|source| Error::State { what: "create", path: root.clone(), source })?;
        let dirs = ContainerDirPool::start(&root)?;
        Ok(Self { boot: machine::boot_id()?, dirs, states: Mutex::new(BTreeMap::new()) })
    }

    /// Returns the id of the machine's current boot.
    pub fn boot(&self) -> [u8; 16] {
        self.boot
    }

    /// Returns the directories that an earlier runtime left.
    pub fn existing_dirs(&self) -> Vec<DirHandle> {
        self.dirs.existing()
    }

    pub fn reserve<'a>(&'a self, id: &'a ContainerId) -> Result<ReservedId<'a>, Error> {
        match self.lock().entry(id.clone()) {
            Entry::Occupied(_) => return Err(Error::Exists(id.clone())),
            Entry::Vacant(free) => free.insert(ContainerState::Starting),
        };
        Ok(ReservedId { table: self, id })
    }

    /// Takes a directory and writes the record that assigns it to the container, also for a runtime that reads it after a crash.
    pub fn acquire_dir(&self, record: &ContainerRecord) -> Result<ContainerDir, Error> {
        let dir = self.dirs.acquire()?;
        match record.write(&dir.record) {
            Ok(()) => Ok(dir),
            Err(source) => {
                let path = dir.path.record_path();
                self.release_dir(dir.path)?;
                Err(Error::State { what: "write", path, source })
            }
        }
    }

    pub fn release_dir(&self, dir: DirHandle) -> Result<(), Error> {
        self.dirs.release(dir)
    }

    /// Waits until the files of all forgotten containers are deleted.
    pub fn flush(&self) {
        self.dirs.flush();
    }

    pub fn insert(&self, id: ContainerId, container: ContainerHandle) {
        self.lock().insert(id, ContainerState::Running(Arc::new(container)));
    }

    pub fn insert_reaped(&self, termination: EndedContainer, dir: DirHandle) {
        self.lock().insert(termination.id.clone(), ContainerState::Reaped(termination, dir));
    }

    /// Returns the containers that are not reaped.
    pub fn running(&self) -> Vec<ContainerId> {
        let states = self.lock();
        let running = states.iter().filter(|(_, state)| matches!(state, ContainerState::Running(_)));
        running.map(|(id, _)| id.clone()).collect()
    }

    /// Returns a container that is not reaped.
    pub fn get(&self, id: &ContainerId) -> Result<Arc<ContainerHandle>, Error> {
        match self.state(id)? {
            ContainerState::Running(container) => Ok(container),
            ContainerState::Reaped(..) => Err(Error::HasEnded(id.clone())),
            ContainerState::Starting | ContainerState::Forgetting => Err(Error::NoSuchContainer(id.clone())),
        }
    }

    /// Waits for the container's end. Only the first caller gets the slot, with its tenant.
    pub fn reap(&self, id: &ContainerId) -> Result<(EndedContainer, Option<(Slot, String)>), Error> {
        let container = match self.state(id)? {
            ContainerState::Reaped(termination, _) => return Ok((termination, None)),
            ContainerState::Running(container) => container,
            ContainerState::Starting | ContainerState::Forgetting => return Err(Error::NoSuchContainer(id.clone())),
        };
        container.await_end()?;
        process_identity::reap(container.pidfd());
        let mut slot = container.lock_slot();
        let Some(taken) = slot.as_ref() else {
            drop(slot);
            return self.reap(id);
        };
        let termination = conclude(container.record(), taken.group.oom_kills().ok(), container.is_killed())
            .map_err(|source| record_error(container.dir(), source))?;
        // Before the slot is taken: other callers that wait for its lock look the container up again.
        self.insert_reaped(termination.clone(), container.dir().clone());
        Ok((termination, slot.take().map(|slot| (slot, container.tenant().to_owned()))))
    }

    /// Frees the id and the directory. The logs cannot be requested any more from then on.
    pub fn forget(&self, id: &ContainerId) -> Result<(), Error> {
        let (termination, dir) = self.begin_to_forget(id)?;
        let released = self.release_dir(dir.clone());
        let mut states = self.lock();
        match &released {
            Ok(()) => states.remove(id),
            Err(_) => states.insert(id.clone(), ContainerState::Reaped(termination, dir)),
        };
        released
    }

    fn begin_to_forget(&self, id: &ContainerId) -> Result<(EndedContainer, DirHandle), Error> {
        let mut states = self.lock();
        let reaped = match states.get(id) {
            Some(ContainerState::Running(_)) => return Err(Error::StillRuns(id.clone())),
            Some(ContainerState::Starting | ContainerState::Forgetting) | None => {
                return Err(Error::NoSuchContainer(id.clone()));
            }
            Some(ContainerState::Reaped(termination, dir)) => (termination.clone(), dir.clone()),
        };
        states.insert(id.clone(), ContainerState::Forgetting);
        Ok(reaped)
    }

    pub fn log(&self, id: &ContainerId) -> Result<LogFiles, Error> {
        let dir = self.exposed_dir(id)?;
        let record = File::open(dir.record_path()).and_then(|file| ContainerRecord::read(&file));
        let record = record.map_err(|source| match source.kind() {
            // The container was forgotten in the meantime.
            io::ErrorKind::NotFound => Error::NoSuchContainer(id.clone()),
            _ => record_error(&dir, source),
        })?;
        let (rotations, lost_bytes) = record.map_or((0, 0), |record| (record.rotations, record.lost_bytes));
        let (older, newer) = if rotations % 2 == 0 { ("out.1", "out.0") } else { ("out.0", "out.1") };
        let path = dir.expose();
        Ok(LogFiles { older: path.join(older), newer: path.join(newer), rotations, lost_bytes })
    }

    /// Returns the directory of a container that is not forgotten.
    pub fn dir(&self, id: &ContainerId) -> Result<DirHandle, Error> {
        match self.state(id)? {
            ContainerState::Running(container) => Ok(container.dir().clone()),
            ContainerState::Reaped(_, dir) => Ok(dir),
            ContainerState::Starting | ContainerState::Forgetting => Err(Error::NoSuchContainer(id.clone())),
        }
    }

    /// Returns the container's directory. Exposes it under the lock, before the container can be forgotten and the directory reused.
    fn exposed_dir(&self, id: &ContainerId) -> Result<DirHandle, Error> {
        let states = self.lock();
        let dir = match states.get(id) {
            Some(ContainerState::Running(container)) => container.dir(),
            Some(ContainerState::Reaped(_, dir)) => dir,
            Some(ContainerState::Starting | ContainerState::Forgetting) | None => {
                return Err(Error::NoSuchContainer(id.clone()));
            }
        };
        dir.expose();
        Ok(dir.clone())
    }

    fn state(&self, id: &ContainerId) -> Result<ContainerState, Error> {
        self.lock().get(id).cloned().ok_or_else(|| Error::NoSuchContainer(id.clone()))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ContainerId, ContainerState>> {
        self.states.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::super::ContainerExit;
    use super::*;

    fn termination(id: &ContainerId) -> EndedContainer {
        EndedContainer { id: id.clone(), exit: ContainerExit::Code(0), started_unix_ms: 1, ended_unix_ms: 2 }
    }

    /// Returns a table with one reaped container.
    fn table() -> (tempfile::TempDir, ContainerTable, ContainerId, DirHandle) {
        let root = tempfile::tempdir().expect("a directory");
        let table = ContainerTable::open(root.path()).expect("open");
        let id = ContainerId::new("web").expect("an id");
        let record = ContainerRecord::new(id.clone(), 1, table.boot(), 0);
        let dir = table.acquire_dir(&record).expect("a directory").path;
        table.insert_reaped(termination(&id), dir.clone());
        (root, table, id, dir)
    }

    #[test]
    fn an_id_is_taken_until_its_record_is_blank() {
        let (_root, table, id, dir) = table();
        let (reaped, _) = table.begin_to_forget(&id).expect("it had ended");
        assert_eq!(reaped, termination(&id));
        assert!(matches!(table.reserve(&id), Err(Error::Exists(_))));
        assert!(matches!(table.forget(&id), Err(Error::NoSuchContainer(_))));
        assert!(matches!(table.log(&id), Err(Error::NoSuchContainer(_))));
        table.insert_reaped(reaped, dir);
        table.forget(&id).expect("forgotten");
        assert!(table.reserve(&id).is_ok());
    }

    #[test]
    fn a_container_that_cannot_be_forgotten_stays_in_the_table() {
        let (_root, table, id, dir) = table();
        fs::remove_file(dir.record_path()).expect("removed");
        fs::create_dir(dir.record_path()).expect("a directory cannot be written");
        assert!(matches!(table.forget(&id), Err(Error::State { .. })));
        assert_eq!(table.reap(&id).expect("still in the table").0, termination(&id));
    }

    #[test]
    fn logs_of_a_forgotten_container_do_not_exist() {
        let (_root, table, id, dir) = table();
        fs::remove_file(dir.record_path()).expect("removed");
        assert!(matches!(table.log(&id), Err(Error::NoSuchContainer(_))));
    }
}
