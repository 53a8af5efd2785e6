//! Frees memory when the node runs short of it: ends standby replicas, and then restarts replicas of tenants above their quotas.
//!
//! Serving replicas may use more than they reserve, and so may other programs on the server. The kernel takes memory from standby replicas
//! only if there is free swap. Otherwise it drops the code of all programs again and again, and at last kills one without a stop signal.

use std::cmp::Reverse;

use bellows_types::reason::{MEMORY_QUOTA_REMEDY, ROOM};
use bellows_types::report::memory_pressure_threshold;

use crate::core::AgentCore;
use crate::ids::ReplicaId;
use crate::replica::{ManagedReplica, Phase};
use crate::report::NodeUsage;
use crate::standby::Stage;
use crate::units::{Bytes, Millis, Timestamp};

/// A smaller replica is not ended. A complete swap-out leaves about as much.
const WORTH_ENDING: Bytes = Bytes(4 << 20);

/// The smallest is ended first. Compared field by field: their order is the policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PressureRank {
    keeps_data: bool,
    has_started: bool,
    memory: Reverse<Bytes>,
    id: ReplicaId,
}

impl AgentCore {
    pub(crate) fn relieve_memory_pressure(&mut self, now: Timestamp, load: &NodeUsage) {
        // An old reading may include replicas that have ended since.
        let Some(capacity) = self.config.capacity.filter(|_| load.age == Millis(0)) else { return };
        let excess = load.used.memory - memory_pressure_threshold(capacity.memory);
        for id in self.pressure_victims(excess) {
            let text = format!(
                "it was in standby, and its node ran short of memory ({} of {} used); add memory there, or swap if it has none free",
                load.used.memory, capacity.memory
            );
            self.end_by_itself(now, id, ROOM, &text);
        }
        if excess > Bytes(0) {
            let usage = format!("{} of {} used", load.used.memory, capacity.memory);
            self.kill_above_quota(now, excess, &usage);
        }
    }

    /// Kills without a stop signal, like the kernel: the neighbours would stall for the whole grace period. The attempt counts as crashed.
    fn kill_above_quota(&mut self, now: Timestamp, excess: Bytes, usage: &str) {
        let is_freeing = |one: &&ManagedReplica| one.has_process() && (one.is_freeing_memory() || one.is_killed());
        let freeing = self.replicas.values().filter(is_freeing);
        let mut excess = freeing.fold(excess, |rest, replica| rest - replica.observed.activity.needed_memory());
        for id in self.above_reservation() {
            let is_victim = excess > Bytes(0) && self.replicas.get(&id).is_some_and(|one| self.may_kill_for_quota(one));
            let Some(replica) = self.replicas.get_mut(&id).filter(|_| is_victim) else { continue };
            let (needed, reserved) = (replica.observed.activity.needed_memory(), replica.spec.resources.memory);
            excess = excess - needed;
            replica.observed.memory.eviction = Some(format!(
                "its node ran short of memory ({usage}) while it used {needed}, reserved {reserved}, and its tenant was above its \
                 memory quota; {MEMORY_QUOTA_REMEDY}"
            ));
            replica.observed.probes.cancel();
            replica.observed.phase = Phase::Stopping { kill_at: now, killed: false };
            self.mark_changed(id);
        }
    }

    /// A tenant that is alone on the node harms no other.
    fn may_kill_for_quota(&self, replica: &ManagedReplica) -> bool {
        let tenant = &replica.spec.memory.tenant;
        self.tenant_limits.of(tenant).is_above_memory
            && !replica.is_standby()
            && !replica.is_killed()
            && self.replicas.values().any(|other| other.is_live() && other.spec.memory.tenant != *tenant)
    }

    /// While no replica is in service, the margin is only kept for the next wake. That is not worth a start, a replica with a volume,
    /// or the node's only replica.
    fn pressure_victims(&self, excess: Bytes) -> Vec<ReplicaId> {
        let running = || self.replicas.values().filter(|replica| replica.has_process());
        if excess == Bytes(0) || running().count() < 2 {
            return Vec::new();
        }
        let is_serving = !running().all(ManagedReplica::is_standby);
        // A start in the background may still move its memory to swap.
        let freeing = running().filter(|replica| replica.is_freeing_memory() || !(is_serving || replica.is_asleep()));
        let mut excess = freeing.fold(excess, |rest, replica| rest - replica.observed.activity.used().memory);
        let mut ranks: Vec<_> = running().filter_map(|replica| replica.pressure_rank(is_serving)).collect();
        ranks.sort();
        let mut victims = Vec::new();
        for PressureRank { memory: Reverse(memory), id, .. } in ranks {
            if excess == Bytes(0) {
                break;
            }
            excess = excess - memory;
            victims.push(id);
        }
        victims
    }
}

impl ManagedReplica {
    fn is_killed(&self) -> bool {
        matches!(self.observed.phase, Phase::Stopping { killed: true, .. })
    }

    fn is_freeing_memory(&self) -> bool {
        self.stage() == Some(Stage::SwappingOut) || (self.is_standby() && self.desired.stop.is_some())
    }

    /// Returns `None` for a replica that is mostly in swap: its shutdown would read back more than its end frees.
    fn pressure_rank(&self, is_node_serving: bool) -> Option<PressureRank> {
        let is_unused = self.desired.stop.is_none() && !self.waits_for_room() && !self.has_work_in_standby();
        let standby = self.standby.as_ref().filter(|_| is_unused)?;
        let memory = match standby.stage {
            Stage::Starting { .. } => self.observed.activity.needed_memory(),
            Stage::SwappedOut(swapped) if swapped.is_mostly_resident(standby.awake_memory) => swapped.memory,
            _ => return None,
        };
        let (keeps_data, has_started) = (standby.terms.keeps_data, self.is_asleep());
        let may_end = is_node_serving || (has_started && !keeps_data);
        (may_end && memory >= WORTH_ENDING).then_some(PressureRank {
            keeps_data,
            has_started,
            memory: Reverse(memory),
            id: self.id,
        })
    }
}
