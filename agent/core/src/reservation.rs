//! What a replica takes of its node's capacity.
//!
//! An app may use more memory than it declares, up to its limit. A replica with standby terms counts with its measured memory.
//! Wakes count that of the other replicas too, because many wakes at once would otherwise get one killed. Starts do not, like the leader.

use bellows_types::report::memory_pressure_threshold;

use crate::core::AgentCore;
use crate::ids::ReplicaId;
use crate::replica::{ManagedReplica, Phase};
use crate::standby::{RoomOutlook, Stage, SwappedOut};
use crate::units::{Bytes, CpuMilli, Resources};

/// Reservations are rounded up to this, so that they change rarely.
const RESERVATION_STEP: u64 = 256 << 10;

impl AgentCore {
    /// Returns by how much the wake of a replica may take the sum of [`ManagedReplica::occupied`] beyond the node's capacity.
    ///
    /// Memory beyond a declaration may come from reservations that are not in use, as without standby. The declarations must still fit, and
    /// the measured memory must leave the node's margin free.
    pub(crate) fn overcommit_for_wake(&self, id: ReplicaId) -> Resources {
        let Some(capacity) = self.config.capacity else { return Resources::default() };
        let mut undeclared = Bytes(0);
        let mut unused = Bytes(0);
        for replica in self.replicas.values().filter(|replica| replica.is_live()) {
            let size = if replica.id == id { replica.awake_size() } else { replica.occupied() };
            undeclared += size.memory - replica.spec.resources.memory;
            unused += replica.unused_reservation();
        }
        let margin = capacity.memory - memory_pressure_threshold(capacity.memory);
        Resources { memory: undeclared.min(unused - margin), ..Resources::default() }
    }
}

impl ManagedReplica {
    /// A replica that was woken has not read all of its memory back.
    fn measured_memory(&self) -> Bytes {
        let before = self.standby.as_ref().map(|standby| standby.awake_memory).unwrap_or_default();
        before.max(self.observed.activity.needed_memory())
    }

    /// Returns zero unless the replica serves, has loaded its app and was measured.
    fn unused_reservation(&self) -> Bytes {
        let is_loading =
            !self.is_ready() || (self.observed.unanswered && self.observed.activity.busy_reason().is_some());
        let is_known = !self.is_standby() && !is_loading && self.measured_memory() > Bytes(0);
        if is_known { self.spec.resources.memory - self.measured_memory() } else { Bytes(0) }
    }

    /// Returns what it takes while it is awake.
    pub(crate) fn awake_size(&self) -> Resources {
        let memory = self.spec.resources.memory.max(self.measured_memory());
        Resources { memory, ..self.spec.resources }
    }

    /// Returns what a wake must leave to it.
    pub(crate) fn occupied(&self) -> Resources {
        let (awake, activity) = (self.awake_size(), &self.observed.activity);
        match self.stage() {
            Some(Stage::Crashed) => Resources::default(),
            Some(Stage::SwappedOut(swapped)) if self.observed.phase == Phase::Running => {
                let is_busy = activity.busy_reason().is_some();
                let cpu = if is_busy { activity.used().cpu.min(awake.cpu) } else { CpuMilli(0) };
                let to_shut_down = self
                    .standby
                    .as_ref()
                    .filter(|standby| standby.terms.keeps_data)
                    .map(|standby| standby.awake_memory);
                let memory = swapped.memory.max(to_shut_down.unwrap_or_default());
                let rounded = Bytes(memory.0.next_multiple_of(RESERVATION_STEP));
                Resources { cpu, memory: rounded.min(awake.memory.max(memory)) }
            }
            _ => awake,
        }
    }

    /// Returns what a wake adds to [`Self::occupied`].
    ///
    /// It is at least a byte while memory is in swap. Others may have grown into the room that a replica with a volume has kept.
    pub(crate) fn needed_to_wake(&self) -> Resources {
        let is_in_swap = |swapped: SwappedOut| swapped.memory < self.awake_size().memory;
        let least = matches!(self.stage(), Some(Stage::SwappedOut(swapped)) if is_in_swap(swapped));
        (self.awake_size() - self.occupied()).max(Resources { memory: Bytes(least.into()), ..Resources::default() })
    }

    /// Returns what a start must leave to it. Room that is being freed for a wake is not for a start.
    ///
    /// A wake that finds no room claims none. Otherwise the leader would free it twice: for the wake, and for a start that replaces it.
    pub(crate) fn claimed(&self) -> Resources {
        match self.standby.as_ref().and_then(|standby| standby.outlook()) {
            Some(RoomOutlook::Soon | RoomOutlook::AfterStops) => self.awake_size().max(self.occupied()),
            _ if self.standby.is_some() => self.occupied(),
            _ => self.spec.resources,
        }
    }

    /// Returns what the restart of a standby replica must leave to it.
    pub(crate) fn claimed_or_occupied(&self) -> Resources {
        self.claimed().max(self.occupied())
    }
}
