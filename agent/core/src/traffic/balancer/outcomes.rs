//! Records the result of each request, ejects outliers, and collects the results for the leader.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::outcomes::{OutcomeCounts, ReplicaOutcomes};

use super::AppBalancer;
use crate::ids::ReplicaId;
use crate::traffic::outliers::{FailingPaths, RequestKey, SiblingSuccess};
use crate::units::{Millis, Timestamp};

/// A client that leaves sooner has not waited for the replica.
const SHORTEST_PATIENCE: Millis = Millis(100);
/// The same, as a multiple of the app's usual time for an answer.
const USUAL_TIMES_OF_PATIENCE: u64 = 4;

/// What a request of this ingress's own clients says about its replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestResult {
    pub replica: ReplicaId,
    pub key: RequestKey,
    pub sent_at: Timestamp,
    pub kind: ResultKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResultKind {
    Success,
    /// A server error, a timeout, or an invalid response.
    Failure,
    /// The response broke off after its header was recorded as a success. It is still one request.
    BrokenOff,
    /// The client left before the response began.
    Abandoned,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct OutlierDetector {
    failing_paths: FailingPaths,
    /// Replicas with failures that wait for a sibling's success.
    suspects: BTreeSet<ReplicaId>,
    /// Replicas with conclusive evidence.
    outliers: BTreeSet<ReplicaId>,
    unreported: BTreeMap<ReplicaId, ReplicaOutcomes>,
}

impl OutlierDetector {
    fn report_of(&mut self, replica: ReplicaId) -> &mut ReplicaOutcomes {
        self.unreported.entry(replica).or_insert_with(|| ReplicaOutcomes { replica, ..ReplicaOutcomes::default() })
    }

    pub(super) fn forget(&mut self, replica: ReplicaId) {
        self.suspects.remove(&replica);
        self.outliers.remove(&replica);
    }

    fn set_outlier(&mut self, replica: ReplicaId, is_outlier: bool) {
        if is_outlier {
            self.outliers.insert(replica);
        } else {
            self.outliers.remove(&replica);
        }
    }
}

impl AppBalancer {
    /// Call it while the request is still counted in its replica.
    pub fn record(&mut self, now: Timestamp, result: RequestResult) {
        let RequestResult { replica, key, sent_at, kind } = result;
        let took = now - sent_at;
        if kind == ResultKind::Abandoned && took < self.patience() {
            return;
        }
        let Some(backend) = self.backends.get_mut(&replica) else { return };
        let is_failure = kind != ResultKind::Success;
        backend.health.has_just_failed = is_failure;
        backend.health.is_retest_due = is_failure;
        self.needs_control |= is_failure && backend.is_canary;
        let counts = if kind == ResultKind::BrokenOff {
            self.detector.failing_paths.revoke_success(key);
            OutcomeCounts { requests: 0, failed: 1, total_ms: 0 }
        } else {
            OutcomeCounts { requests: 1, failed: is_failure.into(), total_ms: took.0 }
        };
        let report = self.detector.report_of(replica);
        report.counts.add(counts);

        if !is_failure {
            let success = backend.health.note_success(sent_at, report);
            self.detector.set_outlier(replica, backend.health.is_outlier());
            self.detector.failing_paths.note_success(key);
            self.compare_suspects(now, replica, success);
        } else if !self.detector.failing_paths.is_repeat(key, &mut backend.health) {
            // The header of a response that broke off stays evidence for its replica, because it has been evidence
            // against the siblings. Otherwise replicas whose responses all break off would eject each other.
            backend.health.note_failure(now, true);
            self.detector.suspects.insert(replica);
        }
    }

    /// Returns the results since the previous call.
    pub fn take_outcomes(&mut self) -> Vec<ReplicaOutcomes> {
        let ejected = self.ejected();
        let complete = |report: ReplicaOutcomes| ReplicaOutcomes {
            is_ejected: ejected.contains(&report.replica),
            needs_replacement: self.backends.get(&report.replica).is_some_and(|one| one.health.needs_replacement()),
            ..report
        };
        std::mem::take(&mut self.detector.unreported).into_values().map(complete).collect()
    }

    /// Returns the outliers that get only probes. They are at most half of the replicas that could take requests.
    pub(super) fn ejected(&self) -> Vec<ReplicaId> {
        if self.detector.outliers.is_empty() {
            return Vec::new();
        }
        let serves = |id: &ReplicaId| self.backends.get(id).is_some_and(|backend| backend.serves());
        self.detector.outliers.iter().copied().filter(serves).take(self.ready_replicas() as usize / 2).collect()
    }

    pub(super) fn record_refused_connection(&mut self, now: Timestamp, replica: ReplicaId) {
        if let Some(backend) = self.backends.get_mut(&replica) {
            backend.health.note_failure(now, false);
            self.detector.suspects.insert(replica);
        }
    }

    fn patience(&self) -> Millis {
        let usual_ms = self.meter.usual_answer_ms().unwrap_or(0);
        SHORTEST_PATIENCE.max(Millis(usual_ms.saturating_mul(USUAL_TIMES_OF_PATIENCE)))
    }

    fn compare_suspects(&mut self, now: Timestamp, sibling: ReplicaId, success: SiblingSuccess) {
        if self.detector.suspects.is_empty() {
            return;
        }
        let mut suspects = std::mem::take(&mut self.detector.suspects);
        suspects.retain(|suspect| {
            let Some(backend) = self.backends.get_mut(suspect).filter(|_| *suspect != sibling) else { return true };
            let still_waits = backend.health.compare(now, success, self.detector.report_of(*suspect));
            self.detector.set_outlier(*suspect, backend.health.is_outlier());
            still_waits
        });
        self.detector.suspects = suspects;
    }
}

#[cfg(test)]
mod tests;
