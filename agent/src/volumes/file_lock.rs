//! Lets one thread at a time work on a generation of a volume, without delaying other files.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use bellows_types::VolumeGeneration;

use super::{StoreState, VolumeError, VolumeStore};

/// How soon a waiting thread notices that its call was cancelled.
const CANCELLATION_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileWork {
    Backup,
    Change,
    Measurement,
    Preparation,
    Transfer,
}

impl FileWork {
    pub(super) fn participle(self) -> &'static str {
        match self {
            Self::Backup => "backed up",
            Self::Change => "changed",
            Self::Measurement => "measured",
            Self::Preparation => "checked",
            Self::Transfer => "moved",
        }
    }
}

/// Tells a blocking thread that its caller no longer waits.
#[derive(Clone, Debug, Default)]
pub(crate) struct CallCancellation(Arc<AtomicBool>);

impl CallCancellation {
    pub(crate) fn cancel(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(super) fn check(&self) -> Result<(), VolumeError> {
        if self.0.load(Ordering::Relaxed) { Err(VolumeError::Cancelled) } else { Ok(()) }
    }
}

/// Dropping it takes the store's mutex.
pub(super) struct FileLock<'a> {
    store: &'a VolumeStore,
    file: (String, VolumeGeneration),
}

impl Drop for FileLock<'_> {
    fn drop(&mut self) {
        self.store.state().work.remove(&self.file);
        self.store.unlocked.notify_all();
    }
}

impl VolumeStore {
    /// Waits for the lock of a file, which need not exist yet.
    pub(super) fn lock_file(
        &self,
        key: &str,
        generation: VolumeGeneration,
        work: FileWork,
        cancellation: &CallCancellation,
    ) -> Result<FileLock<'_>, VolumeError> {
        let mut state = self.state();
        loop {
            cancellation.check()?;
            match self.try_lock_file(&mut state, key, generation, work) {
                Ok(lock) => return Ok(lock),
                Err(_) => state = self.wait_for_unlock(state),
            }
        }
    }

    /// Returns the lock, or what its holder does.
    pub(super) fn try_lock_file(
        &self,
        state: &mut StoreState,
        key: &str,
        generation: VolumeGeneration,
        work: FileWork,
    ) -> Result<FileLock<'_>, FileWork> {
        let file = (key.to_owned(), generation);
        if let Some(other) = state.work.get(&file) {
            return Err(*other);
        }
        state.work.insert(file.clone(), work);
        Ok(FileLock { store: self, file })
    }

    pub(super) fn wait_for_unlock<'a>(&self, state: MutexGuard<'a, StoreState>) -> MutexGuard<'a, StoreState> {
        self.unlocked.wait_timeout(state, CANCELLATION_INTERVAL).unwrap_or_else(PoisonError::into_inner).0
    }
}
