//! Slots by replica id. New replicas have the highest ids, so a list that grows at its end is smaller and faster than a tree.
//! It is stored in chunks, so that removing one of 100,000 entries moves few others.

use serde::{Serialize, Serializer};

use super::replica::ReplicaSlot;
use crate::ids::ReplicaId;

/// Entries in one chunk: 8 KiB, moved within a microsecond.
const CHUNK: usize = 256;

type Entry = (ReplicaId, ReplicaSlot);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaIndex {
    /// All chunks but the last; none is empty or holds more than `CHUNK` entries.
    older: Vec<Vec<Entry>>,
    /// The last chunk, and the only one of most nodes. Empty only when the index is empty.
    newest: Vec<Entry>,
    len: usize,
}

impl ReplicaIndex {
    pub fn insert(&mut self, id: ReplicaId, slot: ReplicaSlot) {
        if self.newest.last().is_none_or(|(last, _)| *last < id) {
            if self.newest.len() == CHUNK {
                self.older.push(std::mem::take(&mut self.newest));
            }
            self.newest.push((id, slot));
            self.len += 1;
            return;
        }
        let at = self.chunk_of(id);
        let chunk = self.older.get_mut(at).unwrap_or(&mut self.newest);
        match chunk.binary_search_by_key(&id, |entry| entry.0) {
            Ok(found) => chunk[found].1 = slot,
            Err(position) => {
                chunk.insert(position, (id, slot));
                self.len += 1;
                if chunk.len() > CHUNK {
                    let rest = chunk.split_off(CHUNK / 2);
                    let first = std::mem::replace(chunk, rest);
                    self.older.insert(at, first);
                }
            }
        }
    }

    pub fn remove(&mut self, id: &ReplicaId) -> Option<ReplicaSlot> {
        let at = self.chunk_of(*id);
        let chunk = self.older.get_mut(at).unwrap_or(&mut self.newest);
        let found = chunk.binary_search_by_key(id, |entry| entry.0).ok()?;
        let (_, slot) = chunk.remove(found);
        self.len -= 1;
        if chunk.is_empty() && at < self.older.len() {
            self.older.remove(at);
        } else if self.newest.is_empty() {
            self.newest = self.older.pop().unwrap_or_default();
        }
        Some(slot)
    }

    pub fn get(&self, id: &ReplicaId) -> Option<&ReplicaSlot> {
        let chunk = self.older.get(self.chunk_of(*id)).unwrap_or(&self.newest);
        let found = chunk.binary_search_by_key(id, |entry| entry.0).ok()?;
        Some(&chunk[found].1)
    }

    /// Returns the first chunk whose last id is not below this one; the newest chunk is numbered last.
    fn chunk_of(&self, id: ReplicaId) -> usize {
        match self.newest.first() {
            Some((first, _)) if id < *first => {
                self.older.partition_point(|chunk| chunk.last().is_some_and(|(last, _)| *last < id))
            }
            _ => self.older.len(),
        }
    }

    pub fn contains_key(&self, id: &ReplicaId) -> bool {
        self.get(id).is_some()
    }

    /// Iterates in the order of the ids, like `keys` and `values`.
    pub fn iter(&self) -> impl Iterator<Item = (&ReplicaId, &ReplicaSlot)> + Clone {
        self.older.iter().flatten().chain(&self.newest).map(|(id, slot)| (id, slot))
    }

    pub fn keys(&self) -> impl Iterator<Item = &ReplicaId> + Clone {
        self.iter().map(|(id, _)| id)
    }

    pub fn values(&self) -> impl Iterator<Item = &ReplicaSlot> {
        self.iter().map(|(_, slot)| slot)
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

/// Writes a list of `[id, slot]`: JSON has no other keys than strings.
impl Serialize for ReplicaIndex {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::ids::Fence;

    #[test]
    fn behaves_like_a_tree_map() {
        let (mut index, mut tree, mut seed) = (ReplicaIndex::default(), BTreeMap::new(), 7u64);
        let mut random = |below: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) % below
        };
        let mut newest = 0;
        for round in 0..40_000u32 {
            newest += 1;
            // Some ids arrive out of order, as from inventories.
            let counter = if random(3) == 0 { random(newest) } else { newest };
            let id = ReplicaId { fence: Fence { incarnation: 1, term: 1 + random(2) }, counter };
            let growing = (round / 8_000) % 2 == 0;
            if random(10) < if growing { 8 } else { 3 } {
                index.insert(id, ReplicaSlot(round));
                tree.insert(id, ReplicaSlot(round));
            } else {
                let any = tree.range(id..).next().map_or(id, |(any, _)| *any);
                assert_eq!(index.remove(&any), tree.remove(&any));
            }
            assert_eq!(index.get(&id), tree.get(&id));
            assert_eq!(index.len(), tree.len());
            if round % 500 == 0 {
                assert!(index.iter().eq(&tree));
                assert!(index.older.iter().all(|chunk| !chunk.is_empty() && chunk.len() <= CHUNK));
            }
        }
        tree.iter().for_each(|(id, slot)| assert_eq!(index.remove(id), Some(*slot)));
        assert!(index.is_empty() && index.iter().next().is_none());
    }
}
