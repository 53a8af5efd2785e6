//! The largest number of required replicas during any recent period.

use std::collections::VecDeque;

use serde::Serialize;

use bellows_types::time::Timestamp;
use bellows_types::units::Millis;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RequiredHistory {
    /// When each value was last required, oldest first. The values fall, so there are no more entries than replicas.
    peaks: VecDeque<(Timestamp, u32)>,
    since: Option<Timestamp>,
}

impl RequiredHistory {
    /// Adds a value and drops what is older than `keep`.
    pub fn note(&mut self, now: Timestamp, value: u32, keep: Millis) {
        self.since.get_or_insert(now);
        // The previous value was valid until now.
        if let Some((at, _)) = self.peaks.back_mut() {
            *at = now;
        }
        while self.peaks.back().is_some_and(|(_, earlier)| *earlier <= value) {
            self.peaks.pop_back();
        }
        self.peaks.push_back((now, value));
        while self.peaks.front().is_some_and(|(at, _)| *at + keep < now) {
            self.peaks.pop_front();
        }
    }

    /// Returns the largest value of the last `length`. The latest value counts whatever its age.
    pub fn largest(&self, now: Timestamp, length: Millis) -> u32 {
        let first = self.peaks.partition_point(|(at, _)| *at + length <= now);
        self.peaks.get(first).or(self.peaks.back()).map_or(0, |(_, value)| *value)
    }

    /// Forgets that more than `most` were required.
    pub fn limit_to(&mut self, most: u32) {
        let above = self.peaks.partition_point(|(_, value)| *value >= most);
        if above > 0 {
            self.peaks.drain(..above - 1);
            self.peaks[0].1 = most;
        }
    }

    /// True when it covers the whole length.
    pub fn is_full(&self, now: Timestamp, length: Millis) -> bool {
        self.since.is_some_and(|since| now >= since + length)
    }

    pub fn full_at(&self, length: Millis) -> Option<Timestamp> {
        self.since.map(|since| since + length)
    }

    /// Returns when the largest value of `length` falls below `value` if nothing as large follows.
    pub fn below_at(&self, value: u32, length: Millis) -> Option<Timestamp> {
        self.peaks.iter().rfind(|(_, required)| *required >= value).map(|(at, _)| *at + length)
    }
}

/// Averages required replicas over periods of some seconds, so that the first estimate of a burst is not remembered as its size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RequiredMean {
    since: Timestamp,
    sum: u64,
    count: u64,
}

impl RequiredMean {
    const PERIOD: Millis = Millis(3_000);

    /// Returns the mean, rounded up, when a period is complete.
    pub fn add(&mut self, now: Timestamp, value: u32) -> Option<u32> {
        self.sum += u64::from(value);
        self.count += 1;
        let complete = (now >= self.since + Self::PERIOD)
            .then(|| std::mem::replace(self, Self { since: now, sum: 0, count: 0 }))?;
        u32::try_from(complete.sum.div_ceil(complete.count)).ok()
    }
}
