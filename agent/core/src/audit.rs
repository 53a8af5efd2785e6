//! Records what a replica and its peers on this node were doing when it was stopped, so that the choice can be judged later.

use crate::core::AgentCore;
use crate::ids::{AppId, ReplicaId};
use crate::replica::{ManagedReplica, Phase};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VictimAudit {
    pub app: AppId,
    /// `None` when it was idle.
    pub busy_reason: Option<String>,
    /// Other replicas of the app on this node that were running and idle, parked ones included.
    pub idle_peers: u32,
}

impl AgentCore {
    /// Returns `None` for a replica that is not known on this node.
    ///
    /// `requests` is the ingress's count at this moment. The core's own count may be older than the one that decided the stop.
    pub fn audit_victim(&self, id: ReplicaId, requests: u32) -> Option<VictimAudit> {
        let victim = self.replicas.get(&id)?;
        let is_idle_peer = |other: &&ManagedReplica| {
            let running = other.desired.stop.is_none() && !other.is_standby() && other.observed.phase == Phase::Running;
            other.id != id && other.app == victim.app && running && other.observed.activity.busy_reason().is_none()
        };
        let idle_peers = u32::try_from(self.replicas.values().filter(is_idle_peer).count()).unwrap_or(u32::MAX);
        let busy_reason = victim.busy_reason(requests);
        Some(VictimAudit { app: victim.app, busy_reason, idle_peers })
    }
}
