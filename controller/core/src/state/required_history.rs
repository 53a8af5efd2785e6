//! The largest number of required replicas over a sliding time, in buckets: exact to one bucket, bounded in memory.

use std::collections::VecDeque;

use serde::Serialize;

use bellows_types::time::Timestamp;
use bellows_types::units::Millis;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RequiredHistory {
    /// Largest value per bucket, oldest first.
    buckets: VecDeque<(u64, u32)>,
    since: Option<Timestamp>,
}

impl RequiredHistory {
    /// Adds a value and drops what is older than `length`.
    pub fn note(&mut self, now: Timestamp, value: u32, length: Millis, buckets: u64) {
        self.since.get_or_insert(now);
        let width = (length.0 / buckets.max(1)).max(1);
        let bucket = now.0 / width;
        match self.buckets.back_mut() {
            Some((last, most)) if *last == bucket => *most = (*most).max(value),
            _ => self.buckets.push_back((bucket, value)),
        }
        // A bucket is dropped when even its end lies outside the window.
        let oldest = Timestamp(now.0.saturating_sub(length.0)).0 / width;
        while self.buckets.front().is_some_and(|(bucket, _)| *bucket < oldest) {
            self.buckets.pop_front();
        }
    }

    pub fn largest(&self) -> u32 {
        self.buckets.iter().map(|(_, value)| *value).max().unwrap_or(0)
    }

    /// Returns the largest value of the last `part`, or `None` before that was observed.
    pub fn recent(&self, now: Timestamp, part: Millis, length: Millis, buckets: u64) -> Option<u32> {
        let width = (length.0 / buckets.max(1)).max(1);
        let first = now.0.saturating_sub(part.0) / width;
        let values = self.buckets.iter().filter(|(bucket, _)| *bucket >= first).map(|(_, value)| *value);
        values.max().filter(|_| self.is_full(now, part))
    }

    /// True when it covers the whole length.
    pub fn is_full(&self, now: Timestamp, length: Millis) -> bool {
        self.since.is_some_and(|since| now >= since + length)
    }

    pub fn full_at(&self, length: Millis) -> Option<Timestamp> {
        self.since.map(|since| since + length)
    }

    /// Returns when the largest value falls below `value` if nothing as large follows; `None` when it is below already.
    pub fn below_at(&self, value: u32, length: Millis, buckets: u64) -> Option<Timestamp> {
        let width = (length.0 / buckets.max(1)).max(1);
        let (last, _) = self.buckets.iter().rev().find(|(_, most)| *most >= value)?;
        Some(Timestamp((last + 1) * width) + length)
    }
}
