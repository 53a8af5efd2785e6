//! Lets a replica with standby terms use memory that others have reserved and do not use, as it could without standby.
//!
//! Such a replica normally reserves its measured memory. Beside a large, idle reservation, that would keep one of the two from running.

use std::cmp::Reverse;

use bellows_types::report::memory_pressure_threshold;

use crate::core::AgentCore;
use crate::ids::ReplicaId;
use crate::replica::ManagedReplica;
use crate::units::{Bytes, Resources};

impl AgentCore {
    /// Returns by how much the wake of a replica may take the sum of [`ManagedReplica::occupied`] beyond the node's capacity.
    ///
    /// The declarations must still fit, and the measured memory must leave the node's margin free.
    pub(crate) fn overcommit_for_wake(&self, id: ReplicaId) -> Resources {
        let size = |replica: &ManagedReplica| if replica.id == id { replica.awake_size() } else { replica.occupied() };
        let undeclared = self.sum(|replica| size(replica) - replica.spec.resources).memory;
        let own = self.replicas.get(&id).map_or(Bytes(0), ManagedReplica::declared_beyond_measured);
        Resources { memory: undeclared.min(self.unused_reservations() + own - self.margin()), ..Resources::default() }
    }

    /// Marks the awake replicas whose undeclared memory fits into unused reservations, or has grown into them. They then claim only what
    /// they declare. The mark stays until their next swap-out, so that an app can start again in the room of its previous replica.
    pub(crate) fn mark_overcommitted(&mut self) {
        let undeclared = |replica: &ManagedReplica| replica.occupied().memory - replica.spec.resources.memory;
        let is_grown = |one: &&ManagedReplica| one.is_live() && one.woken_at().is_some() && undeclared(one) > Bytes(0);
        let mut grown: Vec<_> = self.replicas.values().filter(is_grown).map(|one| (undeclared(one), one.id)).collect();
        if grown.is_empty() {
            return;
        }
        grown.sort_by_key(|one| Reverse(*one));
        let unused = self.unused_reservations();
        let mut available = unused - self.margin();
        let mut excess = Some(self.claims_beyond_capacity()).filter(|excess| *excess <= unused).unwrap_or_default();
        for (undeclared, id) in grown {
            let Some(standby) = self.standby_mut(id) else { continue };
            if !standby.overcommits && (undeclared <= available || excess > Bytes(0)) {
                standby.overcommits = true;
                excess = excess - undeclared;
            }
            if standby.overcommits {
                available = available - undeclared;
            }
        }
    }

    /// Leaves out the room that waiting wakes have not taken yet.
    fn claims_beyond_capacity(&self) -> Bytes {
        let taken = self.sum(|replica| if replica.waits_for_room() { replica.occupied() } else { replica.claimed() });
        self.config.capacity.map_or(Bytes(0), |capacity| taken.memory - capacity.memory)
    }

    fn margin(&self) -> Bytes {
        let capacity = self.config.capacity.unwrap_or_default().memory;
        capacity - memory_pressure_threshold(capacity)
    }

    fn unused_reservations(&self) -> Bytes {
        self.sum(|replica| Resources { memory: replica.unused_reservation(), ..Resources::default() }).memory
    }
}

impl ManagedReplica {
    /// Returns zero unless the replica serves and has loaded its app.
    fn unused_reservation(&self) -> Bytes {
        let is_loading =
            !self.is_ready() || (self.observed.unanswered && self.observed.activity.busy_reason().is_some());
        if self.is_standby() || is_loading { Bytes(0) } else { self.declared_beyond_measured() }
    }

    /// Returns zero until it was measured.
    fn declared_beyond_measured(&self) -> Bytes {
        let measured = self.measured_memory();
        if measured > Bytes(0) { self.spec.resources.memory - measured } else { Bytes(0) }
    }
}
