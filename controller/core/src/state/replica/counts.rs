//! The sums over an app's replicas, which are kept up to date with each change of one.

use bellows_types::units::{Bytes, CpuMilli, Millis};
use serde::Serialize;

use super::ObservedReplica;
use crate::input::Activity;

/// Sums over an app's replicas; also what one replica adds to them. Orphans are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ReplicaCounts {
    /// Replicas of the serving revision that are not retiring.
    pub current: u32,
    pub current_ready: u32,
    /// Replicas to replace: of an older revision, or on a draining node.
    pub outdated: u32,
    pub outdated_ready: u32,
    /// Replicas that try a newer revision.
    pub trial: u32,
    /// Those of them that may get requests, and those that are also ready.
    pub canary: u32,
    pub canary_ready: u32,
    /// Replicas of abandoned trials that are not retiring yet.
    pub abandoned: u32,
    /// In standby or on their way there. They are in none of the counts above.
    pub standby: u32,
    /// Retiring, but not stopping yet.
    pub retiring: u32,
    pub stopping: u32,
    /// On lost nodes.
    pub lost: u32,
    /// On lost nodes, but presumed to run.
    pub held: u32,
    /// Ready when last heard, on nodes that are silent now.
    pub silent_ready: u32,
    /// Current replicas in their first start: they did not crash, and were not ready yet.
    pub starting: u32,
    /// Have been ready, and fail their readiness check while they are busy.
    pub overloaded: u32,
    /// Hold their busy mark, and are not stopping.
    pub marked: u32,
    /// Used by the `measured` replicas.
    pub used_cpu: CpuMilli,
    pub used_memory: Bytes,
    /// The same without reclaimable cache.
    pub needed_memory: Bytes,
    /// Replicas with a process that are not `measured` and not in standby, and the memory that they need.
    pub unproven: u32,
    pub unproven_memory: Bytes,
    /// Current replicas whose agents have measured them after a start in the background, and the memory that they needed.
    pub prepared: u32,
    pub prepared_memory: Bytes,
    /// Those that became ready less than `WARM_UP` ago, and their part of `used_cpu`.
    pub warming: u32,
    pub warming_cpu: CpuMilli,
    /// Those that became ready less than `JUST_STARTED` ago. Their requests may have waited for that.
    pub just_started: u32,
    /// Replicas whose current attempt has been ready. One that is too busy for its readiness check is still load.
    pub measured: u32,
    /// Requests in flight, also in retiring replicas.
    pub in_flight: u64,
}

/// Most programs need more CPU while they start than the requests would explain.
const WARM_UP: Millis = Millis(10_000);
const JUST_STARTED: Millis = Millis(3_000);

impl ReplicaCounts {
    /// Adds what a replica uses that has been ready.
    pub(super) fn use_of(&mut self, observed: &ObservedReplica) {
        (self.used_cpu, self.used_memory, self.measured) = (observed.used.cpu, observed.used.memory, 1);
        self.needed_memory = observed.needed_memory;
        self.overloaded = u32::from(!observed.ready && matches!(observed.activity, Activity::Busy { .. }));
        let ready_at = observed.ready_after.unwrap_or_default();
        self.just_started = u32::from(observed.running_for < ready_at + JUST_STARTED);
        if observed.running_for < ready_at + WARM_UP {
            (self.warming, self.warming_cpu) = (1, observed.used.cpu);
        }
    }

    pub fn replace(&mut self, before: &Self, after: &Self) {
        let each = |own: &mut u32, before: u32, after: u32| *own = *own + after - before;
        each(&mut self.current, before.current, after.current);
        each(&mut self.current_ready, before.current_ready, after.current_ready);
        each(&mut self.outdated, before.outdated, after.outdated);
        each(&mut self.outdated_ready, before.outdated_ready, after.outdated_ready);
        each(&mut self.trial, before.trial, after.trial);
        each(&mut self.canary, before.canary, after.canary);
        each(&mut self.canary_ready, before.canary_ready, after.canary_ready);
        each(&mut self.abandoned, before.abandoned, after.abandoned);
        each(&mut self.standby, before.standby, after.standby);
        each(&mut self.retiring, before.retiring, after.retiring);
        each(&mut self.stopping, before.stopping, after.stopping);
        each(&mut self.lost, before.lost, after.lost);
        each(&mut self.held, before.held, after.held);
        each(&mut self.silent_ready, before.silent_ready, after.silent_ready);
        each(&mut self.starting, before.starting, after.starting);
        each(&mut self.overloaded, before.overloaded, after.overloaded);
        each(&mut self.marked, before.marked, after.marked);
        each(&mut self.just_started, before.just_started, after.just_started);
        each(&mut self.warming, before.warming, after.warming);
        each(&mut self.measured, before.measured, after.measured);
        self.warming_cpu = self.warming_cpu + after.warming_cpu - before.warming_cpu;
        self.used_cpu = self.used_cpu + after.used_cpu - before.used_cpu;
        self.used_memory = self.used_memory + after.used_memory - before.used_memory;
        self.needed_memory = self.needed_memory + after.needed_memory - before.needed_memory;
        each(&mut self.unproven, before.unproven, after.unproven);
        self.unproven_memory = self.unproven_memory + after.unproven_memory - before.unproven_memory;
        each(&mut self.prepared, before.prepared, after.prepared);
        self.prepared_memory = self.prepared_memory + after.prepared_memory - before.prepared_memory;
        self.in_flight = self.in_flight + after.in_flight - before.in_flight;
    }

    /// Compares the numbers of replicas only, not measured use or requests.
    pub fn same_replicas(&self, other: &Self) -> bool {
        let strip = |counts: &Self| Self {
            used_cpu: CpuMilli(0),
            used_memory: Bytes(0),
            needed_memory: Bytes(0),
            unproven: 0,
            unproven_memory: Bytes(0),
            prepared: 0,
            prepared_memory: Bytes(0),
            warming: 0,
            marked: 0,
            just_started: 0,
            warming_cpu: CpuMilli(0),
            in_flight: 0,
            ..*counts
        };
        strip(self) == strip(other)
    }

    /// Returns the mean of the memory that the replicas need, so that one large replica does not count for all.
    ///
    /// Those that start count only if they raise it: they may not have loaded their data yet.
    pub fn memory_of_each(&self) -> Bytes {
        let mean = |sum: Bytes, replicas: u32| Bytes(sum.0.checked_div(replicas.into()).unwrap_or(0));
        let of_all = mean(self.needed_memory + self.unproven_memory, self.measured + self.unproven);
        mean(self.needed_memory, self.measured).max(of_all)
    }

    /// Returns the mean of the memory that replicas needed after their start in the background.
    pub fn memory_after_start(&self) -> Option<Bytes> {
        self.prepared_memory.0.checked_div(self.prepared.into()).map(Bytes)
    }

    /// Replicas that serve or are about to, of any revision.
    pub fn staying(&self) -> u32 {
        self.current + self.outdated
    }

    /// Replicas that take requests, of any revision.
    pub fn ready(&self) -> u32 {
        self.current_ready + self.outdated_ready + self.canary_ready
    }

    /// Replicas that will be gone when the current plan is done.
    pub fn leaving(&self) -> u32 {
        self.outdated + self.abandoned + self.retiring + self.stopping
    }

    /// Replicas on nodes that are not lost.
    pub fn alive(&self) -> u32 {
        self.current + self.trial + self.standby + self.leaving()
    }
}
