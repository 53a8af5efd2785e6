//! The state of an ingress that has a successor and still serves its open connections.
//!
//! One process must decide about each place in a replica, or limits would be exceeded. So this ingress sends new requests through its
//! successor, as another node would. It reports the requests that it had in replicas before, until they have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use bellows_agent_core::{AppId, ReplicaId};

/// Requests in a replica of this node that did not go through the successor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirectRequests {
    pub app: AppId,
    pub replica: ReplicaId,
    pub count: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Handover {
    state: Mutex<HandoverState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct HandoverState {
    /// `HOST:PORT`.
    successor: Arc<str>,
    /// Rises with each successor. One may fail, or be replaced in turn.
    turn: u64,
    direct: BTreeMap<ReplicaId, DirectRequests>,
    unreported: BTreeSet<ReplicaId>,
}

/// Follows the direct requests for one successor.
#[derive(Debug)]
pub struct DirectRequestWatch {
    handover: Arc<Handover>,
    turn: u64,
}

impl Handover {
    pub(crate) fn set_successor(self: &Arc<Self>, successor: &str) -> DirectRequestWatch {
        let mut state = self.lock();
        state.successor = successor.into();
        state.turn += 1;
        state.unreported = state.direct.keys().copied().collect();
        self.changed.notify_all();
        DirectRequestWatch { handover: self.clone(), turn: state.turn }
    }

    pub(crate) fn successor(&self) -> Arc<str> {
        self.lock().successor.clone()
    }

    pub(crate) fn add(&self, requests: DirectRequests) {
        let mut state = self.lock();
        state.direct.insert(requests.replica, requests);
        state.unreported.insert(requests.replica);
    }

    pub(crate) fn count(&self, replica: ReplicaId) -> u32 {
        self.lock().direct.get(&replica).map_or(0, |requests| requests.count)
    }

    pub(crate) fn end_request(&self, replica: ReplicaId) {
        let mut state = self.lock();
        let Some(requests) = state.direct.get_mut(&replica) else { return };
        requests.count = requests.count.saturating_sub(1);
        state.unreported.insert(replica);
        self.changed.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, HandoverState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HandoverState {
    fn take_unreported(&mut self) -> Vec<DirectRequests> {
        let replicas = std::mem::take(&mut self.unreported);
        replicas.iter().filter_map(|replica| self.direct.get(replica).copied()).collect()
    }
}

impl DirectRequestWatch {
    /// Returns all numbers that were not returned yet.
    pub fn take(&self) -> Vec<DirectRequests> {
        self.handover.lock().take_unreported()
    }

    /// Blocks until numbers change, and returns those. Returns `None` once there is another successor.
    pub fn next(&self) -> Option<Vec<DirectRequests>> {
        let is_unchanged = |state: &mut HandoverState| state.turn == self.turn && state.unreported.is_empty();
        let waited = self.handover.changed.wait_while(self.handover.lock(), is_unchanged);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        (state.turn == self.turn).then(|| state.take_unreported())
    }
}
