//! The results of requests, and the one test that decides whether a replica or a revision does clearly worse than
//! another.
//!
//! The test is a sequential likelihood ratio test (CUSUM). `docs/design/errors.md` explains its numbers.

use serde::{Deserialize, Serialize};

use crate::ids::ReplicaId;
use crate::units::{Millis, Permille};

/// Sums over requests that have reached a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeCounts {
    pub requests: u64,
    /// Requests with a server error or without a complete answer. A response that breaks off is in `requests` since its
    /// header, which can be in an earlier sum. So this can exceed `requests`.
    pub failed: u64,
    /// From sending each request until its result.
    pub total_ms: u64,
}

impl OutcomeCounts {
    pub fn add(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.failed = self.failed.saturating_add(other.failed);
        self.total_ms = self.total_ms.saturating_add(other.total_ms);
    }

    /// Returns the same sums, with the requests of failures that began before these sums did.
    #[must_use]
    pub fn with_earlier_requests(self) -> Self {
        Self { requests: self.requests.max(self.failed), ..self }
    }

    pub fn successes(self) -> u64 {
        self.requests.saturating_sub(self.failed)
    }

    /// Returns the share of failed requests, rounded to whole percent.
    pub fn failed_percent(self) -> Option<u64> {
        let requests = self.with_earlier_requests().requests;
        self.failed.saturating_mul(200).checked_div(requests).map(|twice| twice.div_ceil(2))
    }

    pub fn mean_time(self) -> Option<Millis> {
        self.total_ms.checked_div(self.requests).map(Millis)
    }
}

/// What one ingress has seen of one replica since its previous report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaOutcomes {
    pub replica: ReplicaId,
    pub counts: OutcomeCounts,
    /// Failures after which another replica has succeeded, without repeats of one failing request.
    pub compared_failures: u64,
    /// Successes. They are reported in order with `compared_failures`, so they can be later than in `counts`.
    pub compared_successes: u64,
    /// The ingress sends it only probes.
    pub is_ejected: bool,
    /// It has failed so many probes that it should be replaced.
    pub needs_replacement: bool,
}

impl ReplicaOutcomes {
    /// Adds a later report about the same replica.
    pub fn add(&mut self, later: Self) {
        self.counts.add(later.counts);
        self.compared_failures = self.compared_failures.saturating_add(later.compared_failures);
        self.compared_successes = self.compared_successes.saturating_add(later.compared_successes);
        self.is_ejected = later.is_ejected;
        self.needs_replacement = later.needs_replacement;
    }
}

/// The results of about the latest hundred requests, however old they are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LatestOutcomes {
    counts: OutcomeCounts,
    /// The failure rate of about the latest `QUICK_REQUESTS`, in permille. Without it, a fault that hits all replicas
    /// would count against each one until the others' rates had caught up.
    quick_permille: u64,
}

/// With more requests than this, all counts are halved.
const MAX_LATEST_REQUESTS: u64 = 128;
const QUICK_REQUESTS: u64 = 16;

impl LatestOutcomes {
    pub fn add(&mut self, more: OutcomeCounts) {
        let results = more.with_earlier_requests().requests;
        let Some(rate) = more.failed.saturating_mul(1_000).checked_div(results) else { return };
        let weight = results.min(QUICK_REQUESTS);
        self.quick_permille = (self.quick_permille * (QUICK_REQUESTS - weight) + rate * weight) / QUICK_REQUESTS;

        let counts = &mut self.counts;
        counts.add(more);
        *counts = counts.with_earlier_requests();
        while counts.requests > MAX_LATEST_REQUESTS {
            counts.requests /= 2;
            counts.failed /= 2;
            counts.total_ms /= 2;
        }
    }

    pub fn counts(self) -> OutcomeCounts {
        self.counts
    }

    /// Returns the probability that the next request fails. A few successes do not show that it is low, and it is never
    /// below 1 %.
    pub fn failure_probability(self) -> Permille {
        let OutcomeCounts { requests, failed, .. } = self.counts;
        let permille = ((1_000 * failed + 250) / (requests + 1)).max(self.quick_permille);
        Permille(u32::try_from(permille).unwrap_or(1_000).clamp(10, 1_000))
    }
}

/// How many times likelier the latest results are if a replica fails a quarter of the requests that the others answer,
/// than if it fails like the others. Good results lower it only to 1, so that a long good history does not hide a new
/// fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorEvidence(u64);

/// The fixed-point form of 1.
const ONE: u64 = 1 << 10;
/// A replica that fails like the others reaches this about once in so many requests, or less often.
const CONCLUSIVE: u64 = 100_000_000 * ONE;
/// One failure exceeds this, unless the others fail at least a fifth of their requests.
const SUSPICIOUS: u64 = 2 * ONE;
/// A larger batch is judged by a sample of this size.
const MAX_BATCH: u64 = 4_096;

impl Default for ErrorEvidence {
    fn default() -> Self {
        Self(ONE)
    }
}

impl ErrorEvidence {
    /// `baseline` is the probability with which the others fail.
    pub fn add_failure(&mut self, baseline: Permille) {
        let baseline = u64::from(baseline.0).clamp(1, 1_000);
        self.0 = (self.0 * (1_000 + 3 * baseline) / (4 * baseline)).min(CONCLUSIVE);
    }

    pub fn add_success(&mut self) {
        self.0 = (self.0 * 3 / 4).max(ONE);
    }

    /// Adds results whose order is not known, as if the failures were spread evenly among the successes.
    pub fn add_batch(&mut self, failures: u64, successes: u64, baseline: Permille) {
        let all = u128::from(failures) + u128::from(successes);
        let failures_among = |first: u128| first * u128::from(failures) / all;
        for position in 0..all.min(MAX_BATCH.into()) {
            if failures_among(position + 1) > failures_among(position) {
                self.add_failure(baseline);
            } else {
                self.add_success();
            }
        }
    }

    /// Returns whether the results are clearly worse than those of the others.
    pub fn is_conclusive(self) -> bool {
        self.0 >= CONCLUSIVE
    }

    pub fn is_suspicious(self) -> bool {
        self.0 > SUSPICIOUS
    }
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::node as proto;

    use super::{OutcomeCounts, ReplicaOutcomes};
    use crate::wire::{InvalidField, convert_required};

    impl From<ReplicaOutcomes> for proto::ReplicaOutcomes {
        fn from(outcomes: ReplicaOutcomes) -> Self {
            Self {
                replica: Some(outcomes.replica.into()),
                requests: outcomes.counts.requests,
                failed: outcomes.counts.failed,
                total_ms: outcomes.counts.total_ms,
                compared_failures: outcomes.compared_failures,
                compared_successes: outcomes.compared_successes,
                ejected: outcomes.is_ejected,
                needs_replacement: outcomes.needs_replacement,
            }
        }
    }

    impl TryFrom<proto::ReplicaOutcomes> for ReplicaOutcomes {
        type Error = InvalidField;

        fn try_from(outcomes: proto::ReplicaOutcomes) -> Result<Self, InvalidField> {
            let proto::ReplicaOutcomes { requests, failed, total_ms, .. } = outcomes;
            Ok(Self {
                replica: convert_required("replica", outcomes.replica)?,
                counts: OutcomeCounts { requests, failed, total_ms },
                compared_failures: outcomes.compared_failures,
                compared_successes: outcomes.compared_successes,
                is_ejected: outcomes.ejected,
                needs_replacement: outcomes.needs_replacement,
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probability(failed: u64, requests: u64) -> Permille {
        let mut latest = LatestOutcomes::default();
        latest.add(OutcomeCounts { requests, failed, total_ms: 0 });
        latest.failure_probability()
    }

    #[test]
    fn the_more_the_others_fail_the_more_failures_in_a_row_are_needed() {
        let needed = |baseline| {
            let mut evidence = ErrorEvidence::default();
            (1..10_000).find(|_| {
                evidence.add_failure(baseline);
                evidence.is_conclusive()
            })
        };
        assert_eq!(needed(probability(0, 10_000)), Some(6));
        assert_eq!(needed(probability(0, 3)), Some(12));
        assert_eq!(needed(probability(2_000, 10_000)), Some(27));
        assert_eq!(needed(probability(10_000, 10_000)), None);
    }

    #[test]
    fn a_failure_can_be_reported_later_than_its_request() {
        let began = OutcomeCounts { requests: 1, failed: 0, total_ms: 5 };
        let broke_off = OutcomeCounts { requests: 0, failed: 1, total_ms: 0 };
        for reports in [&[began, broke_off][..], &[broke_off]] {
            let mut latest = LatestOutcomes::default();
            reports.iter().for_each(|report| latest.add(*report));
            assert_eq!((latest.counts().requests, latest.counts().failed_percent()), (1, Some(100)));
        }
    }

    #[test]
    fn a_batch_is_judged_by_its_share_of_failures() {
        for (failures, successes, is_worse) in [(50, 4_950, false), (200, 800, true), (u64::MAX, u64::MAX, true)] {
            let mut evidence = ErrorEvidence::default();
            evidence.add_batch(failures, successes, probability(0, 100));
            assert_eq!(evidence.is_conclusive(), is_worse, "{failures} and {successes}");
        }
    }
}
