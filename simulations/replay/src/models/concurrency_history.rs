//! The number of requests in progress or waiting, over the last minute.

use std::collections::VecDeque;

/// The longest window that a rule reads.
const KEPT_MS: u64 = 60_000;

pub(super) struct ConcurrencyHistory {
    /// Ascending and never empty.
    changes: VecDeque<LoadChange>,
}

#[derive(Clone, Copy)]
struct LoadChange {
    at: u64,
    requests: u64,
    /// The integral of `requests` up to `at`. With it, a window's sum needs no pass over the window.
    request_ms: u64,
}

impl ConcurrencyHistory {
    pub(super) fn starting_at(at: u64) -> Self {
        Self { changes: VecDeque::from([LoadChange { at, requests: 0, request_ms: 0 }]) }
    }

    pub(super) fn record(&mut self, at: u64, requests: u64) {
        let request_ms = self.integral(at);
        self.changes.push_back(LoadChange { at, requests, request_ms });
        while self.changes.get(1).is_some_and(|second| second.at + KEPT_MS <= at) {
            self.changes.pop_front();
        }
    }

    /// Returns the request-milliseconds in the window before `now`, and how much of that window the history covers.
    pub(super) fn sum(&self, now: u64, window_ms: u64) -> (u64, u64) {
        let from = now.saturating_sub(window_ms).max(self.changes[0].at);
        (self.integral(now) - self.integral(from), now - from)
    }

    fn integral(&self, until: u64) -> u64 {
        let last = self.changes[self.changes.partition_point(|change| change.at <= until) - 1];
        last.request_ms + last.requests * (until - last.at)
    }
}

/// A number of replicas as an exact fraction, because a float can lie just above a whole number and be rounded up.
#[derive(Clone, Copy)]
pub(super) struct MeanLoad {
    numerator: u64,
    denominator: u64,
}

impl MeanLoad {
    pub(super) fn new(numerator: u64, denominator: u64) -> Self {
        Self { numerator, denominator: denominator.max(1) }
    }

    pub(super) fn rounded_up(self) -> u64 {
        self.numerator.div_ceil(self.denominator)
    }

    pub(super) fn is_within_percent_of(self, percent: u64, replicas: u64) -> bool {
        let replicas = u128::from(replicas) * u128::from(self.denominator);
        u128::from(self.numerator).abs_diff(replicas) * 100 <= replicas * u128::from(percent)
    }
}
