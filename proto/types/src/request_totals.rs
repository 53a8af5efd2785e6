//! What an ingress has counted for an app. The sums only grow, so no demand is lost between two reports.

use serde::{Deserialize, Serialize};

/// Sums over the requests of one ingress's own clients. A TCP connection is a request that is answered when it reaches a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestTotals {
    /// Time from the arrival of each request until its end, or until now.
    pub open_ms: u64,
    /// The part of `open_ms` after a response has begun: downloads, WebSockets, TCP connections.
    pub streaming_ms: u64,
    /// Responses of replicas that had answered before they got the request, or in the first half of its time.
    pub answers: AnswerTimes,
    /// The other responses. Their time may include the start of a program that listens before it has loaded.
    pub first_answers: AnswerTimes,
}

/// Times from sending a request to a replica until its response begins. Server errors are left out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnswerTimes {
    pub count: u64,
    pub total_ms: u64,
}

/// The totals, and what describes the present.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeteredRequests {
    pub totals: RequestTotals,
    /// Requests in replicas whose responses have begun.
    pub streaming: u32,
    /// Requests that were sent to replicas that had not answered yet, and are not answered either.
    pub in_new_replicas: u32,
    /// Mean time of the answers in the fastest of the latest seconds with answers. A new leader begins with it.
    pub usual_answer_ms: Option<u64>,
    /// Requests in replicas that match a route's `no_wake`. Only the replicas' owners count them too.
    #[serde(default)]
    pub no_wake: u32,
}

impl AnswerTimes {
    pub fn add(&mut self, other: Self) {
        self.count = self.count.saturating_add(other.count);
        self.total_ms = self.total_ms.saturating_add(other.total_ms);
    }

    pub fn since(self, earlier: Self) -> Self {
        Self {
            count: self.count.saturating_sub(earlier.count),
            total_ms: self.total_ms.saturating_sub(earlier.total_ms),
        }
    }

    /// Returns the mean in microseconds, because many answers take less than a millisecond.
    pub fn mean_us(self) -> Option<u64> {
        self.total_ms.saturating_mul(1_000).checked_div(self.count)
    }
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::node as proto;

    use super::{AnswerTimes, MeteredRequests, RequestTotals};

    impl From<MeteredRequests> for proto::MeteredRequests {
        fn from(metered: MeteredRequests) -> Self {
            let RequestTotals { open_ms, streaming_ms, answers, first_answers } = metered.totals;
            Self {
                open_ms,
                streaming_ms,
                answers: answers.count,
                answer_ms: answers.total_ms,
                first_answers: first_answers.count,
                first_answer_ms: first_answers.total_ms,
                streaming: metered.streaming,
                in_new_replicas: metered.in_new_replicas,
                usual_answer_ms: metered.usual_answer_ms,
                no_wake: metered.no_wake,
            }
        }
    }

    impl From<proto::MeteredRequests> for MeteredRequests {
        fn from(metered: proto::MeteredRequests) -> Self {
            let totals = RequestTotals {
                open_ms: metered.open_ms,
                streaming_ms: metered.streaming_ms,
                answers: AnswerTimes { count: metered.answers, total_ms: metered.answer_ms },
                first_answers: AnswerTimes { count: metered.first_answers, total_ms: metered.first_answer_ms },
            };
            Self {
                totals,
                streaming: metered.streaming,
                in_new_replicas: metered.in_new_replicas,
                usual_answer_ms: metered.usual_answer_ms,
                no_wake: metered.no_wake,
            }
        }
    }
}
