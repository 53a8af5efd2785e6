//! Measures lateness and cost, in the same way for Bellows and for the models.

use bellows_sim::chaos::ReplayOutcome;
use bellows_types::Millis;
use serde::Serialize;

/// With [`Lateness::Waited`], even the quickest request may wait this long.
pub const TOLERATED_WAIT: Millis = Millis(500);

/// Decides which requests are late. Failed ones always are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lateness {
    /// The request took longer than this.
    After(Millis),
    /// The request waited for longer than its own duration, and for longer than [`TOLERATED_WAIT`].
    Waited,
}

impl Lateness {
    pub fn is_late(self, latency: Option<Millis>, duration: Millis) -> bool {
        let most = match self {
            Self::After(most) => most,
            Self::Waited => duration + duration.max(TOLERATED_WAIT),
        };
        latency.is_none_or(|latency| latency > most)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct ReplayMeasures {
    /// Includes the failed requests.
    pub late: u64,
    pub failed: u64,
    /// Failed requests count as the slowest. A percentile that falls on one is absent.
    pub p50_ms: Option<Millis>,
    pub p95_ms: Option<Millis>,
    pub p99_ms: Option<Millis>,
    /// The lifetimes of all replicas within the trace's length, including starts and stops, without `standby_replica_ms`.
    pub replica_ms: u64,
    /// The time that replicas were swapped out in standby. They reserve only the memory that they still use.
    pub standby_replica_ms: u64,
    pub peak_replicas: u32,
}

impl ReplayMeasures {
    /// `duration` returns that of the request with an index.
    pub fn of(outcome: &ReplayOutcome, late: Lateness, duration: impl Fn(usize) -> Millis, length: Millis) -> Self {
        let requests = outcome.latencies.len();
        let mut answered: Vec<Millis> = outcome.latencies.iter().flatten().copied().collect();
        answered.sort_unstable();
        let percentile = |percent: usize| answered.get((requests * percent).div_ceil(100).saturating_sub(1)).copied();
        let within_trace = outcome.replicas.iter().take_while(|(at, _)| *at < length.0);
        Self {
            late: (0..requests).filter(|index| late.is_late(outcome.latencies[*index], duration(*index))).count()
                as u64,
            failed: (requests - answered.len()) as u64,
            p50_ms: percentile(50),
            p95_ms: percentile(95),
            p99_ms: percentile(99),
            replica_ms: replica_ms(&outcome.replicas, 0, length.0),
            standby_replica_ms: replica_ms(&outcome.standby, 0, length.0),
            peak_replicas: within_trace.map(|(_, replicas)| *replicas).max().unwrap_or(0),
        }
    }

    pub fn replica_hours(&self) -> f64 {
        self.replica_ms as f64 / 3_600_000.0
    }

    pub fn standby_replica_hours(&self) -> f64 {
        self.standby_replica_ms as f64 / 3_600_000.0
    }
}

/// Returns the integral of the number of replicas between two times.
pub(crate) fn replica_ms(changes: &[(u64, u32)], from: u64, to: u64) -> u64 {
    let changes = &changes[changes.partition_point(|(at, _)| *at <= from).saturating_sub(1)..];
    let ends = changes.iter().skip(1).map(|(at, _)| *at).chain([to]);
    let steps = changes.iter().zip(ends).take_while(|((at, _), _)| *at < to);
    steps.map(|((at, replicas), end)| u64::from(*replicas) * (end.min(to) - from.max(*at))).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_requests_are_late_and_slowest() {
        let latencies = (1..=98).map(|ms| Some(Millis(ms))).chain([None, None]).collect();
        let outcome = ReplayOutcome {
            latencies,
            replicas: vec![(0, 1), (100, 3), (400, 0), (900, 2), (1_200, 9)],
            standby: vec![(0, 2), (100, 0)],
        };
        let expected = ReplayMeasures {
            late: 10,
            failed: 2,
            p50_ms: Some(Millis(50)),
            p95_ms: Some(Millis(95)),
            p99_ms: None,
            replica_ms: 100 + 3 * 300 + 2 * 100,
            standby_replica_ms: 2 * 100,
            peak_replicas: 3,
        };
        assert_eq!(ReplayMeasures::of(&outcome, Lateness::After(Millis(90)), |_| Millis(1), Millis(1_000)), expected);
        assert_eq!(replica_ms(&outcome.replicas, 350, 950), 3 * 50 + 2 * 50);
    }

    #[test]
    fn a_request_may_wait_for_its_own_duration_or_half_a_second() {
        let cases = [(1, 501, false), (1, 502, true), (60_000, 120_000, false), (60_000, 120_001, true)];
        for (duration, latency, is_late) in cases {
            assert_eq!(Lateness::Waited.is_late(Some(Millis(latency)), Millis(duration)), is_late, "{latency}");
        }
    }
}
