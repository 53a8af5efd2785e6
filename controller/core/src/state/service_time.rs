//! How long an app usually takes to answer a request. A single stall does not change it; a lasting change does within seconds.

use std::collections::VecDeque;

use bellows_types::request_totals::AnswerTimes;
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;
use serde::Serialize;

const BUCKET: Millis = Millis(1_000);
/// Only seconds with answers count, so the time outlasts any pause.
const MAX_BUCKETS: usize = 32;
/// The answers that end a stall fall into at most this many buckets.
const MAX_OUTLIERS: usize = 2;
/// A bucket is an outlier when its answers took this many times as long as the others.
const OUTLIER_FACTOR: u64 = 4;
/// When the median of this many latest buckets is twice the mean of all, requests have become slower.
const RECENT_BUCKETS: usize = 5;

#[derive(Clone, Debug, Default, Serialize)]
pub struct ServiceTime {
    /// Complete buckets with the time of their first answer, oldest first.
    buckets: VecDeque<(Timestamp, AnswerTimes)>,
    open: Option<(Timestamp, AnswerTimes)>,
    has_own_answers: bool,
    estimate_us: Option<u64>,
}

impl ServiceTime {
    /// Takes in what an ingress has measured for an earlier leader. The shortest time counts: an ingress may have seen only a stall.
    pub fn inherit(&mut self, now: Timestamp, total_ms: u64) {
        let sample = AnswerTimes { count: 1, total_ms };
        if !self.has_own_answers && self.estimate_us.is_none_or(|known| sample.mean_us() < Some(known)) {
            self.buckets = VecDeque::from([(now, sample)]);
            self.estimate_us = sample.mean_us();
        }
    }

    pub fn note(&mut self, now: Timestamp, answers: AnswerTimes) {
        self.close_bucket(now);
        if answers.count == 0 {
            return;
        }
        self.has_own_answers = true;
        let (_, open) = self.open.get_or_insert((now, AnswerTimes::default()));
        open.add(answers);
        if self.buckets.is_empty() {
            self.estimate_us = open.mean_us();
        }
    }

    /// Updates the estimate once the latest answers are a second old. The next ones may be minutes away.
    pub fn close_bucket(&mut self, now: Timestamp) {
        let Some(complete) = self.open.take_if(|(since, _)| *since + BUCKET <= now) else { return };
        self.buckets.push_back(complete);
        self.buckets.drain(..self.buckets.len().saturating_sub(MAX_BUCKETS));
        self.estimate_us = self.usual_mean_us().map(|mean| {
            let median = self.recent_median_us().filter(|recent| *recent > 2 * mean);
            let repeated = self.repeated_us().filter(|repeated| *repeated > outlier_threshold_us(mean));
            median.max(repeated).unwrap_or(mean)
        });
    }

    /// Returns microseconds, or `None` before the first answer.
    pub fn estimate_us(&self) -> Option<u64> {
        self.estimate_us
    }

    pub fn is_outlier(&self, answers: AnswerTimes) -> bool {
        let both = self.estimate_us.zip(answers.mean_us());
        both.is_some_and(|(usual, took)| took > outlier_threshold_us(usual))
    }

    fn usual_mean_us(&self) -> Option<u64> {
        let mut sorted: Vec<AnswerTimes> = self.buckets.iter().map(|(_, bucket)| *bucket).collect();
        sorted.sort_by_key(|bucket| bucket.mean_us());
        let slowest = sorted.split_off(sorted.len().saturating_sub(MAX_OUTLIERS).max(1).min(sorted.len()));
        let mut sum = AnswerTimes::default();
        sorted.into_iter().for_each(|bucket| sum.add(bucket));
        let most = outlier_threshold_us(sum.mean_us()?);
        slowest.into_iter().filter(|bucket| bucket.mean_us() <= Some(most)).for_each(|bucket| sum.add(bucket));
        sum.mean_us()
    }

    /// Returns how long requests took twice in a row: the latest ones were sent when the ones before had ended, so no stall explains both.
    fn repeated_us(&self) -> Option<u64> {
        let mut newest = self.buckets.iter().rev();
        let (at, latest_us) = newest.next().and_then(|(at, bucket)| Some((*at, bucket.mean_us()?)))?;
        let (_, earlier) = newest.find(|(before, _)| at - *before >= BUCKET + BUCKET).filter(|(before, _)| {
            let took = Millis(latest_us / 1_000);
            took >= BUCKET && took <= at - *before + BUCKET
        })?;
        Some(latest_us.min(earlier.mean_us()?))
    }

    fn recent_median_us(&self) -> Option<u64> {
        let first = self.buckets.len().checked_sub(RECENT_BUCKETS)?;
        let mut means: Vec<u64> = self.buckets.range(first..).filter_map(|(_, bucket)| bucket.mean_us()).collect();
        means.sort_unstable();
        means.get(RECENT_BUCKETS / 2).copied()
    }
}

fn outlier_threshold_us(usual_us: u64) -> u64 {
    // Times are measured in whole milliseconds, so a mean of zero is common.
    usual_us.max(1_000).saturating_mul(OUTLIER_FACTOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each element is one second: the number of answers, and the milliseconds that each took.
    fn estimate_ms(seconds: &[(u64, u64)]) -> Option<u64> {
        let mut service = ServiceTime::default();
        for (second, (count, ms)) in (0..).zip(seconds) {
            service.note(Timestamp(second * 1_000), AnswerTimes { count: *count, total_ms: count * ms });
        }
        service.estimate_us().map(|us| us / 1_000)
    }

    #[test]
    fn a_stall_is_ignored_and_a_lasting_change_is_not() {
        let usual = [(100, 10); 20];
        let then = |more: &[(u64, u64)]| estimate_ms(&[&usual, more].concat());
        assert_eq!(estimate_ms(&[(0, 0)]), None);
        assert_eq!(estimate_ms(&[(1, 70)]), Some(70));
        assert_eq!(then(&[(0, 0); 500]), Some(10), "a pause");
        assert_eq!(then(&[(2_000, 20_000), (1_000, 5_000), (100, 10), (100, 10)]), Some(10), "a stall");
        assert_eq!(then(&[(100, 900); 4]), Some(900), "slower requests");
        let long_request = [[(0, 0); 14].as_slice(), &[(1, 15_000)]].concat();
        assert_eq!(then(&[&long_request[..], &[(0, 0)]].concat()), Some(10), "one long request");
        assert_eq!(then(&[&long_request[..], &long_request, &[(0, 0)]].concat()), Some(15_000), "two in a row");
    }

    #[test]
    fn a_new_leader_begins_with_the_shortest_time_of_all_ingresses() {
        let mut service = ServiceTime::default();
        [17_000, 20, 300].into_iter().for_each(|ms| service.inherit(Timestamp(0), ms));
        assert_eq!(service.estimate_us(), Some(20_000));
    }
}
