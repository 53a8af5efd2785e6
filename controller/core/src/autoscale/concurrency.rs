//! Computes how many requests an app has to serve at once.
//!
//! ```text
//! duration = the usual time of an answer, or the age of the requests in replicas if that is more
//! serving  = arrivals per second x duration (Little's law), at least the old requests, at most the open ones
//! backlog  = queued requests x duration / a third of a start, at most one for each
//! ```
//!
//! The plain number of open requests would also count those that wait for a start, and are answered in a moment after it.
//! `growth` checks afterwards that more replicas do help.

use bellows_types::units::Millis;

use crate::state::load_history::{LoadHistory, PeriodLoad};
use crate::state::requests::LASTING;

/// So many replicas may start without any evidence that they are needed, or that they help.
pub const FEW_REPLICAS: u32 = 4;
/// Reports of different ingresses about the same moment arrive within this time.
pub const SHORTEST_PERIOD: Millis = Millis(250);
/// A count that differs from the expected one by this many standard deviations is not chance.
const DEVIATIONS: u64 = 3;
/// A burst that is shorter than this part of a start is over before a replica could help.
const START_PARTS: u64 = 16;
/// A queue is worked off within this part of a start.
const BACKLOG_PARTS: u64 = 3;
/// A mean duration is trusted when this many requests have ended for each one that is still in a replica.
const ENDED_PER_OPEN: u64 = 8;
/// So many requests show no trend yet.
const FEW_REQUESTS: u64 = 8;

#[derive(Clone, Copy, Debug)]
pub struct ConcurrencyInput<'a> {
    pub history: &'a LoadHistory,
    pub target: u32,
    /// The longest period over which arrivals are averaged.
    pub period: Millis,
    /// See `RequestCounts::duration_us`.
    pub usual_us: Option<u64>,
    pub start_time: Millis,
    pub in_flight: u64,
    /// Two parts of `in_flight`: see `MeteredRequests`.
    pub streaming: u64,
    pub in_new_replicas: u64,
    pub held: u64,
    pub oldest_held: Millis,
    /// The app has a `concurrency.limit`, so requests queue at the ingress, where a new replica can take them.
    pub has_limit: bool,
    /// Some request was answered since the count last changed.
    pub is_answering: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConcurrentRequests {
    pub count: u64,
    /// The part of `count` that the arrivals alone would not need.
    pub for_backlog: u64,
    /// The backlog needs more replicas than the arrivals do.
    pub is_sudden: bool,
    /// The time over which the arrivals were averaged.
    pub period: PeriodLoad,
    pub duration: Millis,
    /// The calculation in words.
    pub text: String,
}

pub fn concurrent_requests(input: &ConcurrencyInput<'_>) -> ConcurrentRequests {
    let usual_us = input.usual_us.unwrap_or(0);
    let duration_us = usual_us.max(duration_by_age_us(input));
    let period = current_period(input, duration_us);

    let offered = period.offered_milli(duration_us);
    let usual = period.offered_milli(usual_us);
    let open = (input.open() * 1_000).max(period.mean_milli(period.open_ms));
    let by_age = offered.min(open).max(old_requests_milli(input, usual)).min(input.most_by_age() * 1_000);
    let serving = usual.min(open).max(by_age);

    let backlog = backlog_milli(input, if input.has_limit { duration_us } else { usual_us }, serving);
    let unmeasured = if input.usual_us.is_none() { input.open().min(input.few()) } else { 0 };
    let count = (serving + backlog).div_ceil(1_000).max(unmeasured);
    ConcurrentRequests {
        count,
        for_backlog: count - serving.min(offered.max(input.streaming * 1_000)).div_ceil(1_000),
        is_sudden: backlog >= serving.max(2_000 * u64::from(input.target)),
        period,
        duration: Millis(duration_us / 1_000),
        text: if input.usual_us.is_none() && count == unmeasured {
            format!("the service time is not measured yet, so waiting requests get at most {FEW_REPLICAS} replicas")
        } else {
            describe(input, period, duration_us, (serving, backlog))
        },
    }
}

impl ConcurrencyInput<'_> {
    pub(super) fn open(&self) -> u64 {
        self.in_flight + self.held
    }

    fn few(&self) -> u64 {
        u64::from(FEW_REPLICAS) * u64::from(self.target)
    }

    /// Returns how many requests may count only because they are old.
    ///
    /// Without a limit they wait inside replicas, where a new one cannot take them. It only serves the next ones.
    fn most_by_age(&self) -> u64 {
        if self.has_limit {
            return u64::from(u32::MAX);
        }
        let in_loaded_replicas = self.history.working().saturating_sub(self.in_new_replicas);
        let with_free_replica = if self.is_answering { in_loaded_replicas + u64::from(self.target) } else { 0 };
        with_free_replica.max(self.few() + self.streaming)
    }
}

/// Returns the requests that have stayed in replicas, and one more if others are answered beside them.
fn old_requests_milli(input: &ConcurrencyInput<'_>, usual_milli: u64) -> u64 {
    let lately = input.history.during(LASTING);
    let lasting_milli = input.history.least(LASTING, |sample| sample.working) * 1_000;
    // Usual requests also overlap all the time, so only a far larger number shows old ones.
    if lasting_milli > 2 * usual_milli && lately.ended_milli > 0 && lately.arrivals_milli > 0 {
        return lasting_milli + 1_000;
    }
    (input.history.working() * 1_000).saturating_sub(lately.arrivals_milli)
}

/// Returns a lower bound of the mean duration: the requests in replicas count as if they ended now.
///
/// A short period shows a change at once. It is lengthened until the requests that ended in it outweigh those.
fn duration_by_age_us(input: &ConcurrencyInput<'_>) -> u64 {
    let working = input.history.working();
    let mut duration_us = 0;
    let mut length = SHORTEST_PERIOD;
    loop {
        let period = input.history.during(length);
        let requests_milli = period.ended_milli + working.max(1) * 1_000;
        duration_us = duration_us.max(period.working_ms.saturating_mul(1_000_000) / requests_milli);
        if period.ended_milli == 0 && input.history.least(length, |sample| sample.working) > 0 {
            duration_us = duration_us.max(length.0.saturating_mul(1_000));
        }
        let longest = input.period.max(input.start_time).max(Millis(duration_us / 1_000 * ENDED_PER_OPEN));
        if period.ended_milli >= ENDED_PER_OPEN * working.max(2) * 1_000 || length >= longest.min(input.history.age()) {
            return duration_us;
        }
        length = length + length;
    }
}

/// Returns the longest period that agrees with all shorter ones. A long period averages chance out; a short one shows a change at once.
fn current_period(input: &ConcurrencyInput<'_>, duration_us: u64) -> PeriodLoad {
    let for_start = Millis(input.start_time.0 / START_PARTS).min(input.period);
    let shortest = SHORTEST_PERIOD.max(for_start).max(Millis(duration_us / 1_000));
    let mut length = input.period.min(input.history.age()).max(shortest);
    let longest = input.history.during(length);
    let mut chosen = longest;
    while length > shortest {
        length = Millis(length.0 / 2).max(shortest);
        let shorter = input.history.during(length);
        // A few requests give no rate to compare with, and may be the burst itself.
        let usual = if chosen.arrivals_milli <= FEW_REQUESTS * 1_000 { longest } else { chosen };
        let expected = usual.arrivals_milli * length.0 / usual.length.0;
        // The variance of independent arrivals equals their expected number.
        if shorter.arrivals_milli.abs_diff(expected) > DEVIATIONS * (expected * 1_000).isqrt() + 1_000 {
            chosen = shorter;
        }
    }
    chosen
}

/// Returns what works off the queue beside `serving_milli`, including the requests that join it until new replicas are ready.
fn backlog_milli(input: &ConcurrencyInput<'_>, duration_us: u64, serving_milli: u64) -> u64 {
    let start = input.start_time.max(SHORTEST_PERIOD);
    let within = SHORTEST_PERIOD.max(Millis(start.0 / BACKLOG_PARTS));
    let share_milli = (duration_us / within.0).min(1_000);
    // While a queue lasts, the requests in replicas count in the same way.
    let of_all = if input.oldest_held >= SHORTEST_PERIOD { input.open() * share_milli } else { 0 };
    let with_queue = (serving_milli + input.held * share_milli).max(of_all).min(input.open() * 1_000);
    let present = with_queue.saturating_sub(serving_milli);

    // A burst that arrived at one moment does not grow.
    if input.held == 0 || input.oldest_held < SHORTEST_PERIOD + SHORTEST_PERIOD {
        return present;
    }
    let arriving = input.history.during(SHORTEST_PERIOD).offered_milli(duration_us).min(serving_milli);
    let excess = arriving.saturating_sub(input.in_flight * 1_000);
    // A wait matters little to a request that takes as long itself.
    let durations_milli = (start.0.saturating_mul(1_000_000) / duration_us.max(1)).saturating_sub(1_000);
    let expected = excess * durations_milli.min(BACKLOG_PARTS * 1_000) / 1_000;
    // A few requests in quick succession may be chance.
    present.max(expected.min((input.held * 1_000).saturating_mul(input.held) / FEW_REQUESTS))
}

fn describe(
    input: &ConcurrencyInput<'_>,
    period: PeriodLoad,
    duration_us: u64,
    (serving_milli, backlog_milli): (u64, u64),
) -> String {
    let rate = decimal(period.per_second_milli(period.arrivals_milli));
    let mut text = match input.usual_us {
        Some(usual_us) if usual_us == duration_us => format!("{rate} per second x {} ms", decimal(duration_us)),
        _ => format!("{rate} per second x at least {} ms, by the age of the open requests", decimal(duration_us)),
    };
    let old_milli = serving_milli.saturating_sub(period.offered_milli(duration_us));
    for (milli, what) in [(old_milli, "that stay open"), (backlog_milli, "for the backlog")] {
        if milli >= 100 {
            text += &format!(" + {} {what}", decimal(milli));
        }
    }
    text
}

/// Formats thousandths with one decimal, or with none if that is zero.
pub fn decimal(milli: u64) -> String {
    match (milli + 50) / 100 {
        tenths if tenths % 10 == 0 => format!("{}", tenths / 10),
        tenths => format!("{}.{}", tenths / 10, tenths % 10),
    }
}
