//! A node is lost while its replica goes on writing. The operator restores the volume elsewhere, and then the node returns.

use bellows_types::NodeId;

use super::DataEvent;
use crate::chaos::event::{ServerIndex, SimulationEvent};
use crate::chaos::simulation::Simulation;

const LOOK_INTERVAL_MS: u64 = 1_000;
/// The node returns after this time even if other faults have prevented the restore.
const MAX_ABSENCE_MS: u64 = 60_000;
const BUSY_AFTER_RETURN_MS: u64 = 30_000;

#[derive(Clone, Debug)]
pub(crate) struct LostNode {
    server: ServerIndex,
    node: NodeId,
    key: String,
    returns_at: u64,
}

impl Simulation {
    pub(super) fn lose_volume_node(&mut self) {
        let writers = self.writers();
        let Some(writer) = writers.get(self.data.random.below(writers.len() as u64) as usize) else { return };
        let (server, key) = (writer.server, writer.key.clone());
        let Some(node) = self.servers[server].node else { return };
        let returns_at = self.now + self.data.random.between(10_000, MAX_ABSENCE_MS);
        // Its clients go on using it, so a leader that only looks for the idle replica would stop the other one.
        let runtime = &mut self.servers[server].runtime;
        runtime.running().into_iter().for_each(|attempt| runtime.set_busy(attempt, returns_at + BUSY_AFTER_RETURN_MS));
        self.fail_agent_process(server, returns_at - self.now);
        self.watch_lost_node(LostNode { server, node, key, returns_at });
    }

    pub(super) fn watch_lost_node(&mut self, lost: LostNode) {
        if !self.faults_active() || self.now >= lost.returns_at {
            return;
        }
        if let Some(view) = self.leader_view() {
            let Some(record) = view.model.volumes.get(&lost.key) else { return };
            if record.node != lost.node {
                let delay = self.data.random.between(1, 5_000);
                return self.schedule_in(delay, SimulationEvent::AgentStart { server: lost.server });
            }
            if view.is_gone(lost.node) && view.model.operation_on(&lost.key).is_none() {
                self.restore_volume(lost.key.clone());
            }
        }
        self.schedule_data_event(LOOK_INTERVAL_MS, DataEvent::WatchLostNode(lost));
    }
}
