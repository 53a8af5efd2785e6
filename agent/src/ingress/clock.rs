//! The agent's clock at the start of the ingress, plus the time since then. The agent computes ages from these times.

use std::time::Duration;

use bellows_agent_core::{Millis, Timestamp};

use crate::clock::Clock;

#[derive(Debug, Clone, Copy)]
pub(crate) struct IngressClock {
    started: std::time::Instant,
    started_at: Timestamp,
}

impl IngressClock {
    pub(crate) fn start() -> Self {
        Self { started: std::time::Instant::now(), started_at: Clock::start().now() }
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.started_at + Millis(u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    pub(crate) fn until(&self, at: Timestamp) -> Duration {
        Duration::from_millis(at.0.saturating_sub(self.now().0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn its_times_have_a_small_age_on_the_agents_clock() {
        let (agent, refused_at) = (Clock::start(), IngressClock::start().now());
        assert!(agent.now() - refused_at < Millis(60_000));
    }
}
