//! The latest attempt of each replica that has a log, and whether another one follows. `bellows logs` depends on it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bellows_agent_core::ReplicaId;
use tokio::sync::watch;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LogAttempt {
    pub(crate) number: u32,
    /// Its process may still write.
    pub(crate) running: bool,
    /// The replica has ended: no further attempt follows.
    pub(crate) replica_ended: bool,
}

pub(crate) struct LogAttempts {
    latest: Mutex<BTreeMap<ReplicaId, LogAttempt>>,
    changes: watch::Sender<()>,
}

impl Default for LogAttempts {
    fn default() -> Self {
        Self { latest: Mutex::default(), changes: watch::channel(()).0 }
    }
}

impl LogAttempts {
    pub(crate) fn find(&self, replica: ReplicaId) -> Option<LogAttempt> {
        self.lock().get(&replica).copied()
    }

    /// Notifies of every change of any attempt.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    pub(crate) fn started(&self, replica: ReplicaId, number: u32) {
        self.lock().insert(replica, LogAttempt { number, running: true, replica_ended: false });
        self.changes.send_replace(());
    }

    /// Adds an attempt that was found after a restart of the agent. They come in any order.
    pub(crate) fn found(&self, replica: ReplicaId, found: LogAttempt) {
        let mut latest = self.lock();
        let attempt = latest.entry(replica).or_insert(found);
        if found.number >= attempt.number {
            *attempt = found;
        }
    }

    /// To be called when the attempt has exited and its whole output is in the log.
    pub(crate) fn exited(&self, replica: ReplicaId, number: u32) {
        self.change(replica, |latest| latest.running &= latest.number != number);
    }

    pub(crate) fn replica_ended(&self, replica: ReplicaId) {
        self.change(replica, |latest| latest.replica_ended = true);
    }

    /// To be called when the attempt's log was deleted.
    pub(crate) fn deleted(&self, replica: ReplicaId, number: u32) {
        let mut latest = self.lock();
        if latest.get(&replica).is_some_and(|attempt| attempt.number == number) {
            latest.remove(&replica);
        }
        drop(latest);
        self.changes.send_replace(());
    }

    fn change(&self, replica: ReplicaId, change: impl FnOnce(&mut LogAttempt)) {
        if let Some(latest) = self.lock().get_mut(&replica) {
            change(latest);
        }
        self.changes.send_replace(());
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ReplicaId, LogAttempt>> {
        // Every change is a single insertion, removal or assignment: a panic leaves the table consistent.
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
