//! An app's first replica may start on a node whose CPU is reserved. The leader orders that. Without a leader, the
//! agent decides it for queued requests.
//!
//! Once it has started, the replica has the lowest CPU weight until the reservations fit again. So it gets only CPU
//! time that the other replicas do not use.

use crate::core::AgentCore;
use crate::effect::Effect;
use crate::ids::AppId;
use crate::replica::ManagedReplica;
use crate::startup_cpu::StartupCpu;
use crate::units::{CpuMilli, Resources};

/// Returns the resources that must be free for a replica that borrows its CPU.
pub(crate) fn without_cpu(resources: Resources) -> Resources {
    Resources { cpu: CpuMilli(0), ..resources }
}

impl AgentCore {
    pub(crate) fn may_borrow_without_leader(&self, app: AppId) -> bool {
        let serves = |replica: &ManagedReplica| replica.app == app && replica.is_live() && !replica.is_standby();
        self.session.is_none() && !self.replicas.values().any(serves)
    }

    /// Gives the borrowers their declared weight when the reservations fit. Call it with each heartbeat.
    pub(crate) fn end_borrowing_if_fitting(&mut self) {
        let is_borrower = |replica: &ManagedReplica| replica.observed.borrows_cpu;
        if !self.replicas.values().any(is_borrower) {
            return;
        }
        let fits = self.config.capacity.is_none_or(|capacity| self.sum(ManagedReplica::occupied).cpu <= capacity.cpu);
        for replica in self.replicas.values_mut().filter(|replica| fits && is_borrower(replica)) {
            let observed = &mut replica.observed;
            observed.borrows_cpu = false;
            let (attempt, is_limited) = (observed.attempt, matches!(observed.startup_cpu, StartupCpu::EndedAt(_)));
            if is_limited && replica.has_process() && !replica.is_standby() {
                self.effects.push(Effect::LimitCpu { replica: replica.id, attempt, is_borrowed: false });
            }
        }
    }
}
