//! Finds the replicas that do clearly worse than their siblings.
//!
//! A failure alone says nothing about a replica: its request or its database may be the cause. It becomes evidence when
//! a sibling has succeeded with a request that was sent later, and has not failed meanwhile.
//!
//! ```text
//!   in service ──▶ conclusive evidence ──▶ ejected: gets one probe after 1, 2, 4 … 32 s ──▶ needs replacement
//!       ▲                                     │ a probe succeeds
//!       └─────────────────────────────────────┘
//! ```

use std::collections::VecDeque;

use bellows_types::outcomes::{ErrorEvidence, LatestOutcomes, OutcomeCounts, ReplicaOutcomes};

use crate::units::{Millis, Timestamp};

/// The first pause of a replica that fails or cannot be reached. Each following one is twice as long.
const FIRST_PAUSE: Millis = Millis(1_000);
/// Limits a pause to 32 seconds. An ejected replica that has failed this many probes needs replacement.
const MAX_DOUBLINGS: u32 = 5;
/// Failures that may wait for a sibling's success. Older ones are dropped.
const MAX_UNCOMPARED: usize = 64;
/// Paths whose failure is remembered.
const REMEMBERED_PATHS: usize = 256;

pub(super) fn pause(earlier_pauses: u32) -> Millis {
    Millis(FIRST_PAUSE.0 << earlier_pauses.min(MAX_DOUBLINGS))
}

/// Tells whether a request repeats an earlier one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestKey {
    /// Of the path. The query is left out, because it often differs in each repeat.
    path: u32,
    session: Option<u32>,
}

impl RequestKey {
    /// `session` is the value of the sticky cookie or header field.
    pub fn new(target: &str, session: Option<&str>) -> Self {
        let path = hash_bytes(target.bytes().take_while(|byte| *byte != b'?'));
        Self { path: path as u32, session: session.map(|session| hash_bytes(session.bytes()) as u32) }
    }
}

/// FNV-1a, with a final mix. All nodes must compute the same value, so it is part of the protocol.
pub(super) fn hash_bytes(bytes: impl Iterator<Item = u8>) -> u64 {
    mix(bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)))
}

/// The last step of SplitMix64: each bit of the input changes about half of the output.
pub(super) fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// The paths that have failed, on any replica. Empty until the first failure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FailingPaths(Vec<Option<FailedPath>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FailedPath {
    path: u32,
    /// Since its latest failure.
    successes: u16,
}

impl FailingPaths {
    /// Returns whether the failure only repeats an earlier one, and so says nothing new about its replica.
    ///
    /// A session stays on one replica, so no sibling can try its requests. Its failures are therefore repeats until
    /// another session has failed there.
    pub(super) fn is_repeat(&mut self, key: RequestKey, health: &mut ReplicaHealth) -> bool {
        if key.session.is_some() && key.session == health.failed_session {
            return true;
        }
        self.0.resize(REMEMBERED_PATHS, None);
        let failed = FailedPath { path: key.path, successes: 0 };
        let is_repeat = self.0[key.path as usize % REMEMBERED_PATHS].replace(failed) == Some(failed);
        if !is_repeat {
            health.failed_session = key.session;
        }
        is_repeat
    }

    pub(super) fn note_success(&mut self, key: RequestKey) {
        if let Some(failed) = self.find(key) {
            failed.successes = failed.successes.saturating_add(1);
        }
    }

    /// Undoes `note_success` for a response that has broken off.
    pub(super) fn revoke_success(&mut self, key: RequestKey) {
        if let Some(failed) = self.find(key) {
            failed.successes = failed.successes.saturating_sub(1);
        }
    }

    fn find(&mut self, key: RequestKey) -> Option<&mut FailedPath> {
        self.0.get_mut(key.path as usize % REMEMBERED_PATHS)?.as_mut().filter(|failed| failed.path == key.path)
    }
}

/// A failure that waits for a sibling's success.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct UncomparedFailure {
    at: Timestamp,
    /// False for a refused connection: the request went to another replica, so no client has noticed it.
    is_reported: bool,
    /// The replica's successes since the previous failure that waits. They wait too, or failures would add up without
    /// them. They count together with this failure, so that a success between two failures ends no ejection.
    successes: u64,
}

/// What one ingress knows about the results of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplicaHealth {
    latest: LatestOutcomes,
    evidence: ErrorEvidence,
    uncompared: VecDeque<UncomparedFailure>,
    /// Its successes since the last failure in `uncompared`.
    later_successes: u64,
    /// Its latest failure that was no repeat.
    failed_at: Option<Timestamp>,
    /// The sticky session of that failure.
    failed_session: Option<u32>,
    /// Its latest result was a failure.
    pub(super) has_just_failed: bool,
    /// It has got no request since that failure.
    pub(super) is_retest_due: bool,
    /// Requests that it got while it was ejected, since its results were last as good as those of its siblings.
    probes: u32,
    next_probe: Timestamp,
    /// It has failed the last of `MAX_DOUBLINGS` probes.
    has_failed_probes: bool,
}

/// A sibling's success, which failures of other replicas are compared with.
#[derive(Clone, Copy)]
pub(super) struct SiblingSuccess {
    sent_at: Timestamp,
    failed_at: Option<Timestamp>,
    latest: LatestOutcomes,
}

impl ReplicaHealth {
    pub(super) fn is_outlier(&self) -> bool {
        self.evidence.is_conclusive()
    }

    pub(super) fn needs_replacement(&self) -> bool {
        self.is_outlier() && self.has_failed_probes
    }

    pub(super) fn is_probe_due(&self, now: Timestamp) -> bool {
        now >= self.next_probe
    }

    pub(super) fn probe_sent(&mut self, now: Timestamp) {
        self.probes = self.probes.saturating_add(1);
        self.next_probe = now + pause(self.probes);
    }

    pub(super) fn note_failure(&mut self, now: Timestamp, is_reported: bool) {
        self.latest.add(OutcomeCounts { requests: 1, failed: 1, total_ms: 0 });
        self.failed_at = Some(now);
        if self.uncompared.len() == MAX_UNCOMPARED {
            self.uncompared.pop_front();
        }
        let successes = std::mem::take(&mut self.later_successes);
        self.uncompared.push_back(UncomparedFailure { at: now, is_reported, successes });
    }

    pub(super) fn note_success(&mut self, sent_at: Timestamp, report: &mut ReplicaOutcomes) -> SiblingSuccess {
        self.latest.add(OutcomeCounts { requests: 1, failed: 0, total_ms: 0 });
        self.later_successes += 1;
        self.add_later_successes(report);
        SiblingSuccess { sent_at, failed_at: self.failed_at, latest: self.latest }
    }

    /// Turns the failures before the sibling's request into evidence. Returns whether later failures still wait.
    pub(super) fn compare(&mut self, now: Timestamp, sibling: SiblingSuccess, report: &mut ReplicaOutcomes) -> bool {
        while let Some(failure) = self.uncompared.front().copied().filter(|failure| failure.at <= sibling.sent_at) {
            self.uncompared.pop_front();
            self.add_successes(failure.successes, report);
            let has_sibling_failed_too = sibling.failed_at.is_some_and(|at| at >= failure.at);
            if !has_sibling_failed_too {
                self.add_failure(now, sibling.latest);
                report.compared_failures += u64::from(failure.is_reported);
            }
        }
        self.add_later_successes(report);
        !self.uncompared.is_empty()
    }

    fn add_failure(&mut self, now: Timestamp, baseline: LatestOutcomes) {
        let was_outlier = self.is_outlier();
        self.evidence.add_failure(baseline.failure_probability());
        self.has_failed_probes = self.probes >= MAX_DOUBLINGS;
        if self.is_outlier() && !was_outlier {
            self.next_probe = now + pause(self.probes);
        }
    }

    /// Does nothing while an earlier failure waits.
    fn add_later_successes(&mut self, report: &mut ReplicaOutcomes) {
        if self.uncompared.is_empty() {
            let count = std::mem::take(&mut self.later_successes);
            self.add_successes(count, report);
        }
    }

    fn add_successes(&mut self, count: u64, report: &mut ReplicaOutcomes) {
        report.compared_successes += count;
        for _ in 0..count {
            self.evidence.add_success();
            if !self.evidence.is_suspicious() {
                self.probes = 0;
            }
        }
    }
}
