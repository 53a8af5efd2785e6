//! The Unix time at the start of the ingress, plus the time since then. The agent computes ages from these times.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bellows_agent_core::{Millis, Timestamp};

#[derive(Debug, Clone, Copy)]
pub(crate) struct IngressClock {
    started: std::time::Instant,
    started_at: Timestamp,
}

impl IngressClock {
    pub(crate) fn start() -> Self {
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let started_at = Timestamp(u64::try_from(unix.as_millis()).unwrap_or(u64::MAX));
        Self { started: std::time::Instant::now(), started_at }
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

    /// The agent's clock starts from the wall clock, too.
    #[test]
    fn its_times_have_a_small_age_on_the_wall_clock() {
        let refused_at = IngressClock::start().now();
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock after 1970").as_millis();
        assert!(unix.abs_diff(refused_at.0.into()) < 60_000);
    }
}
