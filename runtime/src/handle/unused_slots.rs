//! Decides which ready slots to remove. Slots made for a peak are kept for the next one: an app that alternates between few and many
//! replicas gets them back. They are removed after a whole period in which no launch needed them.

use std::time::{Duration, Instant};

/// The lowest number of ready slots within a period is the number that no launch needed. Slots returned during a period are removed
/// after the next one at the earliest.
#[derive(Debug)]
pub struct UnusedSlots {
    period: Duration,
    period_start: Instant,
    lowest_ready: usize,
    /// Unused during the last period and not removed yet.
    removable: usize,
}

impl UnusedSlots {
    pub fn new(period: Duration) -> Self {
        Self { period, period_start: Instant::now(), lowest_ready: 0, removable: 0 }
    }

    /// Starts a period. Called when the number of ready slots first exceeds the number to keep.
    pub fn restart(&mut self, ready: usize) {
        *self = Self { lowest_ready: ready, ..Self::new(self.period) };
    }

    /// Records how many slots were ready after a launch had taken one.
    pub fn record_ready(&mut self, ready: usize) {
        self.lowest_ready = self.lowest_ready.min(ready);
        self.removable = self.removable.min(ready);
    }

    /// Returns how many more slots will be removed unless a launch needs them.
    pub fn removable(&self) -> usize {
        self.removable
    }

    /// Returns `Ok` if one of the `ready` slots is to be removed now, else the time until the next decision.
    pub fn try_remove(&mut self, ready: usize, keep: usize) -> Result<(), Duration> {
        let left = self.period.saturating_sub(self.period_start.elapsed());
        if left.is_zero() {
            self.removable = self.lowest_ready.saturating_sub(keep);
            (self.period_start, self.lowest_ready) = (Instant::now(), ready);
        }
        if self.removable == 0 || ready <= keep {
            return Err(if left.is_zero() { self.period } else { left });
        }
        // First, because `record_ready` lowers it further when no more slots than that are left.
        self.removable -= 1;
        self.record_ready(ready - 1);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every call of `try_remove` ends a period.
    fn with_zero_period() -> UnusedSlots {
        let mut unused = UnusedSlots::new(Duration::ZERO);
        unused.restart(10);
        unused
    }

    #[test]
    fn slots_that_no_launch_needed_are_removed() {
        let mut unused = with_zero_period();
        unused.record_ready(6);
        unused.period = Duration::from_secs(3600);
        assert!(unused.try_remove(10, 4).is_err(), "within the period");
        unused.period_start -= unused.period;
        assert_eq!((unused.try_remove(10, 4), unused.try_remove(9, 4)), (Ok(()), Ok(())), "six were never needed");
        assert!(unused.try_remove(8, 4).is_err(), "the other four were needed");
        unused.period_start -= unused.period;
        assert_eq!((0..4).filter(|gone| unused.try_remove(8 - gone, 4).is_ok()).count(), 4, "unused in this period");
        assert!(unused.try_remove(4, 4).is_err(), "these are kept");
    }

    #[test]
    fn a_launch_uses_a_slot_that_was_about_to_be_removed() {
        let mut unused = with_zero_period();
        assert_eq!(unused.try_remove(10, 2), Ok(()));
        unused.period = Duration::from_secs(3600);
        unused.record_ready(1);
        assert_eq!(unused.try_remove(3, 2), Ok(()), "one removable slot is left");
        assert!(unused.try_remove(3, 2).is_err());
    }

    #[test]
    fn all_slots_are_removed_when_none_are_to_be_kept() {
        let mut unused = with_zero_period();
        unused.restart(2);
        assert_eq!(unused.try_remove(2, 0), Ok(()));
        unused.period = Duration::from_secs(3600);
        assert_eq!(unused.try_remove(1, 0), Ok(()));
        assert!(unused.try_remove(0, 0).is_err());
    }
}
