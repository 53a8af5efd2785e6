//! Starts in the background that are slow, or that will never succeed.
//!
//! They get little CPU, so they take longer than health checks allow. They also begin at times when no client would have asked, for
//! example while the app's database is down. Many servers then keep running without ever becoming ready.
//!
//! Such a start looks like one that waits for a migration, and ending that can damage data. So it is ended only after minutes. Until then,
//! the leader starts another replica for the requests.

use crate::core::AgentCore;
use crate::health::Check;
use crate::ids::ReplicaId;
use crate::replica::{ManagedReplica, Phase};
use crate::report::Activity;
use crate::standby::Stage;
use crate::units::{CpuMilli, Millis, Timestamp};

/// A start that uses less probably hangs. It is far below the idle threshold, because the start may get little CPU.
const LEAST_LOADING_CPU: CpuMilli = CpuMilli(2);
/// After this time, a start is ended if it fails its health checks or has stalled.
const SLOWEST_START: Millis = Millis(300_000);
/// A start that is overdue has stalled when it is idle for this long.
const STALLED_AFTER: Millis = Millis(10_000);

impl AgentCore {
    /// Call after a sample. Only a leader starts the replacement, so nothing is ended without one.
    pub(crate) fn end_if_stalled(&mut self, now: Timestamp, id: ReplicaId) {
        if self.session.is_some() && self.replicas.get(&id).is_some_and(|replica| replica.has_stalled(now)) {
            self.end_by_itself(
                now,
                id,
                "unready",
                "it started in the background, and became idle without getting ready",
            );
        }
    }

    /// Call when a replica that was woken during its start has become ready.
    pub(crate) fn finish_woken_start(&mut self, id: ReplicaId) {
        if let Some(Stage::Awake { is_unready, .. }) = self.standby_mut(id).map(|standby| &mut standby.stage) {
            *is_unready = false;
            self.standby_changed(id);
        }
    }
}

impl ManagedReplica {
    pub(crate) fn is_loading_in_background(&self, now: Timestamp) -> bool {
        self.starts_in_background() && self.uses_cpu_to_load() && now < self.observed.started_at + SLOWEST_START
    }

    pub(crate) fn is_woken_unready(&self) -> bool {
        matches!(self.stage(), Some(Stage::Awake { is_unready: true, .. }))
    }

    pub(crate) fn starts_in_background(&self) -> bool {
        matches!(self.stage(), Some(Stage::Starting { .. })) && self.observed.phase == Phase::Running
    }

    fn uses_cpu_to_load(&self) -> bool {
        self.observed.activity.used().cpu >= LEAST_LOADING_CPU
    }

    fn has_stalled(&self, now: Timestamp) -> bool {
        let is_unready = self.observed.phase == Phase::Running && self.desired.stop.is_none() && !self.is_ready();
        let Some(standby) = self.standby.as_deref().filter(|_| is_unready) else { return false };
        let is_suspect = match standby.stage {
            // Idleness proves little at the lowest priority. With a volume, it counts only after a wake.
            Stage::Starting { .. } => !standby.terms.keeps_data && !self.uses_cpu_to_load(),
            _ => self.is_woken_unready(),
        };
        let is_idle =
            matches!(self.observed.activity.activity(now), Activity::Idle { duration } if duration >= STALLED_AFTER);
        is_suspect && is_idle && self.observed.started_at + self.allowed_start_time() <= now
    }

    /// Health checks can declare a longer one.
    fn allowed_start_time(&self) -> Millis {
        let health = &self.spec.health;
        let until_failure = |check: &Check| {
            Millis(check.initial_delay.0.saturating_add(check.period.0.saturating_mul(check.failures.into())))
        };
        let checks = [&health.startup, &health.liveness, &health.readiness];
        checks.into_iter().flatten().map(until_failure).fold(SLOWEST_START, Millis::max)
    }
}
