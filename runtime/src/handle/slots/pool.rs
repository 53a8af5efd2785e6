//! The pool of slots that are not in use.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit};

use super::super::config::PoolSizes;
use super::super::deferred_unmount::DeferredUnmount;
use super::super::image_mount_cache::RootfsKey;
use super::super::rootfs_reuse::RootfsReuse;
use super::super::unused_slots::UnusedSlots;
use super::{Slot, SlotError, SlotFactory};
use crate::kernel::cgroup::CgroupError;

/// How long packets to an address may be under way, or a peer's connection stay half open.
const QUARANTINE: Duration = Duration::from_secs(2);
/// A launch that takes longer does not delay the background thread any more. Also its delay after an error.
pub const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct SlotPoolState {
    pub ready: Vec<Slot>,
    pub unused: UnusedSlots,
    /// Slots whose address may not be used before the given time.
    pub resting: VecDeque<(Instant, Slot)>,
    /// Slots of ended containers that may restart, with their tenants, by the key of [`SlotPool::keep`].
    kept: BTreeMap<String, (Slot, String)>,
    /// Numbers of slots that do not exist.
    pub absent: BTreeSet<u32>,
    last_use: Option<Instant>,
    launches_in_progress: usize,
    /// The background thread knows that slots are missing.
    pub refilling: bool,
    /// The pool has been filled once, or could not be.
    pub filled_once: bool,
    pub closing: bool,
}

impl SlotPoolState {
    fn new(sizes: PoolSizes, absent: BTreeSet<u32>) -> Self {
        Self {
            ready: Vec::new(),
            unused: UnusedSlots::new(sizes.spell),
            resting: VecDeque::new(),
            kept: BTreeMap::new(),
            absent,
            last_use: None,
            launches_in_progress: 0,
            refilling: true,
            filled_once: false,
            closing: false,
        }
    }

    /// Prefers a slot with a prepared root file system.
    fn take_ready(&mut self, tenant: &str, key: RootfsKey) -> Option<Slot> {
        let fits = |slot: &Slot| slot.tenant.as_deref().is_none_or(|owner| owner == tenant);
        let has_rootfs = |slot: &Slot| slot.image.as_ref().is_some_and(|image| image.has_rootfs_for(key, tenant));
        let best = self.ready.iter().rposition(|slot| fits(slot) && has_rootfs(slot));
        let at = best.or_else(|| self.ready.iter().rposition(fits))?;
        let slot = self.ready.swap_remove(at);
        self.unused.record_ready(self.ready.len());
        Some(slot)
    }

    /// Returns `Ok` if no slot was acquired or released for `length`, else the shortest time until that can be.
    pub fn idle_for(&self, length: Duration) -> Result<(), Duration> {
        let Some(since) = self.last_use.map(|last| last.elapsed()) else { return Ok(()) };
        let is_launching = self.launches_in_progress > 0 && since < RETRY_DELAY;
        let left = if is_launching { length } else { length.saturating_sub(since) };
        if left.is_zero() { Ok(()) } else { Err(left) }
    }
}

#[derive(Debug)]
pub struct SharedSlotPool {
    pub factory: SlotFactory,
    pub sizes: PoolSizes,
    state: Mutex<SlotPoolState>,
    pub changed: Condvar,
    pub filled: Condvar,
    rootfs_reuse: RootfsReuse,
}

#[derive(Debug)]
pub struct SlotPool {
    shared: Arc<SharedSlotPool>,
    deferred_unmount: DeferredUnmount<(Slot, String)>,
    refiller: Option<JoinHandle<()>>,
}

impl SlotPool {
    /// Starts to make slots in the background. `in_use` are the slots of containers that run already.
    pub fn start(factory: SlotFactory, sizes: PoolSizes, in_use: &BTreeSet<u32>) -> Result<Self, SlotError> {
        let absent = (0..factory.subnet.room()).filter(|number| !in_use.contains(number)).collect();
        let shared = Arc::new(SharedSlotPool {
            factory,
            sizes,
            state: Mutex::new(SlotPoolState::new(sizes, absent)),
            changed: Condvar::new(),
            filled: Condvar::new(),
            rootfs_reuse: RootfsReuse::default(),
        });
        let (for_refiller, for_unmount) = (Arc::clone(&shared), Arc::clone(&shared));
        let deferred_unmount = DeferredUnmount::start(move |(slot, tenant)| for_unmount.release(slot, tenant));
        // Complete before the next thread starts: if that fails, dropping the pool stops this one, which would keep the address range locked.
        let mut pool = Self { shared, deferred_unmount: deferred_unmount.map_err(SlotError::Thread)?, refiller: None };
        let refiller = std::thread::Builder::new().name("slots".to_owned()).spawn(move || for_refiller.refill());
        pool.refiller = Some(refiller.map_err(SlotError::Thread)?);
        Ok(pool)
    }

    /// Waits until the pool is filled or cannot be, at most `limit`.
    pub fn await_filled(&self, limit: Duration) {
        let state = self.shared.lock();
        let waited = self.shared.filled.wait_timeout_while(state, limit, |state| !state.filled_once);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }

    pub fn idle_count(&self) -> usize {
        let state = self.shared.lock();
        state.ready.len() + state.resting.len()
    }

    pub fn factory(&self) -> &SlotFactory {
        &self.shared.factory
    }

    pub fn rootfs_reuse(&self) -> &RootfsReuse {
        &self.shared.rootfs_reuse
    }

    /// Returns a slot for a container of `tenant`: a ready one, or one that is being released, else a new one.
    pub fn acquire(&self, tenant: &str, key: RootfsKey) -> Result<Slot, SlotError> {
        let mut state = self.shared.lock();
        let mut found = state.take_ready(tenant, key);
        while found.is_none() {
            drop(state);
            let released = self.deferred_unmount.complete_one();
            state = self.shared.lock();
            found = state.take_ready(tenant, key);
            if !released {
                break;
            }
        }
        // Not without need: waking the thread costs a tenth of a launch.
        if !state.refilling && state.ready.len() < self.shared.sizes.ready && !state.absent.is_empty() {
            state.refilling = true;
            self.shared.changed.notify_one();
        }
        match found {
            Some(slot) => Ok(slot),
            None => self.shared.make_now(state),
        }
    }

    /// Closes those descriptors of a running container's slot that can be opened again, once a quarter of this process's descriptors are in
    /// use. The number of the `newest` one is a good estimate of that and costs nothing.
    pub fn close_optional_fds(&self, slot: &mut Slot, newest: BorrowedFd<'_>) {
        if newest.as_raw_fd() as u64 > open_files_limit() / 4 {
            slot.group.close_idle_files();
            slot.network.close_idle_files();
        }
    }

    /// Marks a launch as in progress until the result is dropped. On a busy machine a launch may take longer than the idle time after
    /// which slots are made.
    pub fn begin_launch(&self) -> LaunchGuard<'_> {
        let mut state = self.shared.lock();
        state.launches_in_progress += 1;
        state.last_use = Some(Instant::now());
        LaunchGuard(&self.shared)
    }

    /// Releases the slot of an ended container, after its mounts are gone.
    pub fn release(&self, mut slot: Slot, tenant: &str) {
        slot.network.calls.iter_mut().for_each(crate::net::CallCapture::release);
        match slot.mounts.take() {
            Some(mounts) => self.deferred_unmount.push(mounts, (slot, tenant.to_owned())),
            None => self.shared.release(slot, tenant.to_owned()),
        }
    }

    /// Keeps the slot of an ended container with its mounts. Releases an earlier one with this key.
    pub fn keep(&self, key: &str, mut slot: Slot, tenant: String) {
        slot.network.calls.iter_mut().for_each(crate::net::CallCapture::release);
        let earlier = self.shared.lock().kept.insert(key.to_owned(), (slot, tenant));
        if let Some((slot, tenant)) = earlier {
            self.release(slot, &tenant);
        }
    }

    /// Returns a kept slot and its tenant.
    pub fn take_kept(&self, key: &str) -> Option<(Slot, String)> {
        self.shared.lock().kept.remove(key)
    }

    /// Runs quick work on a kept slot, during which no other slot is acquired or released.
    pub fn with_kept<T>(&self, key: &str, work: impl FnOnce(&mut Slot) -> T) -> Option<T> {
        self.shared.lock().kept.get_mut(key).map(|(slot, _)| work(slot))
    }

    /// Waits until the slots of all ended containers are released.
    pub fn flush(&self) {
        self.deferred_unmount.flush();
    }

    /// Removes every slot that is not in use.
    pub fn close(&mut self) -> Result<(), CgroupError> {
        let kept = std::mem::take(&mut self.shared.lock().kept);
        kept.into_values().for_each(|(slot, tenant)| self.release(slot, &tenant));
        self.deferred_unmount.close();
        self.shared.lock().closing = true;
        self.shared.changed.notify_one();
        if let Some(refiller) = self.refiller.take()
            && refiller.join().is_err()
        {
            tracing::error!("the thread that makes slots panicked");
        }
        let mut state = self.shared.lock();
        let resting: Vec<Slot> = state.resting.drain(..).map(|(_, slot)| slot).collect();
        let mut all: Vec<Slot> = state.ready.drain(..).chain(resting).collect();
        all.iter_mut().for_each(|slot| drop(slot.network.take_sys()));
        all.into_iter().map(|slot| self.shared.remove(slot)).fold(Ok(()), Result::and)
    }
}

impl Drop for SlotPool {
    fn drop(&mut self) {
        if let Err(error) = self.close() {
            tracing::warn!(error = &error as &dyn std::error::Error, "cannot remove unused cgroups");
        }
    }
}

/// No slots are made in the background while one of these exists.
#[derive(Debug)]
pub struct LaunchGuard<'a>(&'a SharedSlotPool);

impl Drop for LaunchGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.launches_in_progress -= 1;
        state.last_use = Some(Instant::now());
    }
}

impl SharedSlotPool {
    pub fn lock(&self) -> MutexGuard<'_, SlotPoolState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn release(&self, mut slot: Slot, tenant: String) {
        let has_room = self.lock().ready.len() < self.sizes.keep && !self.is_short_of_fds();
        let no_sockets = self.factory.networks.has_no_sockets(&slot.network);
        let used_rootfs = self.rootfs_reuse.take(slot.number);
        drop(self.rootfs_reuse.evict_long_lived());
        if let (Some(rootfs), Some(image)) = (used_rootfs, &mut slot.image)
            && has_room
            && no_sockets
        {
            image.reclaim_rootfs(rootfs, slot.first_id);
        }
        slot.reset_usage();
        let network_unused = slot.network.has_no_traffic(self.factory.networks.host_namespace());
        let clean = network_unused && no_sockets && !slot.has_changed_settings && !slot.group.has_leftover_memory();
        slot.prepare(clean && has_room, &tenant, self.factory.detects_changes);
        if !network_unused {
            slot.tenant = Some(tenant);
        }
        self.put_back(slot, clean, network_unused);
    }

    fn put_back(&self, slot: Slot, clean: bool, network_unused: bool) {
        let mut state = self.lock();
        let now = Instant::now();
        state.last_use = Some(now);
        let wake_refiller = if clean {
            state.ready.push(slot);
            let ready = state.ready.len();
            let is_first_surplus = ready == self.sizes.keep + 1;
            if is_first_surplus {
                state.unused.restart(ready);
            }
            is_first_surplus
        } else {
            let until = if network_unused { now } else { now + QUARANTINE };
            let is_earliest = state.resting.front().is_none_or(|(first, _)| until < *first);
            state.resting.push_back((until, slot));
            is_earliest
        };
        if wake_refiller {
            self.changed.notify_one();
        }
    }

    fn make_now(&self, mut state: MutexGuard<'_, SlotPoolState>) -> Result<Slot, SlotError> {
        let Some(number) = state.absent.pop_first() else {
            return self.replace_unused(state);
        };
        drop(state);
        self.make(number)
    }

    /// Takes the address of an unused slot of another tenant, because no other address is left.
    fn replace_unused(&self, mut state: MutexGuard<'_, SlotPoolState>) -> Result<Slot, SlotError> {
        let rested = state.resting.front().is_some_and(|(until, _)| *until <= Instant::now());
        let slot = if rested { state.resting.pop_front().map(|(_, slot)| slot) } else { state.ready.pop() };
        let Some(slot) = slot else { return Err(self.factory.no_address()) };
        drop(state);
        let Slot { number, group, .. } = slot;
        group.remove()?;
        self.make(number)
    }

    fn make(&self, number: u32) -> Result<Slot, SlotError> {
        self.factory.make(number).inspect_err(|_| {
            self.lock().absent.insert(number);
        })
    }

    /// Returns whether less than a quarter of the descriptors is left. That rest is reserved for launches and cleaning up.
    pub fn is_short_of_fds(&self) -> bool {
        open_files(self.factory.networks.host_namespace()).is_none_or(|open| open > open_files_limit() / 4 * 3)
    }
}

fn open_files_limit() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(limit, _)| limit)
}

/// Returns how many descriptors this process has open. Before Linux 6.2 that is estimated by the number that the next one would get,
/// which is too low for a moment whenever others were closed.
fn open_files(any: BorrowedFd<'_>) -> Option<u64> {
    match rustix::fs::stat("/proc/self/fd").ok()?.st_size {
        0 => rustix::io::fcntl_dupfd_cloexec(any, 0).ok().map(|next| next.as_raw_fd() as u64),
        count => u64::try_from(count).ok(),
    }
}
