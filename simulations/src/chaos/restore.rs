//! Restores all controllers from the same older copy of their disks, again and again. The ids of replicas must stay unique.

use super::client_workload::{RequestTarget, spec_of};
use super::event::SimulationEvent;
use super::simulation::Simulation;
use bellows_core::input::Request;
use bellows_core::view::settled::Settled;
use bellows_member::MemoryLog;

/// What shows that the state is a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreEvidence {
    /// Each controller notices that its directory is a copy.
    Directory,
    /// The agents have obeyed leaders that the copy does not know.
    Agents,
}

/// An app without placement rules.
const SLOT: usize = 0;
/// Each round declares this many more replicas than the one before.
const REPLICAS: u32 = 3;
const ROUNDS: u32 = 3;

const CHECK_INTERVAL_MS: u64 = 500;
/// Enough for all rounds.
const TIME_LIMIT_MS: u64 = 600_000;
/// No message from before the restore arrives later.
const DOWNTIME_MS: u64 = 5_000;

pub(crate) struct RestoreProgress {
    evidence: RestoreEvidence,
    copies: Vec<MemoryLog>,
    round: u32,
}

impl RestoreProgress {
    pub(crate) fn new(evidence: RestoreEvidence) -> Self {
        Self { evidence, copies: Vec::new(), round: 0 }
    }
}

impl Simulation {
    /// Starts the next round when the replicas of the current one are ready.
    pub(crate) fn check_restore(&mut self) {
        self.schedule_in(CHECK_INTERVAL_MS, SimulationEvent::CheckRestore);
        self.invariants
            .require(self.now < TIME_LIMIT_MS, 17, || "the declared replicas did not become ready".to_owned());
        let joined = self.servers.iter().all(|server| server.node.is_some());
        let Some(restore) = self.restore.as_mut().filter(|_| joined && self.clients.open.is_empty()) else { return };
        let (round, wanted) = (restore.round, restore.round * REPLICAS);
        if restore.copies.is_empty() {
            restore.copies = self.controllers.iter().map(|controller| controller.disk.clone()).collect();
        } else if self.clients.declared[SLOT].is_none() && round > 0 {
            return self.declare(wanted);
        } else if round > 0 && !self.is_settled() {
            return;
        }
        match round {
            0 => self.begin_round(),
            ROUNDS => self.done = true,
            _ => self.restore_controllers(),
        }
    }

    fn begin_round(&mut self) {
        if let Some(restore) = &mut self.restore {
            restore.round += 1;
        }
    }

    fn declare(&mut self, replicas: u32) {
        self.request(RequestTarget::App(SLOT), Request::apply([spec_of(SLOT, 1, replicas)]));
    }

    /// The replicas of earlier rounds keep running as orphans.
    fn is_settled(&self) -> bool {
        let Some((leader, declared)) = self.leader().zip(self.clients.declared[SLOT].as_ref()) else { return false };
        let core = &self.controllers[leader].core;
        let generation = core.model().apps.get(&declared.app).map(|app| app.generation);
        generation.is_some_and(|generation| core.view().settled(declared.app, generation) == Settled::Yes)
    }

    fn restore_controllers(&mut self) {
        let Some(restore) = &self.restore else { return };
        let (copies, copied) = (restore.copies.clone(), restore.evidence == RestoreEvidence::Directory);
        self.event_log.note(self.now, "controllers are restored", u64::from(restore.round), 0);
        for (controller, disk) in copies.into_iter().enumerate() {
            self.crash_controller(controller);
            self.controllers[controller].disk = disk;
            self.controllers[controller].restored = copied;
            self.schedule_in(DOWNTIME_MS, SimulationEvent::ControllerStart { controller });
        }
        // What was acknowledged after the copy is lost.
        self.clients.declared[SLOT] = None;
        self.invariants.log_replaced();
        self.begin_round();
    }
}
