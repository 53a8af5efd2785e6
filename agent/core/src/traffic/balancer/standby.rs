//! What the caller needs to wake a standby replica of this node. The module `wake` has the choice of the replica.

use super::AppBalancer;
use crate::ids::ReplicaId;
use crate::traffic::backend::Backend;
use crate::units::Timestamp;

impl AppBalancer {
    /// Returns whether a local standby replica has got its first request since the previous call.
    ///
    /// The caller then reports the demand without delay, because that report wakes the replica.
    pub fn take_wake_request(&mut self) -> bool {
        std::mem::take(&mut self.requests_wake)
    }

    /// Tells whether a request that is counted in a local replica must wait before it connects.
    pub fn awaits_wake(&self, replica: ReplicaId) -> bool {
        self.backends.get(&replica).is_some_and(|backend| backend.ready && backend.parked)
    }

    /// Tells whether a request that has waited for a local replica may connect.
    pub fn is_awake(&self, replica: ReplicaId) -> bool {
        self.backends.get(&replica).is_some_and(Backend::is_in_rotation)
    }

    /// Tells whether [`Self::local_answer_began`] would end the measurement of a wake for some replica.
    pub fn measures_wake(&self) -> bool {
        self.backends.values().any(Backend::measures_wake)
    }

    /// Notes that a local replica has begun to answer a client of any ingress. Returns whether `Demand::wake_times` has changed.
    pub fn local_answer_began(&mut self, now: Timestamp, replica: ReplicaId) -> bool {
        self.backends.get_mut(&replica).is_some_and(|backend| backend.end_wake(now))
    }
}

#[cfg(test)]
mod tests;
