//! How long an app usually takes to answer a request.
//!
//! Stalls, starts and queues only make answers slower, so the estimate leans to the quick ones. Where that is too low, the
//! age of the open requests shows it (`autoscale::concurrency`).

use std::collections::VecDeque;

use bellows_types::request_totals::{AnswerTimes, RequestTotals};
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;
use serde::Serialize;

const BUCKET: Millis = Millis(1_000);
/// Only seconds with answers count, so the time outlasts any pause.
const MAX_BUCKETS: usize = 9;
/// Beyond this many responses, the earlier ones count half.
const REMEMBERED_STREAMS: u64 = 256;

#[derive(Clone, Debug, Default, Serialize)]
pub struct ServiceTime {
    /// The answers of each second, with the time of the first one. Oldest first.
    buckets: VecDeque<(Timestamp, AnswerTimes)>,
    estimate_us: Option<u64>,
}

impl ServiceTime {
    /// Takes in what was measured for an earlier leader. The shortest time counts: an ingress may have seen only a stall.
    pub fn inherit(&mut self, time_us: Option<u64>) {
        if self.buckets.is_empty() {
            self.estimate_us = self.estimate_us.into_iter().chain(time_us).min();
        }
    }

    pub fn note(&mut self, now: Timestamp, answers: AnswerTimes) {
        if answers.count == 0 {
            return;
        }
        match self.buckets.back_mut().filter(|(since, _)| now < *since + BUCKET) {
            Some((_, latest)) => latest.add(answers),
            None => self.buckets.push_back((now, answers)),
        }
        self.buckets.drain(..self.buckets.len().saturating_sub(MAX_BUCKETS));

        let mut means: Vec<u64> = self.buckets.iter().filter_map(|(_, bucket)| bucket.mean_us()).collect();
        means.sort_unstable();
        self.estimate_us = means.get(means.len().saturating_sub(1) / 3).copied();
    }

    /// Returns the time in microseconds that a third of the latest seconds stayed within. `None` before the first answer.
    pub fn estimate_us(&self) -> Option<u64> {
        self.estimate_us
    }

    /// Returns the mean of the slowest of those seconds.
    pub fn slowest(&self) -> Millis {
        let slowest_us = self.buckets.iter().filter_map(|(_, bucket)| bucket.mean_us()).max();
        Millis(slowest_us.or(self.estimate_us).unwrap_or(0) / 1_000)
    }
}

/// How long responses stay open after they have begun: downloads, streamed answers, WebSockets.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct StreamTime(AnswerTimes);

impl StreamTime {
    /// Takes in what an ingress has counted between two reports.
    pub fn note(&mut self, totals: RequestTotals, earlier: RequestTotals) {
        let answers = |totals: RequestTotals| totals.answers.count.saturating_add(totals.first_answers.count);
        self.0.add(AnswerTimes {
            count: answers(totals).saturating_sub(answers(earlier)),
            total_ms: totals.streaming_ms.saturating_sub(earlier.streaming_ms),
        });
        while self.0.count > REMEMBERED_STREAMS {
            self.0 = AnswerTimes { count: self.0.count / 2, total_ms: self.0.total_ms / 2 };
        }
    }

    pub fn mean_us(self) -> u64 {
        self.0.mean_us().unwrap_or(0)
    }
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
        assert_eq!(then(&[(100, 900); 7]), Some(900), "slower requests");
        assert_eq!(then(&[(1, 15_000), (0, 0)]), Some(10), "one long request");
    }

    #[test]
    fn a_new_leader_begins_with_the_shortest_time_of_all_ingresses() {
        let mut service = ServiceTime::default();
        [17_000, 20, 300].into_iter().for_each(|ms| service.inherit(Some(ms * 1_000)));
        assert_eq!(service.estimate_us(), Some(20_000));
    }
}
