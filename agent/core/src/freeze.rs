//! Freezing and thawing on a user's request. By default only a parked replica is frozen, because no client waits for it.
//!
//! A freeze lasts until the user thaws the replica, an order unparks or stops it, or the agent restarts. None of these waits for the user.

use crate::core::AgentCore;
use crate::effect::Effect;
use crate::ids::ReplicaId;
use crate::replica::{ManagedReplica, Phase};

impl AgentCore {
    pub(crate) fn freeze(&mut self, id: ReplicaId, frozen: bool, force: bool, request: u64) {
        let rejection = match self.replicas.get(&id) {
            None => Some(format!("replica {id} is not known on this node: it no longer runs, or never ran here")),
            Some(replica) => rejection(replica, frozen, force),
        };
        if let Some(message) = rejection {
            return self.effects.push(Effect::RejectFreeze { request, message });
        }
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        replica.observed.frozen = frozen;
        let attempt = replica.observed.attempt;
        self.effects.push(Effect::Freeze { replica: id, attempt, frozen, request });
        self.touched.insert(id);
    }
}

fn rejection(replica: &ManagedReplica, frozen: bool, force: bool) -> Option<String> {
    let id = replica.id;
    if replica.observed.phase != Phase::Running || replica.desired.stop.is_some() {
        let lifecycle = format!("{:?}", replica.lifecycle()).to_lowercase();
        return Some(format!("replica {id} is {lifecycle}: only a running one can be frozen or thawed"));
    }
    if replica.is_standby() {
        return Some(format!(
            "replica {id} is in standby: `policy.standby_mode` decides whether it is frozen, and a request wakes it"
        ));
    }
    if frozen && !replica.desired.parked && !force {
        return Some(format!(
            "replica {id} is in rotation, and its clients would wait until it is thawed: only parked replicas, which get no new requests, are frozen without --force"
        ));
    }
    None
}
