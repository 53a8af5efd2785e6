//! Saves the files that only a stop can save, when the server shuts down and no leader is there to order that.

use std::mem;

use crate::core::AgentCore;
use crate::effect::Effect;
use crate::ids::ReplicaId;
use crate::replica::StopRequest;
use crate::report::Reason;
use crate::units::Timestamp;

impl AgentCore {
    /// Runs with each heartbeat: one stops a replica, and a later one has its volumes created.
    pub(crate) fn save_held_files(&mut self, now: Timestamp, shuts_down: bool) {
        self.held_files.retain(|id, _| self.replicas.contains_key(id));
        if !shuts_down || self.session.is_some() {
            return;
        }
        for id in Vec::from_iter(self.held_files.keys().copied()) {
            let replica = &self.replicas[&id];
            if !replica.is_live() {
                let volumes = self.held_files.get_mut(&id).map(mem::take).filter(|volumes| !volumes.is_empty());
                let volumes = volumes.filter(|_| self.holder_of_files(replica.app) == Some(id));
                self.effects.extend(volumes.map(|volumes| Effect::CreateVolumes { replica: id, volumes }));
            } else if replica.desired.stop.is_none() {
                let reason = Reason::new("drain_deadline", "its server shuts down, and only a stop saves its files");
                self.begin_stop(
                    now,
                    id,
                    replica.desired.last_order,
                    StopRequest::at_once(replica.spec.stop_grace, reason),
                );
            }
        }
    }

    /// Returns the replicas whose files a leader has had held, and whether the core has yet to stop one or to order its volumes.
    pub fn held_replicas(&self) -> impl Iterator<Item = (ReplicaId, bool)> {
        let is_live = |id| self.replicas.get(id).is_some_and(|replica| replica.is_live());
        self.held_files.iter().map(move |(id, volumes)| (*id, is_live(id) || !volumes.is_empty()))
    }
}
