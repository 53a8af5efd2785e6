//! All replicas in one slab: a slot stays valid while other replicas come and go.

use serde::Serialize;

use super::replica::{Replica, ReplicaSlot};
use super::replica_index::ReplicaIndex;
use crate::ids::ReplicaId;

#[derive(Clone, Debug, Default, Serialize)]
pub struct ReplicaStore {
    slots: Vec<Option<Replica>>,
    free: Vec<ReplicaSlot>,
    by_id: ReplicaIndex,
}

const OCCUPIED: &str = "a slot is handed out only while its replica is stored";

impl ReplicaStore {
    pub fn at(&self, slot: ReplicaSlot) -> &Replica {
        self.slots[slot.0 as usize].as_ref().expect(OCCUPIED)
    }

    pub(super) fn at_mut(&mut self, slot: ReplicaSlot) -> &mut Replica {
        self.slots[slot.0 as usize].as_mut().expect(OCCUPIED)
    }

    pub fn find(&self, id: ReplicaId) -> Option<ReplicaSlot> {
        self.by_id.get(&id).copied()
    }

    pub fn get(&self, id: ReplicaId) -> Option<&Replica> {
        self.find(id).map(|slot| self.at(slot))
    }

    /// Iterates in the order of the ids.
    pub fn iter(&self) -> impl Iterator<Item = &Replica> {
        self.by_id.values().map(|slot| self.at(*slot))
    }

    /// Iterates in ascending order, without reading the replicas.
    pub fn ids(&self) -> impl Iterator<Item = ReplicaId> {
        self.by_id.keys().copied()
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn insert(&mut self, replica: Replica) -> ReplicaSlot {
        let id = replica.id;
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            ReplicaSlot(u32::try_from(self.slots.len() - 1).expect("fewer than 2^32 replicas fit into memory"))
        });
        self.slots[slot.0 as usize] = Some(replica);
        self.by_id.insert(id, slot);
        slot
    }

    pub(super) fn remove(&mut self, slot: ReplicaSlot) -> Replica {
        let replica = self.slots[slot.0 as usize].take().expect(OCCUPIED);
        self.by_id.remove(&replica.id);
        self.free.push(slot);
        replica
    }
}
