//! Estimates how long a request would have taken without waiting inside its replica.
//!
//! Without `concurrency.limit`, the ready replicas get all requests while more replicas start, and queue them. If those waits counted as service
//! time, a slow start would multiply the replicas.

use bellows_types::app::traffic::TARGETS_AT_ONCE;

use crate::units::Millis;

/// With each further answer, the slowest one counts less by this part.
const DECAY_PARTS: u64 = 8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct InnerQueue {
    /// The slowest recent answer to a request that found its replica below the target.
    slowest_unqueued: Millis,
    /// The same for a replica's first answers. A clearly faster answer shows that they have waited for its start, and clears it.
    first_unqueued: Millis,
}

impl InnerQueue {
    /// `ahead` requests were in the replica when this one was sent. See `RequestTotals` for first answers.
    pub(super) fn time_without_waiting(&mut self, took: Millis, ahead: u32, target: u32, is_first: bool) -> Millis {
        let target = target.max(1);
        if took.0 < self.first_unqueued.0 / 4 * 3 {
            self.first_unqueued = Millis(0);
        }
        if ahead < target && is_first {
            self.first_unqueued = took;
        } else if ahead < target {
            let earlier = self.slowest_unqueued.0;
            self.slowest_unqueued = took.max(Millis(earlier - earlier.div_ceil(DECAY_PARTS)));
        }
        let own_turn = took.0.saturating_mul(TARGETS_AT_ONCE * u64::from(target)) / (u64::from(ahead) + 1);
        // A first answer stays as it is, because the leader reads the start time from it.
        if is_first { took } else { took.min(self.slowest_unqueued.max(self.first_unqueued).max(Millis(own_turn))) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET: u32 = 4;

    /// Sends 400 requests at once, and returns the longest estimate.
    fn longest_ms(queue: &mut InnerQueue, took_ms: impl Fn(u64) -> u64) -> Option<u64> {
        (0..400).map(|ahead| queue.time_without_waiting(Millis(took_ms(ahead.into())), ahead, TARGET, false).0).max()
    }

    #[test]
    fn a_long_queue_adds_little() {
        assert_eq!(longest_ms(&mut InnerQueue::default(), |ahead| 100 * (ahead / 4 + 1)), Some(266));
    }

    #[test]
    fn a_replica_without_a_queue_keeps_its_time() {
        let mut queue = InnerQueue::default();
        longest_ms(&mut queue, |_| 1_000);
        assert_eq!(queue.time_without_waiting(Millis(1_000), 399, TARGET, false), Millis(1_000));
    }

    #[test]
    fn a_first_answer_counts_until_a_faster_one_follows() {
        let mut queue = InnerQueue::default();
        assert_eq!(queue.time_without_waiting(Millis(30_000), 0, TARGET, true), Millis(30_000));
        assert_eq!(queue.time_without_waiting(Millis(30_000), 79, TARGET, false), Millis(30_000));
        assert_eq!(queue.time_without_waiting(Millis(10_000), 79, TARGET, false), Millis(1_000));
    }

    #[test]
    fn a_stall_is_forgotten() {
        let mut queue = InnerQueue::default();
        longest_ms(&mut queue, |_| 30_000);
        (0..100).for_each(|_| assert_eq!(queue.time_without_waiting(Millis(10), 0, TARGET, false), Millis(10)));
        assert_eq!(queue.time_without_waiting(Millis(1_000), 399, TARGET, false), Millis(20));
    }
}
