//! Users run commands in standby replicas, during their swap-out and after it.

use bellows_agent_core as agent;

use super::StandbyEvent;
use crate::chaos::event::{Attempt, ServerIndex};
use crate::chaos::simulation::Simulation;

impl Simulation {
    /// Call when a replica leaves service.
    pub(super) fn draw_command(&mut self, server: ServerIndex, attempt: Attempt) {
        if self.standby.is_drawn && self.faults_active() && self.standby.command_random.permille(100) {
            let delay = self.standby.command_random.between(1, 1_000);
            self.schedule_standby_event(server, delay, attempt, StandbyEvent::CommandStarts);
        }
    }

    pub(super) fn start_command(&mut self, server: ServerIndex, attempt: Attempt) {
        if self.standby_of(server, attempt).is_frozen {
            self.counts.count("commands in frozen replicas");
        }
        self.agent(server, [agent::Input::CommandStarted { replica: attempt.0, attempt: attempt.1 }]);
        let length = self.standby.command_random.between(1, 30_000);
        self.schedule_standby_event(server, length, attempt, StandbyEvent::CommandEnds);
    }

    pub(super) fn end_command(&mut self, server: ServerIndex, attempt: Attempt) {
        let is_frozen = self.servers[server].agent.is_some() && self.standby_of(server, attempt).is_frozen;
        self.invariants.require(!is_frozen, 56, || format!("{} is frozen while a command runs in it", attempt.0));
        self.agent(server, [agent::Input::CommandEnded { replica: attempt.0, attempt: attempt.1 }]);
    }
}
