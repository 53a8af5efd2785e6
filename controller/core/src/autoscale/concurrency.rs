//! Computes how many requests an app has to serve at once.
//!
//! The number of open requests is a poor measure: it also grows while replicas start or a database stalls, and more replicas help with
//! neither. So the measure is the rate of arrivals times the usual service time (Little's law), and the open requests only bound it.

use bellows_types::units::Millis;

use crate::state::load_history::{LoadHistory, LoadSample, PeriodLoad};

/// Replicas that start for waiting requests while the service time is unknown, or no answers come.
const FEW_REPLICAS: u64 = 4;
/// Reports of different ingresses about the same moment arrive within this time.
const SHORTEST_PERIOD: Millis = Millis(250);
/// A burst that is shorter than this part of a start is over before a replica could help.
const START_PARTS: u64 = 16;
/// A shorter period decides when its arrivals differ from the longer one's rate by this many standard deviations.
const DEVIATIONS: u64 = 4;
/// Requests pile up while replicas start. With this many times the excess load, they are worked off in a third of a start.
const BACKLOG_FACTOR: u64 = 3;
/// With fewer held requests, the expected backlog is less than their number.
const HELD_FOR_A_TREND: u64 = 8;
/// Once a replica is ready, held requests are worked off within this part of the hold time.
const HOLD_PARTS: u64 = 4;
/// Streams are averaged over this time.
const STREAM_PERIOD: Millis = Millis(1_000);
/// Requests that stay open for this long are not a short peak.
pub const LASTING: Millis = Millis(2_000);

#[derive(Clone, Copy, Debug)]
pub struct ConcurrencyInput<'a> {
    pub history: &'a LoadHistory,
    pub target: u32,
    /// The number of replicas that is wanted so far, without `spare`, which is added to the result again.
    pub wanted: u32,
    pub ready: u32,
    /// The longest period over which arrivals are averaged.
    pub period: Millis,
    pub in_flight: u64,
    /// Further requests in replicas, which came through an ingress that this leader does not hear.
    pub unheard: u64,
    pub held: u64,
    pub oldest_held: Millis,
    pub hold_time: Millis,
    /// The part of `in_flight` whose response has begun.
    pub streaming: u64,
    pub service_us: Option<u64>,
    /// See `RequestCounts::is_stalled`.
    pub is_stalled: bool,
    /// See `RequestCounts::is_answering`.
    pub is_answering: bool,
    pub start_time: Millis,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConcurrentRequests {
    pub count: u64,
    /// The part of `count` that only works off held requests.
    pub for_backlog: u64,
    /// Requests stay open for longer than the service time explains. This is the count without them.
    pub without_longer: Option<u64>,
    /// The calculation in words.
    pub text: String,
}

pub fn concurrent_requests(input: &ConcurrencyInput<'_>) -> ConcurrentRequests {
    match input.service_us {
        Some(service_us) => measured(input, service_us),
        None => unmeasured(input),
    }
}

fn measured(input: &ConcurrencyInput<'_>, service_us: u64) -> ConcurrentRequests {
    let open = input.in_flight + input.held;
    let period = current_period(input, service_us);
    let streams = streams_milli(input);
    let steady = (offered_milli(period, service_us) + streams)
        .min((open * 1_000).max(mean_milli(period.open_ms, period.length)));
    let present = steady.max((steady + backlog_milli(input, service_us)).min(open * 1_000));
    let with_backlog = present.max(steady + expected_backlog_milli(input, service_us, steady));
    let explained = with_backlog.div_ceil(1_000);

    let count = input.unheard + with_longer_requests(input, explained);

    let per_second = period.arrivals_milli * 1_000 / period.length.0.max(1);
    let mut text = format!("{} per second x {} ms", decimal(per_second), decimal(service_us));
    for (milli, what) in [
        (streams, "streaming"),
        (with_backlog - steady, "for the backlog"),
        ((count - input.unheard - explained) * 1_000, "because requests stay open for longer"),
    ] {
        if milli >= 100 {
            text += &format!(" + {} {what}", decimal(milli));
        }
    }
    let without_longer = (count > input.unheard + explained).then_some(input.unheard + explained);
    ConcurrentRequests { count, without_longer, for_backlog: explained - steady.div_ceil(1_000), text }
}

/// Adds to the `explained` requests for those that stay open. They may be much longer than usual, which shows only when they end.
fn with_longer_requests(input: &ConcurrencyInput<'_>, explained: u64) -> u64 {
    let target = u64::from(input.target);
    let filled = explained.div_ceil(target).max(1) * target;
    let lasting = input.history.least(LASTING, LoadSample::open);
    if lasting <= filled {
        return explained;
    }
    // More replicas do not help requests that are in a replica. One more serves the next ones.
    let least = filled + 1;
    let in_stall = if input.is_stalled && input.held > 0 { FEW_REPLICAS } else { 0 };
    // Answers show that it is no stall: long requests have filled the replicas, and short ones wait behind them.
    let are_replicas_filled = input.history.least(LASTING, |sample| sample.in_flight) > filled;
    let has_queue = input.history.least(LASTING, |sample| sample.held) > 0;
    let is_blocked = (has_queue || input.is_stalled) && !input.history.is_shrinking(LASTING);
    let for_mix = if input.is_answering && are_replicas_filled && is_blocked {
        u64::from(input.ready.min(input.wanted)) + 1
    } else {
        0
    };
    // A stall of only some requests looks the same, so it adds no more than a few.
    least.max(lasting.min(in_stall.max(for_mix) * target).min(filled + FEW_REPLICAS * target))
}

/// Requests without an answer share a few replicas: they may wait for a start, also for that of an app which this one calls.
fn unmeasured(input: &ConcurrencyInput<'_>) -> ConcurrentRequests {
    let streams = streams_milli(input).div_ceil(1_000).min(input.streaming);
    let unanswered = input.in_flight.saturating_sub(input.streaming);
    // A new leader may know no service time, and must keep the replicas that are in use.
    let replicas = FEW_REPLICAS.max(u64::from(input.wanted).saturating_sub(streams.div_ceil(u64::from(input.target))));
    let waiting = (input.held + input.unheard + unanswered).min(replicas * u64::from(input.target));
    let text = format!("the service time is not measured yet, so waiting requests get at most {replicas} replicas");
    ConcurrentRequests { count: streams + waiting, for_backlog: 0, without_longer: None, text }
}

/// Returns the longest period that agrees with all shorter ones. A long period averages chance out; a short one shows a change at once.
fn current_period(input: &ConcurrencyInput<'_>, service_us: u64) -> PeriodLoad {
    let shortest =
        SHORTEST_PERIOD.max(Millis(service_us / 1_000)).max(Millis(input.start_time.0 / START_PARTS).min(input.period));
    let mut length = input.period.min(input.history.age()).max(shortest);
    let mut chosen = input.history.during(length);
    while length > shortest {
        length = Millis(length.0 / 2).max(shortest);
        let shorter = input.history.during(length);
        let expected = chosen.arrivals_milli * length.0 / chosen.length.0;
        // The variance of independent arrivals equals their expected number.
        if shorter.arrivals_milli.abs_diff(expected) > DEVIATIONS * (expected * 1_000).isqrt() + 1_000 {
            chosen = shorter;
        }
    }
    chosen
}

fn offered_milli(period: PeriodLoad, service_us: u64) -> u64 {
    let work = u128::from(period.arrivals_milli) * u128::from(service_us);
    u64::try_from(work / u128::from(period.length.0.max(1) * 1_000)).unwrap_or(u64::MAX / 2)
}

fn streams_milli(input: &ConcurrencyInput<'_>) -> u64 {
    let (mean, now) =
        (mean_milli(input.history.during(STREAM_PERIOD).streaming_ms, STREAM_PERIOD), input.streaming * 1_000);
    // Reports take different times, so the mean of a constant number varies a little.
    if mean.abs_diff(now) <= now / 10 { now } else { mean }
}

/// Returns what is needed beside new requests to work off the held ones. Doing that faster than a replica starts gains little, and so does
/// doing it faster than they have waited, unless they would be refused.
fn backlog_milli(input: &ConcurrencyInput<'_>, service_us: u64) -> u64 {
    // Where most requests are streams, a held one will also stay for long.
    if input.streaming * 2 > input.in_flight && input.history.least(STREAM_PERIOD, |sample| sample.in_flight) > 0 {
        return input.held * 1_000;
    }
    let patience =
        if input.ready > 0 { input.oldest_held.min(Millis(input.hold_time.0 / HOLD_PARTS)) } else { input.oldest_held };
    let within_us = input.start_time.max(patience).max(SHORTEST_PERIOD).0 * 1_000;
    input.held * (service_us.saturating_mul(1_000) / within_us).min(1_000)
}

/// Returns what is needed for the requests that will pile up until new replicas are ready. Replicas that are started only then come too late.
fn expected_backlog_milli(input: &ConcurrencyInput<'_>, service_us: u64, steady_milli: u64) -> u64 {
    // A burst that arrived at one moment does not grow.
    if input.held == 0 || input.oldest_held < SHORTEST_PERIOD + SHORTEST_PERIOD {
        return 0;
    }
    let arriving = offered_milli(input.history.during(SHORTEST_PERIOD), service_us).min(steady_milli);
    let excess = arriving.saturating_sub(input.in_flight * 1_000);
    // What piles up during a quick start is less than one service time's worth of requests.
    let service_times = input.start_time.0.saturating_mul(1_000_000) / service_us.max(1);
    let expected = excess * service_times.min(BACKLOG_FACTOR * 1_000) / 1_000;
    // A few requests in quick succession may be chance.
    expected.min((input.held * 1_000).saturating_mul(input.held) / HELD_FOR_A_TREND)
}

fn mean_milli(total_ms: u64, length: Millis) -> u64 {
    total_ms.saturating_mul(1_000) / length.0.max(1)
}

/// Formats thousandths with one decimal, or with none if that is zero.
fn decimal(milli: u64) -> String {
    match (milli + 50) / 100 {
        tenths if tenths % 10 == 0 => format!("{}", tenths / 10),
        tenths => format!("{}.{}", tenths / 10, tenths % 10),
    }
}
