//! Counts an app's responses and refused calls until they are reported.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bellows_agent_core::AppId;
use bellows_proto::FINE_LATENCY_BOUNDS_US;
use bellows_proto::node::AppStatistics;

#[derive(Default)]
pub(crate) struct RequestStatistics {
    responses: [AtomicU64; 5],
    latencies: LatencyBuckets,
    latency_sum_us: AtomicU64,
    /// Responses were reported earlier.
    has_reported_responses: AtomicBool,
    /// What is too rare to need atomic counters.
    others: Mutex<AppStatistics>,
}

struct LatencyBuckets([AtomicU64; FINE_LATENCY_BOUNDS_US.len() + 1]);

impl Default for LatencyBuckets {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl RequestStatistics {
    pub(crate) fn add_response(&self, status: u16, latency: Duration) {
        let latency_us = latency.as_micros() as u64;
        self.responses[usize::from(status / 100).clamp(1, 5) - 1].fetch_add(1, Relaxed);
        self.latencies.0[FINE_LATENCY_BOUNDS_US.partition_point(|bound| *bound < latency_us)].fetch_add(1, Relaxed);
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
        self.has_reported_responses.store(self.has_responded(), Relaxed);
        let mut others = self.others();
        let taken = std::mem::take(&mut *others);
        others.tcp_connections = taken.tcp_connections;
        let mut responses = take_counters(&self.responses);
        if !responses.is_empty() {
            responses.resize(self.responses.len(), 0);
        }
        AppStatistics {
            responses,
            fine_latencies: take_counters(&self.latencies.0),
            latency_sum_us: self.latency_sum_us.swap(0, Relaxed),
            ..taken
        }
    }

    fn others(&self) -> MutexGuard<'_, AppStatistics> {
        self.others.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Leaves out the zeros at the end.
fn take_counters(counters: &[AtomicU64]) -> Vec<u64> {
    let used = counters.iter().rposition(|counter| counter.load(Relaxed) > 0).map_or(0, |last| last + 1);
    counters[..used].iter().map(|counter| counter.swap(0, Relaxed)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_response_is_reported_once_in_its_bucket() {
        let statistics = RequestStatistics::default();
        for latency_ms in [1, 3_000, 8_000, 10_000, 61_000, 700_000] {
            statistics.add_response(200, Duration::from_millis(latency_ms));
        }
        let report = statistics.take();
        let used = report.fine_latencies.iter().enumerate().filter(|(_, count)| **count == 1);
        let bounds_ms: Vec<_> = used.map(|(bucket, _)| Some(FINE_LATENCY_BOUNDS_US.get(bucket)? / 1_000)).collect();
        assert_eq!(bounds_ms, [Some(1), Some(3_000), Some(8_500), Some(10_000), Some(75_000), None]);
        assert_eq!(statistics.take(), AppStatistics::default());
    }
}
