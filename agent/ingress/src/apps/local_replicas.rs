//! The replicas of this node, by id.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{PoisonError, RwLock, RwLockReadGuard};

use bellows_agent_core::traffic::LocalReplica;
use bellows_agent_core::{AppId, ReplicaId};

#[derive(Debug)]
struct LocalReplicaState {
    app: AppId,
    replica: LocalReplica,
}

#[derive(Debug, Default)]
pub(crate) struct LocalReplicas(RwLock<BTreeMap<ReplicaId, LocalReplicaState>>);

impl LocalReplicas {
    pub(crate) fn set(&self, app: AppId, replica: LocalReplica) {
        let state = LocalReplicaState { app, replica };
        self.0.write().unwrap_or_else(PoisonError::into_inner).insert(state.replica.replica, state);
    }

    /// Returns the app of the removed replica.
    pub(crate) fn remove(&self, replica: ReplicaId) -> Option<AppId> {
        let removed = self.0.write().unwrap_or_else(PoisonError::into_inner).remove(&replica);
        removed.map(|state| state.app)
    }

    pub(crate) fn ids(&self) -> Vec<ReplicaId> {
        self.read().keys().copied().collect()
    }

    pub(crate) fn unready_attempts(&self) -> Vec<(ReplicaId, u32)> {
        let all = self.read();
        all.values()
            .filter(|state| !state.replica.ready)
            .map(|state| (state.replica.replica, state.replica.attempt))
            .collect()
    }

    pub(crate) fn app_of(&self, replica: ReplicaId) -> Option<AppId> {
        self.read().get(&replica).map(|state| state.app)
    }

    /// Tells whether idle connections to the replica may be kept.
    pub(crate) fn in_rotation(&self, replica: ReplicaId) -> bool {
        self.read().get(&replica).is_some_and(|state| state.replica.ready && !state.replica.parked)
    }

    pub(crate) fn of_apps(&self, apps: &BTreeSet<AppId>) -> Vec<(AppId, LocalReplica)> {
        let all = self.read();
        all.values().filter(|state| apps.contains(&state.app)).map(|state| (state.app, state.replica.clone())).collect()
    }

    fn read(&self) -> RwLockReadGuard<'_, BTreeMap<ReplicaId, LocalReplicaState>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }
}
