//! Commands that users run in a replica with `bellows exec` and `bellows cp`.
//!
//! A frozen standby replica is thawed while one runs. It is not woken, because the autoscaler would find it surplus and could stop it.

use bellows_types::app::StandbyMode;

use crate::core::AgentCore;
use crate::effect::Effect;
use crate::ids::ReplicaId;
use crate::replica::{ManagedReplica, Phase};
use crate::standby::{Stage, SwappedOut};

impl AgentCore {
    pub(crate) fn command_started(&mut self, id: ReplicaId, attempt: u32) {
        let Some(replica) = self.live_attempt(id, attempt) else { return };
        let was_frozen = replica.must_be_frozen();
        replica.observed.commands += 1;
        if !was_frozen {
            return;
        }
        let is_swapping_out = matches!(
            replica.stage(),
            Some(Stage::SwappingOut | Stage::SwappedOut(SwappedOut { is_repeating: true, .. }))
        );
        self.effects.push(Effect::Thaw { replica: id, attempt });
        // The thaw cancels it.
        if is_swapping_out {
            self.swap_out(id);
        }
    }

    pub(crate) fn command_ended(&mut self, id: ReplicaId, attempt: u32) {
        let Some(replica) = self.live_attempt(id, attempt) else { return };
        replica.observed.commands = replica.observed.commands.saturating_sub(1);
        if replica.must_be_frozen() {
            self.swap_out(id);
        }
    }
}

impl ManagedReplica {
    /// Returns the mode of its next swap-out.
    pub(crate) fn swap_out_mode(&self) -> StandbyMode {
        let standby = self.standby.as_ref().filter(|_| self.observed.commands == 0);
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
