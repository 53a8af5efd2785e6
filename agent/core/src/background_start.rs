//! Starts in the background that are slow, or that will never succeed.
//!
//! They get little CPU, so they take longer than health checks allow. They also begin at times when no client would have asked, for
//! example while the app's database is down. Many servers then keep running without ever becoming ready.

use crate::core::AgentCore;
use crate::ids::ReplicaId;
use crate::replica::{ManagedReplica, Phase};
use crate::report::Activity;
use crate::standby::Stage;
use crate::units::{CpuMilli, Millis, Timestamp};

/// A start that uses less probably hangs. It is far below the idle threshold, because the start may get little CPU.
const LEAST_LOADING_CPU: CpuMilli = CpuMilli(2);
/// After this time, a start is ended if it fails its health checks or has stalled.
const SLOWEST_START: Millis = Millis(300_000);
/// A start has stalled when it is idle and not ready for this long, beyond the initial delays of its checks.
const STALLED_AFTER: Millis = Millis(10_000);

impl AgentCore {
    /// Ends a stalled start that is needed, or is too old. Returns whether it did. A new start is never slower than one without standby.
    pub(crate) fn end_if_stalled(&mut self, now: Timestamp, id: ReplicaId, is_needed: bool) -> bool {
        let is_due =
            |replica: &ManagedReplica| replica.has_stalled(now) && (is_needed || replica.is_start_overdue(now));
        // Only a leader starts the replacement.
        let ends = self.session.is_some() && self.replicas.get(&id).is_some_and(is_due);
        if ends {
            self.end_standby(now, id, "unready", "it started in the background, and became idle without getting ready");
        }
        ends
    }
}

impl ManagedReplica {
    pub(crate) fn is_loading_in_background(&self, now: Timestamp) -> bool {
        let makes_progress = self.observed.activity.used().cpu >= LEAST_LOADING_CPU;
        self.starts_in_background() && makes_progress && !self.is_start_overdue(now)
    }

    fn starts_in_background(&self) -> bool {
        matches!(self.stage(), Some(Stage::Starting { .. })) && self.observed.phase == Phase::Running
    }

    fn is_start_overdue(&self, now: Timestamp) -> bool {
        self.observed.started_at + SLOWEST_START <= now
    }

    fn has_stalled(&self, now: Timestamp) -> bool {
        let Activity::Idle { duration } = self.observed.activity.activity(now) else { return false };
        let checks = self.spec.health.startup.iter().chain(&self.spec.health.readiness);
        let first_checked =
            self.observed.started_at + checks.map(|check| check.initial_delay).max().unwrap_or_default();
        let is_silent = duration.min(now - first_checked) >= STALLED_AFTER;
        self.starts_in_background() && self.desired.stop.is_none() && !self.is_ready() && is_silent
    }
}
