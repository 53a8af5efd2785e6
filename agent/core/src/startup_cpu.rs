//! Start-up CPU: a replica may use idle CPU beyond its limit until it has started.
//!
//! It has started when it answers a request, or is ready by an HTTP or exec check. A listening port shows less, because many servers
//! listen before they load the app. Deadlines cover replicas that never answer.

use crate::core::AgentCore;
use crate::effect::Effect;
use crate::ids::ReplicaId;
use crate::replica::ManagedReplica;
use crate::units::Timestamp;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartupCpu {
    Until(Timestamp),
    EndedAt(Timestamp),
}

impl StartupCpu {
    /// Moves the deadline to `now`. Returns false if start-up CPU has ended already.
    pub(crate) fn expire(&mut self, now: Timestamp) -> bool {
        let Self::Until(deadline) = self else { return false };
        *deadline = now;
        true
    }

    /// Returns whether the replica had start-up CPU at some time after `since`.
    pub(crate) fn applied_after(self, since: Timestamp) -> bool {
        match self {
            Self::Until(_) => true,
            Self::EndedAt(ended) => since < ended,
        }
    }
}

impl AgentCore {
    pub(crate) fn answered(&mut self, now: Timestamp, id: ReplicaId, attempt: u32) {
        let Some(replica) = self.live_attempt(id, attempt) else { return };
        replica.observed.unanswered = false;
        if replica.observed.startup_cpu.expire(now) {
            self.touched.insert(id);
        }
    }

    /// Moves the deadline forward when the replica is ready, and applies the limit when the deadline has come.
    pub(crate) fn limit_cpu_if_started(&mut self, now: Timestamp, id: ReplicaId) {
        let Some(replica) = self.replicas.get(&id).filter(|replica| replica.has_process()) else { return };
        let StartupCpu::Until(deadline) = replica.observed.startup_cpu else { return };
        let deadline = if replica.is_ready() { deadline.min(self.deadline_when_ready(now, replica)) } else { deadline };
        let deadline = deadline.max(replica.recovers_until());
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        if now < deadline {
            replica.observed.startup_cpu = StartupCpu::Until(deadline);
            self.timers.insert((deadline, id));
        } else {
            replica.observed.startup_cpu = StartupCpu::EndedAt(now);
            let (attempt, is_borrowed) = (replica.observed.attempt, replica.observed.borrows_cpu);
            self.effects.push(Effect::LimitCpu { replica: id, attempt, is_borrowed });
        }
    }

    fn deadline_when_ready(&self, now: Timestamp, replica: &ManagedReplica) -> Timestamp {
        match replica.spec.ready_port {
            _ if replica.spec.health.needs_an_answer() => now,
            Some(_) => now + self.config.startup_cpu_after_ready,
            None => now + self.config.worker_startup_cpu,
        }
    }
}
