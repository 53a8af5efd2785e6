//! Backups of the cluster, and their restore as `bellows restore` does it: a new group whose log starts with the backup.

use bellows_agent_core::Record;
use bellows_core::limits::incarnation_step;
use bellows_core::model::Model;
use bellows_core::model::group::GroupState;
use bellows_core::model::volumes::REPLACED_DATA_KEPT;
use bellows_member::{HardState, MemberId, MemoryLog, Persist, Snapshot};

use crate::chaos::controller::index_to_bytes;
use crate::chaos::event::SimulationEvent;
use crate::chaos::simulation::{CONTROLLERS, Simulation};

impl Simulation {
    pub(super) fn back_up_cluster(&mut self) {
        let model = self.leader_view().map(|view| view.model.clone());
        self.data.cluster_backups.extend(model);
    }

    pub(super) fn restore_cluster(&mut self) {
        let backups = &self.data.cluster_backups;
        let Some(mut model) = backups.get(self.data.random.below(backups.len() as u64) as usize).cloned() else {
            return;
        };
        model.group = GroupState::default();
        model.incarnation += incarnation_step(self.data.random.below(u64::MAX));
        // One restore in a thousand draws an incarnation again. The scenario `restore` covers that.
        if !self.data.used_incarnations.insert(model.incarnation) {
            return;
        }
        self.counts.count("cluster backups restored");
        self.event_log.note(self.now, "the cluster is restored", model.incarnation, 0);
        let disk = restored_disk(self.models.len());
        self.models.push(model);
        self.raft_group += 1;
        self.invariants.log_replaced();
        for controller in 0..CONTROLLERS {
            self.crash_controller(controller);
            (self.controllers[controller].id, self.controllers[controller].disk) =
                (MemberId(controller as u64 + 1), disk.clone());
            let delay = self.data.random.between(500, 3_000);
            self.schedule_in(delay, SimulationEvent::ControllerStart { controller });
        }
    }

    /// Restarts the leader with a later date, so that replaced data expires and deadlines pass.
    pub(super) fn let_a_day_pass(&mut self) {
        let Some(controller) = self.leader() else { return };
        self.counts.count("days passed");
        self.crash_controller(controller);
        self.days += 1;
        self.schedule_in(500, SimulationEvent::ControllerStart { controller });
    }

    /// Returns how far the date has been moved.
    pub(crate) fn skipped_time(&self) -> u64 {
        self.days * (REPLACED_DATA_KEPT.0 + 1)
    }

    /// Returns false if a clock was ahead at an earlier restore. Then the cluster must get no further members until its nodes are back.
    pub(crate) fn is_latest_by_clock(&self, model: &Model) -> bool {
        let is_ahead = |record: &Record| matches!(record, Record::Fence(obeyed) if obeyed.fence.incarnation > model.incarnation && obeyed.restored_unix_ms >= model.restored_at.0);
        !self.servers.iter().flat_map(|server| &server.journal).any(is_ahead)
    }
}

fn restored_disk(model: usize) -> MemoryLog {
    let mut snapshot = Snapshot { data: index_to_bytes(model).into(), ..Snapshot::default() };
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term) = (1, 1);
    metadata.mut_conf_state().voters = (1..=CONTROLLERS as u64).collect();
    let hard_state = Some(HardState { term: 1, commit: 1, ..HardState::default() });
    let mut disk = MemoryLog::new();
    disk.write(&Persist { install: Some(snapshot), hard_state, ..Persist::default() });
    disk.sync_up_to(0);
    disk
}
