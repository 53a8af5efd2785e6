//! Accumulates how long an app's requests are open, and how long its replicas take to answer.

use bellows_types::request_totals::{AnswerTimes, MeteredRequests, RequestTotals};

use crate::units::{Millis, Timestamp};

const SECOND: Millis = Millis(1_000);
/// The usual time of an answer comes from the last one or two groups of this many seconds with answers.
const SECONDS_IN_GROUP: u32 = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RequestMeter {
    totals: RequestTotals,
    counted_until: Timestamp,
    streaming: u32,
    fastest: FastestSecond,
    /// See `MeteredRequests::no_wake`.
    pub(super) no_wake: u32,
}

/// Finds the recent second with the fastest answers. Stalls and queues only make answers slower.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct FastestSecond {
    current: Option<(Timestamp, AnswerTimes)>,
    /// Complete seconds in the newer group.
    seconds: u32,
    /// The lowest mean of each group in microseconds, the newer one first.
    means: [Option<u64>; 2],
}

impl FastestSecond {
    fn note(&mut self, now: Timestamp, answer: AnswerTimes) {
        if let Some((_, complete)) = self.current.take_if(|(since, _)| *since + SECOND <= now) {
            if self.seconds == SECONDS_IN_GROUP {
                (self.seconds, self.means) = (0, [None, self.means[0]]);
            }
            self.seconds += 1;
            self.means[0] = self.means[0].into_iter().chain(complete.mean_us()).min();
        }
        self.current.get_or_insert((now, AnswerTimes::default())).1.add(answer);
    }

    fn mean_ms(&self) -> Option<u64> {
        let complete = self.means.into_iter().flatten().min();
        complete.or_else(|| self.current?.1.mean_us()).map(|us| us.div_ceil(1_000))
    }
}

impl RequestMeter {
    /// Adds the time since the last call, during which `open` requests were held or in replicas.
    pub(super) fn advance(&mut self, now: Timestamp, open: u32) {
        let elapsed = (now - self.counted_until).0;
        self.counted_until = self.counted_until.max(now);
        self.totals.open_ms += elapsed * u64::from(open);
        self.totals.streaming_ms += elapsed * u64::from(self.streaming);
    }

    pub(super) fn note_answer(&mut self, took: Millis, is_first: bool) {
        let answer = AnswerTimes { count: 1, total_ms: took.0 };
        if is_first {
            self.totals.first_answers.add(answer);
        } else {
            self.totals.answers.add(answer);
            self.fastest.note(self.counted_until, answer);
        }
    }

    pub(super) fn stream_began(&mut self) {
        self.streaming += 1;
    }

    pub(super) fn stream_ended(&mut self) {
        self.streaming = self.streaming.saturating_sub(1);
    }

    pub(super) fn usual_answer_ms(&self) -> Option<u64> {
        self.fastest.mean_ms()
    }

    pub(super) fn read(&self, in_new_replicas: u32) -> MeteredRequests {
        MeteredRequests {
            totals: self.totals,
            streaming: self.streaming,
            in_new_replicas,
            usual_answer_ms: self.usual_answer_ms(),
            no_wake: self.no_wake,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_time_outlasts_a_stall_and_follows_a_lasting_change() {
        let mut meter = RequestMeter::default();
        let mut answer_each_second = |seconds: std::ops::Range<u64>, took| {
            for second in seconds {
                meter.advance(Timestamp(second * 1_000), 0);
                meter.note_answer(Millis(took), false);
            }
            meter.read(0).usual_answer_ms
        };
        assert_eq!(answer_each_second(0..0, 0), None);
        assert_eq!(answer_each_second(0..40, 20), Some(20));
        assert_eq!(answer_each_second(600..620, 9_000), Some(20));
        assert_eq!(answer_each_second(620..690, 300), Some(300));
    }
}
