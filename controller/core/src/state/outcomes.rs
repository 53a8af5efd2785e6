//! The results of an app's requests, as the ingresses have reported them to this leader.

use std::collections::BTreeMap;

use bellows_types::outcomes::{LatestOutcomes, OutcomeCounts};
use bellows_types::{Millis, ReplicaId, RevisionNumber, Timestamp};

/// Results stay recent for one to two of these periods.
pub const RECENT_PERIOD: Millis = Millis(30_000);
/// More than an app keeps.
const MAX_REVISIONS: usize = 16;

#[derive(Clone, Debug, Default)]
pub struct AppOutcomes {
    pub recent: RecentOutcomes,
    /// Only replicas that run.
    pub by_replica: BTreeMap<ReplicaId, ReplicaRecord>,
    /// By the revision with which the replicas were started.
    pub by_revision: BTreeMap<RevisionNumber, OutcomeCounts>,
    /// What a new revision is compared with.
    pub of_good_revision: LatestOutcomes,
    /// When a request last had a result.
    last_at: Option<Timestamp>,
    /// The longest of the latest pauses between two results. Longer ones than `RECENT_PERIOD` do not count.
    pause: Millis,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicaRecord {
    pub recent: RecentOutcomes,
    /// When an ingress last reported it as ejected.
    pub ejected_at: Option<Timestamp>,
}

impl ReplicaRecord {
    /// An ingress reports an ejected replica with each probe.
    pub fn was_ejected_lately(&self, now: Timestamp) -> bool {
        self.ejected_at.is_some_and(|at| now < at + RECENT_PERIOD + RECENT_PERIOD)
    }
}

/// The results of the current period and of the one before it.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecentOutcomes {
    period: u64,
    current: OutcomeCounts,
    previous: OutcomeCounts,
}

impl RecentOutcomes {
    pub fn add(&mut self, now: Timestamp, counts: OutcomeCounts) {
        *self = self.at(now);
        self.current.add(counts);
    }

    pub fn read(&self, now: Timestamp) -> OutcomeCounts {
        let Self { mut current, previous, .. } = self.at(now);
        current.add(previous);
        current.with_earlier_requests()
    }

    fn at(self, now: Timestamp) -> Self {
        let period = now.0 / RECENT_PERIOD.0;
        match period.saturating_sub(self.period) {
            0 => self,
            1 => Self { period, previous: self.current, ..Self::default() },
            _ => Self { period, ..Self::default() },
        }
    }
}

impl AppOutcomes {
    /// Returns until when another request is likely, at least `least` after the last one. `None` if there has been
    /// none.
    pub fn expected_until(&self, least: Millis) -> Option<Timestamp> {
        Some(self.last_at? + (self.pause + self.pause).max(least))
    }

    pub fn add(&mut self, now: Timestamp, replica: ReplicaId, revision: RevisionNumber, counts: OutcomeCounts) {
        let pause = self.last_at.replace(now).map(|before| now - before).filter(|pause| *pause <= RECENT_PERIOD);
        self.pause = pause.map_or(Millis(0), |pause| pause.max(Millis(self.pause.0 * 3 / 4)));
        self.recent.add(now, counts);
        self.by_replica.entry(replica).or_default().recent.add(now, counts);
        let of_revision = self.by_revision.entry(revision).or_default();
        of_revision.add(counts);
        *of_revision = of_revision.with_earlier_requests();
        if self.by_revision.len() > MAX_REVISIONS {
            self.by_revision.pop_first();
        }
    }
}
