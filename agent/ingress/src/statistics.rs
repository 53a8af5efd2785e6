//! Counts an app's responses and refused calls until they are reported.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bellows_agent_core::AppId;
use bellows_proto::LATENCY_BOUNDS_US;
use bellows_proto::node::AppStatistics;

#[derive(Default)]
pub(crate) struct RequestStatistics {
    responses: [AtomicU64; 5],
    latencies: [AtomicU64; LATENCY_BOUNDS_US.len() + 1],
    latency_sum_us: AtomicU64,
    /// Responses were reported earlier.
    has_reported_responses: AtomicBool,
    /// What is too rare to need atomic counters.
    others: Mutex<AppStatistics>,
}

impl RequestStatistics {
    pub(crate) fn add_response(&self, status: u16, latency: Duration) {
        let latency_us = latency.as_micros() as u64;
        self.responses[usize::from(status / 100).clamp(1, 5) - 1].fetch_add(1, Relaxed);
        self.latencies[LATENCY_BOUNDS_US.partition_point(|bound| *bound < latency_us)].fetch_add(1, Relaxed);
        self.latency_sum_us.fetch_add(latency_us, Relaxed);
    }

    pub(crate) fn has_responded(&self) -> bool {
        self.has_reported_responses.load(Relaxed) || self.responses.iter().any(|counter| counter.load(Relaxed) > 0)
    }

    pub(crate) fn refuse(&self, reason: String) {
        let mut others = self.others();
        (others.refused_calls, others.last_refusal) = (others.refused_calls + 1, reason);
    }

    pub(crate) fn add_starting_caller(&self, app: AppId) {
        let callers = &mut self.others().starting_callers;
        if !callers.contains(&app.0) {
            callers.push(app.0);
        }
    }

    pub(crate) async fn count_connection(&self, connection: impl Future<Output = ()>) {
        self.others().tcp_connections += 1;
        connection.await;
        self.others().tcp_connections -= 1;
    }

    /// Returns the counts since the previous call, or the default value if there are none.
    pub(crate) fn take(&self) -> AppStatistics {
        let take = |counters: &[AtomicU64]| match counters.iter().any(|counter| counter.load(Relaxed) > 0) {
            true => counters.iter().map(|counter| counter.swap(0, Relaxed)).collect(),
            false => Vec::new(),
        };
        self.has_reported_responses.store(self.has_responded(), Relaxed);
        let mut others = self.others();
        let taken = std::mem::take(&mut *others);
        others.tcp_connections = taken.tcp_connections;
        AppStatistics {
            responses: take(&self.responses),
            latencies: take(&self.latencies),
            latency_sum_us: self.latency_sum_us.swap(0, Relaxed),
            ..taken
        }
    }

    fn others(&self) -> MutexGuard<'_, AppStatistics> {
        self.others.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
