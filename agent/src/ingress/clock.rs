//! Milliseconds since the ingress started. They never go back.

use std::time::Duration;

use bellows_agent_core::Timestamp;

#[derive(Debug, Clone, Copy)]
pub(crate) struct IngressClock(std::time::Instant);

impl IngressClock {
    pub(crate) fn start() -> Self {
        Self(std::time::Instant::now())
    }

    pub(crate) fn now(&self) -> Timestamp {
        Timestamp(u64::try_from(self.0.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    pub(crate) fn until(&self, at: Timestamp) -> Duration {
        Duration::from_millis(at.0.saturating_sub(self.now().0))
    }
}
