//! Requests for an app, as its ingresses count them.

use std::collections::{BTreeMap, VecDeque};

use serde::Serialize;

use super::load_history::{LoadHistory, LoadSample};
use super::service_time::{ServiceTime, StreamTime};
use crate::ids::NodeId;
use bellows_types::request_totals::MeteredRequests;
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;

#[derive(Clone, Debug, Default, Serialize)]
pub struct RequestCounts {
    /// By the ingress's node, for each that subscribed.
    pub ingresses: BTreeMap<NodeId, IngressCounts>,
    /// Sum over the ingresses.
    pub held: u64,
    pub arrivals: Arrivals,
    /// A request has arrived since the autoscaler last looked.
    pub was_used: bool,
    /// What the ingresses have reported so far. Its open requests are not used.
    reported: LoadSample,
    pub history: LoadHistory,
    service_time: ServiceTime,
    /// See `RequestTotals::first_answers`.
    pub first_answer_time: ServiceTime,
    stream_time: StreamTime,
    /// Requests that the ingresses have refused so far.
    refused: u64,
    pub last_answer: Timestamp,
    /// Since when replicas that have not answered yet have had requests, and whether their start was long over by then.
    in_new_replicas: Option<(Timestamp, bool)>,
    /// Such warm replicas have answered their first requests.
    has_warm_first_answers: bool,
    /// Since when replicas have had requests and have answered none.
    unanswered_since: Option<Timestamp>,
    /// The held requests wait for a stall to end, for an image, or for room that is being freed. It lasts until the queue is empty, because a shorter
    /// hold time would refuse them just when their replicas start.
    pub holds_longer: bool,
    /// Since when the replicas' owners count more requests than the ingresses have forwarded.
    excess_since: Option<Timestamp>,
}

/// The last report of one ingress. A silent ingress keeps its counts: silence is not the same as no requests.
#[derive(Clone, Debug, Default, Serialize)]
pub struct IngressCounts {
    pub held: u32,
    /// See `AppTraffic::forwarded`.
    pub forwarded: Option<u32>,
    /// Since its session began.
    pub arrivals: u64,
    /// Since its session began.
    pub refused: u64,
    pub last_refusal: Option<(String, Timestamp)>,
    /// How long its oldest held request had waited when it reported.
    pub oldest_held: Millis,
    /// See `AppTraffic::metered`.
    pub metered: Option<MeteredRequests>,
    /// When it reported, or subscribed.
    pub at: Timestamp,
    /// Reported in the session that is open now.
    pub current: bool,
}

/// Recent arrivals in buckets of time.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Arrivals(VecDeque<(u64, u64)>);

const BUCKET_MS: u64 = 250;

impl Arrivals {
    /// Adds requests that arrived between two reports, spread evenly over that time.
    pub fn note(&mut self, from: Timestamp, to: Timestamp, count: u64, window: Millis) {
        let oldest = Timestamp(to.0.saturating_sub(window.0)).0 / BUCKET_MS;
        let (first, last) = ((from.0 / BUCKET_MS).max(oldest), to.0 / BUCKET_MS);
        let buckets = last - first.min(last) + 1;
        for step in 0..buckets {
            // The difference of two rounded sums, so that the shares add up to `count`.
            let share = count * (step + 1) / buckets - count * step / buckets;
            self.add(last + 1 + step - buckets, share);
        }
        while self.0.front().is_some_and(|(bucket, _)| *bucket < oldest) {
            self.0.pop_front();
        }
    }

    fn add(&mut self, bucket: u64, count: u64) {
        let at = self.0.partition_point(|(other, _)| *other < bucket);
        match self.0.get_mut(at) {
            Some((other, sum)) if *other == bucket => *sum += count,
            _ if count > 0 => self.0.insert(at, (bucket, count)),
            _ => {}
        }
    }

    /// Returns the rate over the window, rounded up.
    pub fn per_second(&self, now: Timestamp, window: Millis) -> u64 {
        let oldest = Timestamp(now.0.saturating_sub(window.0)).0 / BUCKET_MS;
        let sum: u64 = self.0.iter().filter(|(bucket, _)| *bucket > oldest).map(|(_, count)| count).sum();
        (sum * 1_000).div_ceil(window.0.max(1))
    }
}

/// Reports of different nodes about the same moment arrive within this time.
const REPORT_SKEW: Millis = Millis(500);

/// Requests that stay open for this long are not a short peak, and a shorter time without answers is no stall.
pub const LASTING: Millis = Millis(2_000);

/// Sums over the ingresses' last reports.
#[derive(Clone, Copy, Debug, Default)]
pub struct OpenRequests {
    pub forwarded: u64,
    pub streaming: u64,
    pub in_new_replicas: u64,
    pub oldest_held: Millis,
}

impl RequestCounts {
    /// Replaces the report of an ingress that has subscribed, and adds what it has counted since the previous one.
    pub fn note_report(&mut self, node: NodeId, report: IngressCounts, rate_window: Millis) {
        let Some(ingress) = self.ingresses.get_mut(&node) else { return };
        let (now, metered, arrivals) = (report.at, report.metered, report.arrivals);
        self.held = self.held - u64::from(ingress.held) + u64::from(report.held);
        let refused = report.refused;
        let before = std::mem::replace(ingress, report);
        // The arrivals of a new session start at zero.
        let (arrived, since) =
            if before.current { (arrivals.saturating_sub(before.arrivals), before.at) } else { (arrivals, now) };
        self.arrivals.note(since, now, arrived, rate_window);
        self.was_used |= arrived > 0;
        self.reported.arrivals = self.reported.arrivals.saturating_add(arrived);
        self.refused += refused.saturating_sub(if before.current { before.refused } else { 0 });

        let Some(MeteredRequests { totals, usual_answer_ms, .. }) = metered else { return };
        let earlier = before.metered.filter(|_| before.current).map(|metered| metered.totals);
        self.stream_time.note(totals, earlier.unwrap_or_default());
        // The first report of a session holds all answers since the agent started, also those of old stalls.
        let Some(earlier) = earlier else {
            self.service_time.inherit(usual_answer_ms.map(|ms| ms.saturating_mul(1_000)));
            return self.first_answer_time.inherit(totals.first_answers.mean_us());
        };
        let reported = &mut self.reported;
        reported.open_ms = reported.open_ms.saturating_add(totals.open_ms.saturating_sub(earlier.open_ms));
        let (answers, first_answers) =
            (totals.answers.since(earlier.answers), totals.first_answers.since(earlier.first_answers));
        reported.answers = reported.answers.saturating_add(answers.count + first_answers.count);
        self.service_time.note(now, answers);
        self.first_answer_time.note(now, first_answers);
        if answers.count + first_answers.count > 0 {
            self.last_answer = now;
            self.unanswered_since = None;
        }
    }

    /// Returns the usual time until an answer in microseconds, if it is known.
    pub fn service_us(&self) -> Option<u64> {
        self.service_time.estimate_us()
    }

    /// Returns how long a request usually occupies a replica, in microseconds.
    ///
    /// A replica's first answers may include its start. They count only if there are no others, and if `trusts_first_answers`
    /// or they came from warm replicas.
    pub fn duration_us(&self, trusts_first_answers: bool) -> Option<u64> {
        let first_us = self.first_answer_time.estimate_us();
        match self.service_us().or(first_us.filter(|_| trusts_first_answers || self.has_warm_first_answers)) {
            Some(until_answer_us) => Some(until_answer_us.saturating_add(self.stream_time.mean_us())),
            None => Some(self.stream_time.mean_us()).filter(|stream_us| first_us.is_some_and(|us| *stream_us > us)),
        }
    }

    /// Returns how much longer than usual a replica's first answers take, because its program listens before it has loaded.
    pub fn loading_time(&self) -> Millis {
        let both = self.first_answer_time.estimate_us().zip(self.service_us());
        Millis(both.map_or(0, |(first_us, usual_us)| first_us.saturating_sub(usual_us) / 1_000))
    }

    /// Forgets the load so far, but not how long requests take.
    pub fn restart_history(&mut self, now: Timestamp) {
        self.sample(now, 0, false);
        self.history.restart();
        self.was_used = false;
    }

    /// Returns the requests in replicas whose responses have not begun, as far as connected ingresses count them.
    pub fn unanswered(&self) -> u64 {
        let count = |ingress: &IngressCounts| Some(ingress.forwarded?.saturating_sub(ingress.metered?.streaming));
        self.ingresses.values().filter(|ingress| ingress.current).filter_map(count).map(u64::from).sum()
    }

    /// Returns for how long replicas have had requests and have answered none.
    pub fn silence(&self, now: Timestamp) -> Millis {
        self.unanswered_since.map_or(Millis(0), |since| now - since)
    }

    /// Returns whether a request that has been open since this time has stalled.
    pub fn is_unusually_long(&self, now: Timestamp, since: Timestamp) -> bool {
        now - since >= LASTING.max(Millis(self.service_us().unwrap_or(0) / 1_000 * 2))
    }

    /// Adds a sample to the history. Returns `None` if some ingress does not measure times, or none has subscribed.
    ///
    /// The replicas work on at most `at_once` of the requests that they have not answered.
    pub fn sample(&mut self, now: Timestamp, at_once: u64, are_replicas_warm: bool) -> Option<OpenRequests> {
        let (mut sample, mut open) = (self.reported, OpenRequests::default());
        for ingress in self.ingresses.values() {
            let (metered, forwarded) = (ingress.metered?, u64::from(ingress.forwarded?));
            // An ingress reports only changes, so its requests have stayed open since its report.
            let age = now - ingress.at;
            sample.open_ms = sample.open_ms.saturating_add(age.0 * (forwarded + u64::from(ingress.held)));
            open.forwarded += forwarded;
            open.streaming += u64::from(metered.streaming);
            open.in_new_replicas += u64::from(metered.in_new_replicas);
            if ingress.held > 0 {
                open.oldest_held = open.oldest_held.max(Millis(ingress.oldest_held.0.saturating_add(age.0)));
            }
        }
        if open.in_new_replicas > 0 {
            self.in_new_replicas.get_or_insert((now, are_replicas_warm));
        } else if let Some((since, were_warm)) = self.in_new_replicas.take() {
            self.has_warm_first_answers |= were_warm && self.last_answer > since;
        }
        let loading = self.loading_time();
        let is_loading = self.in_new_replicas.is_some_and(|(since, _)| now - since < loading + loading);
        let in_loaded = open.forwarded.saturating_sub(if is_loading { open.in_new_replicas } else { 0 });
        sample.working = in_loaded.min(at_once.saturating_add(open.streaming));
        sample.open = open.forwarded + self.held;
        sample.ended = sample.arrivals.saturating_sub(self.refused + sample.open);
        self.history.note(now, sample);
        self.unanswered_since = (open.forwarded > open.streaming).then(|| self.unanswered_since.unwrap_or(now));
        (!self.ingresses.is_empty()).then_some(open)
    }

    /// Returns the requests in flight, given the sum that the replicas' owners report.
    ///
    /// That sum counts a client twice when its next request goes to a node that reports sooner. So requests are counted where they arrived.
    /// An excess that lasts is real: it comes through an ingress that this leader does not hear.
    pub fn in_flight(&mut self, now: Timestamp, at_owners: u64) -> u64 {
        let no_wake =
            self.ingresses.values().filter_map(|ingress| ingress.metered).map(|metered| u64::from(metered.no_wake));
        let at_owners = at_owners.saturating_sub(no_wake.sum());
        let forwarded: Option<u64> = self.ingresses.values().map(|ingress| ingress.forwarded.map(u64::from)).sum();
        let forwarded = forwarded.filter(|_| !self.ingresses.is_empty()).unwrap_or(at_owners);
        self.excess_since = (at_owners > forwarded).then(|| self.excess_since.unwrap_or(now));
        if self.excess_since.is_some_and(|since| now - since >= REPORT_SKEW) { at_owners } else { forwarded }
    }

    /// Returns how many ingresses have not reported since their session ended.
    pub fn silent_ingresses(&self) -> u32 {
        u32::try_from(self.ingresses.values().filter(|ingress| !ingress.current).count()).unwrap_or(u32::MAX)
    }

    pub fn oldest_report(&self) -> Option<Timestamp> {
        self.ingresses.values().map(|ingress| ingress.at).min()
    }

    pub fn remove_ingress(&mut self, node: NodeId) {
        if let Some(ingress) = self.ingresses.remove(&node) {
            self.held -= u64::from(ingress.held);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrivals_are_spread_over_the_time_between_reports() {
        let window = Millis(2_000);
        let mut arrivals = Arrivals::default();
        for second in 1..=5 {
            arrivals.note(Timestamp(second * 1_000 - 1_000), Timestamp(second * 1_000), 100, window);
        }
        let rate = arrivals.per_second(Timestamp(5_000), window);
        assert!((90..=115).contains(&rate), "{rate}");
        assert!(arrivals.0.len() <= 10, "{arrivals:?}");
        assert_eq!(arrivals.per_second(Timestamp(7_600), window), 0);
    }

    #[test]
    fn requests_that_move_between_nodes_count_once() {
        let mut counts = RequestCounts::default();
        counts.ingresses.insert(NodeId(1), IngressCounts { forwarded: Some(40), ..IngressCounts::default() });
        let at_owners = [(0, 78), (50, 40), (600, 66), (900, 66), (1_100, 66)];
        assert_eq!(at_owners.map(|(now, sum)| counts.in_flight(Timestamp(now), sum)), [40, 40, 40, 40, 66]);
        counts.ingresses.insert(NodeId(2), IngressCounts::default());
        assert_eq!(counts.in_flight(Timestamp(1_200), 7), 7, "an agent without counters");
    }

    #[test]
    fn spreading_keeps_the_sum() {
        let mut arrivals = Arrivals::default();
        arrivals.note(Timestamp(10_100), Timestamp(11_400), 7, Millis(2_000));
        assert_eq!(arrivals.0.iter().map(|(_, count)| count).sum::<u64>(), 7);
        arrivals.note(Timestamp(11_400), Timestamp(11_400), 3, Millis(2_000));
        assert_eq!(arrivals.0.iter().map(|(_, count)| count).sum::<u64>(), 10);
        assert!(arrivals.0.iter().zip(arrivals.0.iter().skip(1)).all(|(one, next)| one.0 < next.0));
    }
}
