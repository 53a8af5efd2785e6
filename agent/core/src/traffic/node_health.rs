//! Whether a load balancer should send requests to this node.

use crate::units::{Millis, Timestamp};

/// Without its agent, an ingress learns of no new replicas and wakes no app. A restart or an upgrade takes far less time than this.
const MAX_AGENT_ABSENCE: Millis = Millis(60_000);

/// A missing controller is no part of it: all nodes would fail at once, although they serve.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeHealth {
    pub has_routes: bool,
    pub is_draining: bool,
    pub agent_absent_since: Option<Timestamp>,
}

impl NodeHealth {
    /// Returns why the node should get no requests.
    pub fn problem(&self, now: Timestamp) -> Option<&'static str> {
        if self.is_draining {
            return Some("the node is being drained");
        }
        if !self.has_routes {
            return Some("the node has not received its routes from a controller yet");
        }
        let is_abandoned = self.agent_absent_since.is_some_and(|since| now - since > MAX_AGENT_ABSENCE);
        is_abandoned.then_some("the node's agent has not run for more than a minute")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_absence_of_the_agent_counts() {
        let health = NodeHealth { has_routes: true, is_draining: false, agent_absent_since: Some(Timestamp(1_000)) };
        assert_eq!(health.problem(Timestamp(60_000)), None);
        assert!(health.problem(Timestamp(62_000)).is_some());
        assert!(NodeHealth { is_draining: true, ..health }.problem(Timestamp(1_000)).is_some());
        assert!(NodeHealth::default().problem(Timestamp(0)).is_some());
    }
}
