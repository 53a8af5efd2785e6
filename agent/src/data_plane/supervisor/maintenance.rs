//! The supervisor's own thread. It reads and writes files without the lock, which the driver needs for each start of a replica.

use std::path::Path;
use std::sync::mpsc::Receiver;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bellows_ingress::CertificateFolder;
use bellows_types::error_chain;

use super::{IngressHandle, Supervisor, SupervisorPhase};
use crate::state_dir::{StateError, replace_file};

const INTERVAL: Duration = Duration::from_secs(1);
/// The routes of a large cluster are stored less often, to write at most this much in a second.
const STORED_BYTES_PER_SECOND: u64 = 100_000;
/// Between two attempts to store the routes on a disk that fails.
const STORE_RETRY: Duration = Duration::from_secs(60);

/// Runs until the supervisor is closed. `woken` tells that a process has ended or stops.
pub(super) fn run(supervisor: &Mutex<Supervisor>, woken: &Receiver<()>, mut folder: Option<CertificateFolder>) {
    let mut next_round = Instant::now() + INTERVAL;
    let mut next_store = Instant::now();
    loop {
        let is_due = woken.recv_timeout(next_round.saturating_duration_since(Instant::now())).is_err();
        let has_new_certificates = is_due && folder.as_mut().is_some_and(CertificateFolder::reload);
        let mut locked = lock(supervisor);
        if locked.phase == SupervisorPhase::Closed {
            return;
        }
        locked.replace_failed();
        if !is_due {
            continue;
        }
        next_round = Instant::now() + INTERVAL;
        if has_new_certificates {
            locked.set_certificates(folder.as_ref());
        }
        locked.update_listeners();
        locked.processes().for_each(IngressHandle::check_answers);
        drop(locked);
        if next_store <= Instant::now() {
            next_store = Instant::now() + store_routes(supervisor);
        }
    }
}

fn lock(supervisor: &Mutex<Supervisor>) -> MutexGuard<'_, Supervisor> {
    supervisor.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the time until they may be stored again.
fn store_routes(supervisor: &Mutex<Supervisor>) -> Duration {
    let mut locked = lock(supervisor);
    let Some(bytes) = locked.routes.take_unstored() else { return Duration::ZERO };
    let file = locked.routes_file.clone();
    // Taken before the other lock is released, so that the last write of a closing supervisor comes after this one.
    let path = file.lock().unwrap_or_else(PoisonError::into_inner);
    drop(locked);
    let stored = store(&path, &bytes);
    drop(path);
    match stored {
        Ok(()) => Duration::from_secs(bytes.len() as u64 / STORED_BYTES_PER_SECOND),
        Err(error) => {
            tracing::warn!(
                error = error_chain(&error),
                "cannot store the routes; a restart without a controller uses older ones"
            );
            lock(supervisor).routes.mark_unstored();
            STORE_RETRY
        }
    }
}

pub(super) fn store(path: &Path, bytes: &[u8]) -> Result<(), StateError> {
    replace_file(path, bytes, 0o600)
}
