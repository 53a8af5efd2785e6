//! Pool of container directories (`containers/N/{out.0,out.1,record}`), created and cleaned by a background thread.
//!
//! A directory belongs to a container while its `record` file is not blank. Acquiring and releasing one is a single write, so a launch
//! never waits for the file system, and after a crash a record is either complete or absent.
//!
//! Directories are reused because ext4 checks every recently freed inode before it allocates one. That costs 2 ms for each container at
//! a few hundred starts per second. A directory whose path was given to a log reader is never reused: the reader may still hold its files open.

mod files;
#[cfg(test)]
mod tests;
mod worker;

use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::JoinHandle;

use self::files::{LEARNED_PAGES, RECORD, open_or_create};
use self::worker::{BATCH_SIZE, DirPoolState, REFILL_AT, SharedDirPool};
use super::Error;
use super::record::ContainerRecord;

/// A container's directory with its files open.
#[derive(Debug)]
pub struct ContainerDir {
    pub path: DirHandle,
    pub logs: [File; 2],
    pub record: File,
}

/// Path of a directory that remembers whether it was given to a reader.
#[derive(Debug, Clone)]
pub struct DirHandle {
    path: PathBuf,
    exposed: Arc<AtomicBool>,
}

impl DirHandle {
    fn new(path: PathBuf) -> Self {
        Self { path, exposed: Arc::new(AtomicBool::new(false)) }
    }

    /// For a directory of an earlier process, which may have given its path to readers.
    fn existing(path: PathBuf) -> Self {
        Self { path, exposed: Arc::new(AtomicBool::new(true)) }
    }

    /// Returns the path for a log reader and prevents the directory's reuse.
    pub fn expose(&self) -> &Path {
        self.exposed.store(true, Ordering::Relaxed);
        &self.path
    }

    /// Returns the paths of the logs without preventing the directory's reuse.
    pub fn log_paths(&self) -> super::LogPaths {
        let [first, second, record] = self.files();
        super::LogPaths { files: [first, second], record }
    }

    pub fn record_path(&self) -> PathBuf {
        self.path.join(RECORD)
    }

    pub fn learned_pages_path(&self) -> PathBuf {
        self.path.join(LEARNED_PAGES)
    }

    /// Returns the paths of the logs and the record.
    pub fn files(&self) -> [PathBuf; 3] {
        files::FILES.map(|name| self.path.join(name))
    }

    fn is_reusable(&self) -> bool {
        !self.exposed.load(Ordering::Relaxed)
    }
}

#[derive(Debug)]
pub struct ContainerDirPool {
    shared: Arc<SharedDirPool>,
    existing: Vec<DirHandle>,
    thread: Option<JoinHandle<()>>,
}

impl ContainerDirPool {
    /// Starts a pool in the existing directory `root`. Foreign files in it are left alone.
    pub fn start(root: &Path) -> Result<Self, Error> {
        files::spread_inodes(root).map_err(|source| Error::State {
            what: "inspect the file system of",
            path: root.into(),
            source,
        })?;
        let numbers = files::dir_numbers(root)?;
        let next_number = numbers.last().map_or(0, |last| last + 1);
        let existing = numbers.into_iter().map(|number| DirHandle::existing(root.join(number.to_string()))).collect();
        let state = Mutex::new(DirPoolState { next_number, ..DirPoolState::default() });
        let shared =
            Arc::new(SharedDirPool { root: root.to_owned(), state, changed: Condvar::new(), cleaned: Condvar::new() });
        let for_thread = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("container-dirs".to_owned()).spawn(move || for_thread.run());
        let failed = |source| Error::State { what: "start a thread for", path: root.to_owned(), source };
        Ok(Self { shared, existing, thread: Some(thread.map_err(failed)?) })
    }

    /// Returns the directories that an earlier runtime left, whether in use or not.
    pub fn existing(&self) -> Vec<DirHandle> {
        self.existing.clone()
    }

    /// Returns a prepared directory, or creates one when the pool is empty.
    pub fn acquire(&self) -> Result<ContainerDir, Error> {
        let mut state = self.shared.lock();
        let ready = state.ready.pop();
        if state.ready.len() == REFILL_AT {
            self.shared.changed.notify_one();
        }
        if let Some(dir) = ready {
            return Ok(dir);
        }
        let closed = state.closed.pop();
        let new_path = self.shared.next_path(&mut state);
        drop(state);
        open_or_create(closed, new_path)
    }

    /// Blanks the record, which frees the directory at once. Its files are cleaned in the background.
    pub fn release(&self, dir: DirHandle) -> Result<(), Error> {
        blank_record(&dir)?;
        let mut state = self.shared.lock();
        state.released.push(dir);
        if state.released.len() == 1 || state.released.len() == BATCH_SIZE {
            self.shared.changed.notify_one();
        }
        Ok(())
    }

    /// Blocks until all released directories are cleaned.
    pub fn flush(&self) {
        let busy = |state: &mut DirPoolState| state.cleaning || !state.released.is_empty();
        let mut state = self.shared.lock();
        state.flush_requested = true;
        self.shared.changed.notify_one();
        drop(self.shared.cleaned.wait_while(state, busy).unwrap_or_else(PoisonError::into_inner));
    }
}

impl Drop for ContainerDirPool {
    fn drop(&mut self) {
        self.shared.lock().shutting_down = true;
        self.shared.changed.notify_one();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread that prepares container directories panicked");
        }
    }
}

/// A directory without a record file is free already.
fn blank_record(dir: &DirHandle) -> Result<(), Error> {
    match OpenOptions::new().write(true).open(dir.record_path()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        opened => opened.and_then(|record| ContainerRecord::blank(&record)),
    }
    .map_err(|source| Error::State { what: "blank", path: dir.record_path(), source })
}
