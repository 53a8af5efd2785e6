//! Work in a standby replica: commands of `bellows exec` and `bellows cp`, and jobs under the busy mark.
//!
//! A frozen replica is thawed while it has any. It is not woken, because the autoscaler would find it surplus and could stop it.

use bellows_types::app::StandbyMode;

use crate::core::AgentCore;
use crate::effect::Effect;
use crate::ids::ReplicaId;
use crate::input::UsageCounters;
use crate::replica::{ManagedReplica, Phase};
use crate::standby::{Stage, SwappedOut};
use crate::units::Timestamp;

impl AgentCore {
    pub(crate) fn command_started(&mut self, id: ReplicaId, attempt: u32) {
        let Some(replica) = self.live_attempt(id, attempt) else { return };
        let was_frozen = replica.must_be_frozen();
        replica.observed.commands += 1;
        if was_frozen {
            self.thaw_in_standby(id, attempt);
        }
    }

    /// A job may have begun after the last sample before the freeze. It would never end, and keep the replica from being stopped.
    pub(crate) fn thaw_if_marked(&mut self, id: ReplicaId, counters: &UsageCounters) {
        let Some(replica) = self.replicas.get(&id).filter(|_| counters.frozen && counters.busy_mark) else { return };
        if replica.is_asleep() && !replica.observed.frozen {
            self.thaw_in_standby(id, replica.observed.attempt);
        }
    }

    fn thaw_in_standby(&mut self, id: ReplicaId, attempt: u32) {
        let Some(replica) = self.replicas.get(&id) else { return };
        let is_swapping_out = matches!(
            replica.stage(),
            Some(Stage::SwappingOut | Stage::SwappedOut(SwappedOut { is_repeating: true, .. }))
        );
        self.effects.push(Effect::Thaw { replica: id, attempt });
        // The thaw cancels it.
        if is_swapping_out && replica.observed.phase == Phase::Running {
            self.swap_out(id);
        }
    }

    pub(crate) fn command_ended(&mut self, now: Timestamp, id: ReplicaId, attempt: u32) {
        let Some(replica) = self.live_attempt(id, attempt) else { return };
        replica.observed.commands = replica.observed.commands.saturating_sub(1);
        replica.observed.command_ended_at = now;
        if replica.must_be_frozen() {
            self.swap_out(id);
        } else if replica.spec.once.is_some() {
            self.touched.insert(id);
        }
    }
}

impl ManagedReplica {
    /// Returns the mode of its next swap-out.
    pub(crate) fn swap_out_mode(&self) -> StandbyMode {
        let is_unused = self.observed.commands == 0 && !self.observed.activity.latest().busy_mark;
        let standby = self.standby.as_ref().filter(|_| is_unused);
        standby.map_or(StandbyMode::Running, |standby| standby.terms.mode)
    }

    /// Returns whether it does work that counts also in standby. An open shell that does nothing is no such work.
    pub(crate) fn has_work_in_standby(&self) -> bool {
        self.observed.activity.has_work() || self.has_busy_command()
    }

    pub(crate) fn has_busy_command(&self) -> bool {
        self.observed.commands > 0 && self.observed.activity.busy_reason().is_some()
    }

    fn must_be_frozen(&self) -> bool {
        self.is_asleep() && self.observed.phase == Phase::Running && self.swap_out_mode() == StandbyMode::Frozen
    }
}
