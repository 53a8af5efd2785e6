//! The requests that have piled up while an app started.
//!
//! They queue inside the first replicas, so the times of their answers say little about the service time. Only the fastest counts.

use bellows_types::request_totals::AnswerTimes;
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;
use serde::Serialize;

use super::load_history::LoadHistory;

/// A backlog that has not shrunk during this time is no longer due to the start.
const SHRINKS_WITHIN: Millis = Millis(4_000);
/// Answers are watched for this part of the time that the fastest took.
const CONFIRMING_PARTS: u64 = 4;

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct StartBacklog {
    /// The requests came to replicas that were warm, and only had not had one yet.
    were_replicas_warm: bool,
    first_answer_at: Option<Timestamp>,
    /// In microseconds. See `RequestTotals` for the two kinds.
    fastest_answer_us: Option<u64>,
    fastest_first_answer_us: Option<u64>,
}

impl StartBacklog {
    pub fn new(were_replicas_warm: bool) -> Self {
        Self { were_replicas_warm, ..Self::default() }
    }

    pub fn note_answers(&mut self, now: Timestamp, answers: AnswerTimes, first_answers: AnswerTimes) {
        let faster = |known: Option<u64>, new: AnswerTimes| known.into_iter().chain(new.mean_us()).min();
        self.fastest_answer_us = faster(self.fastest_answer_us, answers);
        self.fastest_first_answer_us = faster(self.fastest_first_answer_us, first_answers);
        if answers.count + first_answers.count > 0 {
            self.first_answer_at.get_or_insert(now);
        }
    }

    /// Returns an upper bound of the service time, once a replica has answered a request that did not wait for its start.
    pub fn service_us(&self) -> Option<u64> {
        let fastest = self.fastest_answer_us.into_iter().chain(self.fastest_first_answer_us).min();
        fastest.filter(|_| self.were_replicas_warm || self.fastest_answer_us.is_some())
    }

    /// The same, once faster answers have had time to follow. The oldest requests end first, also after waiting for another app's start.
    pub fn confirmed_service_us(&self, now: Timestamp) -> Option<u64> {
        let observed = now - self.first_answer_at?;
        self.service_us().filter(|us| observed >= Millis(us / 1_000 / CONFIRMING_PARTS).min(SHRINKS_WITHIN))
    }

    pub fn has_ended(&self, now: Timestamp, open: u64, history: &LoadHistory) -> bool {
        let is_shrinking = history.is_shrinking(SHRINKS_WITHIN);
        open == 0 || self.first_answer_at.is_some_and(|at| now >= at + SHRINKS_WITHIN && !is_shrinking)
    }
}
