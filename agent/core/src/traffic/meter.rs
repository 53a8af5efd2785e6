//! Accumulates how long an app's requests are open, and how long its replicas take to answer.

use bellows_types::request_totals::{AnswerTimes, MeteredRequests, RequestTotals};

use crate::units::{Millis, Timestamp};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RequestMeter {
    totals: RequestTotals,
    counted_until: Timestamp,
    streaming: u32,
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
        let times = if is_first { &mut self.totals.first_answers } else { &mut self.totals.answers };
        times.add(AnswerTimes { count: 1, total_ms: took.0 });
    }

    pub(super) fn stream_began(&mut self) {
        self.streaming += 1;
    }

    pub(super) fn stream_ended(&mut self) {
        self.streaming = self.streaming.saturating_sub(1);
    }

    pub(super) fn read(&self, in_new_replicas: u32) -> MeteredRequests {
        MeteredRequests { totals: self.totals, streaming: self.streaming, in_new_replicas }
    }
}
