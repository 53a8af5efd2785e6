//! The process's clock: milliseconds since 1970 that never go back, even when the wall clock is changed.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bellows_types::time::Timestamp;

/// Reads the wall clock once, then the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    anchor: std::time::Instant,
    anchor_unix: Duration,
}

impl Clock {
    pub(crate) fn start() -> Self {
        let anchor_unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { anchor: std::time::Instant::now(), anchor_unix }
    }

    pub(crate) fn now(&self) -> Timestamp {
        let since_epoch = self.anchor_unix + self.anchor.elapsed();
        Timestamp(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
    }
}

/// Returns the system's time, which may jump. Certificates are checked against it.
pub(crate) fn wall_clock() -> Timestamp {
    Clock::start().now()
}
