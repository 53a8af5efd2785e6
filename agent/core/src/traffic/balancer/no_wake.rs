//! Requests that match a route's `no_wake`. They use a replica that is awake, and count as no demand.

use super::{AppBalancer, DeclineReason, Dequeued, RequestOutcome};
use crate::ids::ReplicaId;
use crate::traffic::affinity::Lane;
use crate::units::Timestamp;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoWakeDecision {
    /// It is counted in this replica until `no_wake_done` is called.
    Forward(ReplicaId),
    /// The ingress answers it.
    Asleep,
    /// The app should have a replica, but none takes the request. It waits like any other, so that a monitor notices an outage.
    Ordinary,
}

impl AppBalancer {
    /// `declined` are the replicas that have declined it.
    pub fn arrive_without_wake(&mut self, now: Timestamp, declined: &[ReplicaId]) -> NoWakeDecision {
        let may_forward = self.queue.len() == 0 && declined.len() < super::MAX_ATTEMPTS;
        let chosen = self.choose(now, Lane::Any, self.policy.limit, declined).filter(|_| may_forward);
        match chosen.and_then(|replica| self.backends.get_mut(&replica)) {
            Some(backend) => {
                backend.own_requests += 1;
                self.meter.no_wake += 1;
                NoWakeDecision::Forward(backend.replica)
            }
            None if self.app.as_ref().is_some_and(|app| app.asleep) => NoWakeDecision::Asleep,
            None => NoWakeDecision::Ordinary,
        }
    }

    pub fn no_wake_done(&mut self, now: Timestamp, replica: ReplicaId, outcome: RequestOutcome) -> Vec<Dequeued> {
        self.meter.no_wake = self.meter.no_wake.saturating_sub(1);
        self.admitted_done(now, replica, outcome)
    }

    /// Comes before `no_wake_done`.
    pub fn no_wake_declined(&mut self, now: Timestamp, replica: ReplicaId, reason: DeclineReason) {
        if let Some(backend) = self.backends.get_mut(&replica) {
            backend.declined(now, reason);
        }
    }
}
