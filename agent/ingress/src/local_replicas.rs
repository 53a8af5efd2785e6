//! The replicas of this node, by id.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};

use bellows_agent_core::{AppId, ReplicaId};

#[derive(Debug, Clone, Copy)]
struct LocalReplicaState {
    app: AppId,
    /// Ready and not parked.
    in_rotation: bool,
}

#[derive(Debug, Default)]
pub(crate) struct LocalReplicas(RwLock<BTreeMap<ReplicaId, LocalReplicaState>>);

impl LocalReplicas {
    pub(crate) fn set(&self, replica: ReplicaId, app: AppId, in_rotation: bool) {
        let state = LocalReplicaState { app, in_rotation };
        self.0.write().unwrap_or_else(PoisonError::into_inner).insert(replica, state);
    }

    /// Returns the app of the removed replica.
    pub(crate) fn remove(&self, replica: ReplicaId) -> Option<AppId> {
        let removed = self.0.write().unwrap_or_else(PoisonError::into_inner).remove(&replica);
        removed.map(|state| state.app)
    }

    pub(crate) fn app_of(&self, replica: ReplicaId) -> Option<AppId> {
        self.get(replica).map(|state| state.app)
    }

    /// Tells whether idle connections to the replica may be kept.
    pub(crate) fn in_rotation(&self, replica: ReplicaId) -> bool {
        self.get(replica).is_some_and(|state| state.in_rotation)
    }

    fn get(&self, replica: ReplicaId) -> Option<LocalReplicaState> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).get(&replica).copied()
    }
}
