//! Divides a node's capacity among its replicas and its bookings.

use std::collections::BTreeMap;

use crate::{ReplicaId, Resources};

/// What is left on a node after some bookings. It is computed when it is needed, so it never has to be corrected.
#[derive(Clone, Debug)]
pub struct Ledger {
    /// No replica uses it, and no booking holds it.
    free: Resources,
    /// What the replicas use beyond the capacity, because they have grown or borrowed, less what bookings make up for.
    excess: Resources,
    /// What each leaving replica will free that is not pledged to a booking.
    leaving: BTreeMap<ReplicaId, Resources>,
}

/// Where the capacity of one booking comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Share {
    /// It is unused now.
    pub held: Resources,
    /// It comes from the booking's sources.
    pub pledged: Resources,
    /// It comes from nowhere, for example because a replica has grown.
    pub missing: Resources,
}

impl Ledger {
    /// `used` includes the leaving replicas.
    pub fn new(capacity: Resources, used: Resources, leaving: BTreeMap<ReplicaId, Resources>) -> Self {
        Self { free: capacity - used, excess: used - capacity, leaving }
    }

    pub fn free(&self) -> Resources {
        self.free
    }

    /// Returns what leaving replicas must free before this size fits.
    pub fn shortage(&self, size: Resources) -> Resources {
        size + self.excess_for(size) - self.free
    }

    pub fn unpledged(&self, replica: ReplicaId) -> Resources {
        self.leaving.get(&replica).copied().unwrap_or_default()
    }

    /// Enters a booking. It draws on its sources first, so that later bookings get as much free capacity as possible.
    pub fn book(&mut self, size: Resources, sources: &[ReplicaId]) -> Share {
        let excess = self.excess_for(size);
        let mut needed = size + excess;
        let mut pledged = Resources::default();
        for source in sources {
            let Some(left) = self.leaving.get_mut(source) else { continue };
            let part = needed.min(*left);
            *left = *left - part;
            needed = needed - part;
            pledged += part;
        }
        self.excess = self.excess - excess.min(pledged);

        let held = needed.min(self.free);
        self.free = self.free - held;
        Share { held, pledged, missing: needed - held }
    }

    /// A booking does not wait for a resource of which it needs nothing.
    fn excess_for(&self, size: Resources) -> Resources {
        let Resources { cpu, memory } = self.excess;
        Resources {
            cpu: if size.cpu.0 > 0 { cpu } else { size.cpu },
            memory: if size.memory.0 > 0 { memory } else { size.memory },
        }
    }
}

/// Returns the offers that make up for a shortage, or `None` if all of them do not. They must be sorted, cheapest
/// first.
///
/// It takes the cheapest ones until they are enough. Then it spares those that the later, larger ones make unnecessary.
pub fn choose<T>(
    shortage: Resources,
    offers: impl IntoIterator<Item = T>,
    amount: impl Fn(&T) -> Resources,
) -> Option<Vec<T>> {
    let mut offers = offers.into_iter();
    let mut chosen = Vec::new();
    let mut freed = Resources::default();
    while !shortage.fits(&freed) {
        let offer = offers.next()?;
        freed += amount(&offer);
        chosen.push(offer);
    }

    for index in (0..chosen.len()).rev() {
        let without = freed - amount(&chosen[index]);
        if shortage.fits(&without) {
            chosen.remove(index);
            freed = without;
        }
    }
    Some(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Bytes, CpuMilli, Fence};

    fn memory(bytes: u64) -> Resources {
        Resources { cpu: CpuMilli(0), memory: Bytes(bytes) }
    }

    fn replica(counter: u64) -> ReplicaId {
        ReplicaId { fence: Fence::default(), counter }
    }

    fn share(held: u64, pledged: u64, missing: u64) -> Share {
        Share { held: memory(held), pledged: memory(pledged), missing: memory(missing) }
    }

    #[test]
    fn no_byte_is_pledged_twice() {
        let mut ledger = Ledger::new(memory(10), memory(8), [(replica(1), memory(6))].into());
        assert_eq!(ledger.book(memory(4), &[replica(1)]), share(0, 4, 0));
        assert_eq!(ledger.book(memory(3), &[replica(1)]), share(1, 2, 0));
        assert_eq!(ledger.book(memory(3), &[replica(1), replica(2)]), share(1, 0, 2));
    }

    #[test]
    fn the_first_booking_makes_up_for_an_overfilled_node() {
        let mut ledger = Ledger::new(memory(10), memory(12), [(replica(1), memory(8))].into());
        assert_eq!(ledger.shortage(memory(4)), memory(6));
        assert_eq!(ledger.book(memory(4), &[replica(1)]), share(0, 6, 0));
        assert_eq!(ledger.shortage(memory(2)), memory(2));
    }

    #[test]
    fn borrowed_cpu_does_not_delay_a_booking_of_memory() {
        let used = Resources { cpu: CpuMilli(200), memory: Bytes(4) };
        let ledger = Ledger::new(Resources { cpu: CpuMilli(100), memory: Bytes(8) }, used, BTreeMap::new());
        assert_eq!(ledger.shortage(memory(4)), Resources::default());
    }

    #[test]
    fn the_cheapest_offers_are_chosen_and_unnecessary_ones_spared() {
        let chosen = |shortage, offers: &[u64]| choose(memory(shortage), offers.to_vec(), |size| memory(*size));
        assert_eq!(chosen(0, &[1]), Some(vec![]));
        assert_eq!(chosen(3, &[1, 2, 9]), Some(vec![1, 2]));
        assert_eq!(chosen(9, &[1, 2, 8]), Some(vec![1, 8]));
        assert_eq!(chosen(4, &[1, 2]), None);
    }
}
