//! Requests that wait until the agent has woken a standby replica of this node.

use std::time::Duration;

use bellows_agent_core::ReplicaId;
use bellows_agent_core::traffic::{DeclineReason, WAKE_TIMEOUT};
use tokio::sync::oneshot;

use super::app::AppIngress;
use super::app_state::AppState;

impl AppIngress {
    /// Waits until the agent reports this attempt as awake. Fails after `WAKE_TIMEOUT`, or when the attempt is no longer ready.
    pub(crate) async fn until_awake(&self, replica: ReplicaId, attempt: u32) -> Result<(), DeclineReason> {
        let awake = async {
            loop {
                let report = {
                    let mut state = self.lock();
                    let is_current = state.is_current_attempt(replica, attempt);
                    if !is_current || !state.balancer.awaits_wake(replica) {
                        return is_current && state.balancer.is_awake(replica);
                    }
                    state.next_report(replica)
                };
                drop(report.await);
            }
        };
        match tokio::time::timeout(Duration::from_millis(WAKE_TIMEOUT.0), awake).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(DeclineReason::NotWoken),
        }
    }
}

impl AppState {
    /// Returns a receiver that is ready after the agent's next report about the replica.
    fn next_report(&mut self, replica: ReplicaId) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let waiters = self.wake_waiters.entry(replica).or_default();
        if waiters.len() == waiters.capacity() {
            waiters.retain(|sender| !sender.is_closed());
        }
        waiters.push(sender);
        receiver
    }
}
