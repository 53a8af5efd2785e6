//! The pool's background thread: makes, renews and removes slots while no launches happen.

use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::pool::{RETRY_DELAY, SharedSlotPool, SlotPoolState};
use super::{Slot, SlotError, group_name};
use crate::kernel::cgroup::CgroupError;

/// A burst of launches is over when none has begun or ended for this long.
const IDLE_TIME: Duration = Duration::from_millis(20);
const NO_DEADLINE: Duration = Duration::from_secs(3600);

type Guard<'a> = MutexGuard<'a, SlotPoolState>;

impl SharedSlotPool {
    pub fn refill(&self) {
        let mut state = self.lock();
        while !state.closing {
            if let Some(slot) = take_rested(&mut state) {
                drop(state);
                self.renew(slot);
                state = self.lock();
                continue;
            }
            let missing = state.ready.len() < self.sizes.ready && !state.absent.is_empty();
            let may_add = missing && !self.is_short_of_fds();
            let surplus = state.ready.len() > self.sizes.keep;
            state.refilling = missing;
            if !may_add {
                self.set_filled(&mut state);
            }
            state = match state.idle_for(IDLE_TIME) {
                Ok(()) if may_add => self.add_one(state),
                Ok(()) if surplus => self.remove_one(state),
                Err(left) if may_add || surplus => self.wait(state, left),
                _ if missing => self.wait(state, RETRY_DELAY),
                _ => self.wait(state, NO_DEADLINE),
            };
        }
    }

    fn set_filled(&self, state: &mut SlotPoolState) {
        if !std::mem::replace(&mut state.filled_once, true) {
            self.filled.notify_all();
        }
    }

    /// Waits for a change, at most `limit` and not beyond the end of a slot's quarantine.
    fn wait<'a>(&'a self, state: Guard<'a>, limit: Duration) -> Guard<'a> {
        let rested = state.resting.front().map(|(until, _)| until.saturating_duration_since(Instant::now()));
        let length = rested.map_or(limit, |rested| rested.min(limit));
        self.changed.wait_timeout(state, length).unwrap_or_else(PoisonError::into_inner).0
    }

    fn add_one<'a>(&'a self, mut state: Guard<'a>) -> Guard<'a> {
        let Some(number) = state.absent.pop_first() else { return state };
        drop(state);
        let made = self.factory.make(number);
        let mut state = self.lock();
        match made {
            Ok(slot) => state.ready.push(slot),
            Err(error) => {
                state.absent.insert(number);
                tracing::warn!(slot = number, error = &error as &dyn std::error::Error, "cannot prepare a slot");
                self.set_filled(&mut state);
                // The next launch retries and reports the error. Retrying here without a pause would only burn CPU time.
                state = self.changed.wait_timeout(state, RETRY_DELAY).unwrap_or_else(PoisonError::into_inner).0;
            }
        }
        state
    }

    /// Removes a slot that is unused for long enough; at once when descriptors are short.
    fn remove_one<'a>(&'a self, mut state: Guard<'a>) -> Guard<'a> {
        let ready = state.ready.len();
        if let Err(left) = state.unused.try_remove(ready, self.sizes.keep)
            && !self.is_short_of_fds()
        {
            return self.wait(state, left.min(RETRY_DELAY));
        }
        let Some(slot) = state.ready.pop() else { return state };
        let next_to_remove = state.unused.removable();
        let later = state.ready.iter_mut().rev().take(next_to_remove);
        let sys_mounts: Vec<_> = later.map_while(|slot| slot.network.take_sys()).collect();
        drop(state);
        drop(sys_mounts);
        let number = slot.number;
        if let Err(error) = self.remove(slot) {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(slot = number, error, "cannot remove the cgroups of an unused slot");
        }
        let mut state = self.lock();
        state.absent.insert(number);
        state
    }

    pub fn remove(&self, slot: Slot) -> Result<(), CgroupError> {
        self.factory.close_orphaned_connections(&slot);
        slot.group.remove()
    }

    fn renew(&self, slot: Slot) {
        let number = slot.number;
        let renewed = self.renewed(slot);
        let mut state = self.lock();
        match renewed {
            Ok(slot) => state.ready.push(slot),
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(slot = number, error, "cannot renew a slot: removed it");
                state.absent.insert(number);
            }
        }
    }

    /// Prepares a slot after its quarantine: new cgroups if memory is still charged to the old ones, reset network counters. If a socket
    /// or a sysctl is left, the whole slot is made anew, because the next container would see it.
    fn renewed(&self, mut slot: Slot) -> Result<Slot, SlotError> {
        self.factory.close_orphaned_connections(&slot);
        if slot.has_changed_settings || !self.factory.networks.has_no_sockets(&slot.network) {
            let number = slot.number;
            slot.group.remove()?;
            return self.factory.make(number);
        }
        if slot.group.has_leftover_memory() {
            slot.group.remove()?;
            slot.group = self.factory.cgroups.group(&group_name(slot.number))?;
            slot.cpu_baseline_us = 0;
        }
        slot.network.reset_traffic_baseline(self.factory.networks.host_namespace())?;
        Ok(slot)
    }
}

fn take_rested(state: &mut SlotPoolState) -> Option<Slot> {
    let now = Instant::now();
    let at = state.resting.iter().position(|(until, _)| *until <= now)?;
    state.resting.remove(at).map(|(_, slot)| slot)
}
