//! An app's responses of the last minute, and what is wrong with them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::responses::ResponseCounts;

const WINDOW: Duration = Duration::from_secs(60);
/// Responses leave the window in parts of this length.
const SLICE: Duration = Duration::from_secs(15);
/// Fewer failed or slow responses say little about an app.
const LEAST_RESPONSES: u64 = 5;
const HIGH_ERROR_PERCENT: u64 = 5;
/// Long requests are normal for some apps, so an app is compared with itself.
const SLOWDOWN: f32 = 4.0;
const OLDEST_RESPONSES: f32 = 200.0;
const STALLED_AFTER: Duration = Duration::from_secs(15);

#[derive(Clone, Default)]
pub(crate) struct RecentResponses {
    /// With the time at which each began, the oldest first.
    slices: VecDeque<(Instant, ResponseCounts)>,
    /// Since when requests have waited in replicas, and none has succeeded.
    unanswered_since: Option<Instant>,
    unanswered: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HighErrors {
    pub(crate) errors: u64,
    pub(crate) percent: u64,
}

/// The responses of one sample of the history.
#[derive(Clone, Copy)]
pub(crate) struct EarlierResponses {
    pub(crate) latency_ms: f32,
    pub(crate) count: f32,
}

impl RecentResponses {
    pub(super) fn add(&mut self, now: Instant, counts: &ResponseCounts) {
        self.unanswered_since.take_if(|_| counts.by_class[..4] != [0; 4]);
        self.slices.retain(|(start, _)| now < *start + WINDOW);
        match self.slices.back_mut().filter(|(start, _)| now < *start + SLICE) {
            Some((_, slice)) => slice.add(counts),
            None if counts.count() > 0 => self.slices.push_back((now, *counts)),
            None => {}
        }
    }

    fn current(&self, now: Instant) -> impl Iterator<Item = &ResponseCounts> {
        self.slices.iter().filter(move |(start, _)| now < *start + WINDOW).map(|(_, slice)| slice)
    }

    fn sum(&self, now: Instant) -> ResponseCounts {
        let mut sum = ResponseCounts::default();
        self.current(now).for_each(|slice| sum.add(slice));
        sum
    }

    pub(crate) fn high_errors(&self, now: Instant) -> Option<HighErrors> {
        let by_class = self.sum(now).by_class;
        let all = by_class.into_iter().fold(0, u64::saturating_add);
        let errors = by_class[4];
        let percent = errors.saturating_mul(100).checked_div(all)?;
        (errors >= LEAST_RESPONSES && percent >= HIGH_ERROR_PERCENT).then_some(HighErrors { errors, percent })
    }

    /// Divides a request rate among the status classes as in the last minute. The few requests of one sample would make the shares jump.
    pub(crate) fn by_class(&self, now: Instant, rate: f32) -> Option<[f32; 5]> {
        let counts = self.sum(now).by_class.map(|count| count as f32);
        let all: f32 = counts.iter().sum();
        (all > 0.0).then(|| counts.map(|count| rate * count / all))
    }

    /// Returns `None` if only one or two responses would decide it.
    pub(crate) fn percentile_ms(&self, now: Instant, percent: u8) -> Option<f32> {
        let recent = self.sum(now);
        let is_enough = recent.count().saturating_mul(u64::from(100 - percent)) > 200;
        is_enough.then(|| recent.quantile_ms(f32::from(percent) / 100.0)).flatten()
    }

    /// Returns whether responses took this long at different times. Those that were held for one start come together.
    pub(crate) fn is_often_above(&self, now: Instant, latency_ms: f32) -> bool {
        self.current(now).filter(|slice| slice.quantile_ms(0.99) >= Some(latency_ms)).count() > 1
    }

    /// Takes the number of requests that wait in replicas now.
    pub(crate) fn set_unanswered(&mut self, now: Instant, requests: u64) {
        self.unanswered = requests;
        self.unanswered_since = (requests > 0).then(|| self.unanswered_since.unwrap_or(now));
    }

    /// Returns how many requests wait, and for how long none has succeeded, if that is unusual for the app.
    pub(crate) fn stall(
        &self,
        now: Instant,
        earlier: impl FnOnce() -> Vec<EarlierResponses>,
    ) -> Option<(u64, Duration)> {
        let length = now.saturating_duration_since(self.unanswered_since?);
        let is_unusual =
            || lower_quartile_ms(earlier()).is_none_or(|usual_ms| usual_ms * SLOWDOWN <= length.as_secs_f32() * 1e3);
        (self.unanswered >= LEAST_RESPONSES && length >= STALLED_AFTER && is_unusual())
            .then_some((self.unanswered, length))
    }
}

/// Returns the app's usual latency, if that is much lower than `latency_ms`. `earlier` has the oldest first.
pub(crate) fn faster_before_ms(latency_ms: f32, mut earlier: Vec<EarlierResponses>) -> Option<f32> {
    let is_faster = |earlier_ms: f32| earlier_ms * SLOWDOWN <= latency_ms;
    let mut before = 0.0;
    let oldest = earlier.iter().copied().take_while(|one| {
        before += one.count;
        before - one.count < OLDEST_RESPONSES
    });
    let oldest = oldest.collect();
    // A long incident must not become the usual latency. It is cut off; if it has fast samples too, the oldest responses count.
    earlier.truncate(earlier.iter().rposition(|one| one.count > 0.0 && is_faster(one.latency_ms))? + 1);
    [earlier, oldest].into_iter().filter_map(lower_quartile_ms).find(|usual_ms| is_faster(*usual_ms))
}

/// Unlike the median, it stays the same after an incident of some hours.
fn lower_quartile_ms(mut earlier: Vec<EarlierResponses>) -> Option<f32> {
    earlier.sort_by(|a, b| a.latency_ms.total_cmp(&b.latency_ms));
    let mut remaining = (earlier.iter().map(|one| one.count).sum::<f32>() / 4.0).max(LEAST_RESPONSES as f32);
    earlier.iter().find_map(|one| {
        remaining -= one.count;
        (remaining <= 0.0).then_some(one.latency_ms)
    })
}

#[cfg(test)]
mod tests {
    use bellows_proto::node::AppStatistics;

    use super::*;

    /// Latencies in microseconds.
    const FAST: u64 = 8_000;
    const SLOW: u64 = 6_000_000;

    fn responses(good: u64, errors: u64, latency_us: u64) -> ResponseCounts {
        let bucket = bellows_proto::FINE_LATENCY_BOUNDS_US.partition_point(|bound| *bound < latency_us);
        let mut fine_latencies = vec![0; bucket];
        fine_latencies.push(good + errors);
        let responses = vec![0, good, 0, 0, errors];
        ResponseCounts::from(&AppStatistics { responses, fine_latencies, ..Default::default() })
    }

    #[test]
    fn errors_are_high_by_number_and_share_until_they_are_a_minute_old() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (good, errors, percent) in [(5, 5, Some(50)), (0, 4, None), (960, 40, None), (0, 0, None)] {
            let mut recent = RecentResponses::default();
            recent.add(at(0), &responses(0, errors, FAST));
            recent.add(at(20), &responses(good, 0, FAST));
            assert_eq!(recent.high_errors(at(59)).map(|high| high.percent), percent);
            assert_eq!(recent.high_errors(at(60)), None);
        }
    }

    #[test]
    fn percentiles_and_shares_cover_the_minute() {
        let (now, mut recent) = (Instant::now(), RecentResponses::default());
        let is_slow =
            |recent: &RecentResponses| [50, 90].map(|percent| recent.percentile_ms(now, percent).map(|ms| ms > 2e3));
        recent.add(now, &responses(0, 10, SLOW));
        assert_eq!(is_slow(&recent), [Some(true), None]);
        recent.add(now, &responses(30, 0, FAST));
        assert_eq!(is_slow(&recent), [Some(false), Some(true)]);
        assert_eq!(recent.by_class(now, 8.0), Some([0.0, 6.0, 0.0, 0.0, 2.0]));
    }

    #[test]
    fn the_requests_that_waited_for_one_start_do_not_make_an_app_slow() {
        let (start, mut recent) = (Instant::now(), RecentResponses::default());
        for (slices, latency_us, expected) in [(0, SLOW, false), (1, FAST, false), (2, SLOW, true)] {
            let now = start + slices * SLICE;
            recent.add(now, &responses(12, 0, latency_us));
            assert_eq!(recent.is_often_above(now, 1e3), expected);
        }
    }

    #[test]
    fn an_app_stalls_when_several_requests_wait_unusually_long_and_none_succeeds() {
        let check = |what: &str, requests, answers: ResponseCounts, latency_ms, is_stalled| {
            let (start, mut recent) = (Instant::now(), RecentResponses::default());
            let now = start + Duration::from_secs(20);
            recent.set_unanswered(start, 1);
            recent.add(start, &answers);
            recent.set_unanswered(now, requests);
            let stall = recent.stall(now, || vec![EarlierResponses { latency_ms, count: 100.0 }]);
            assert_eq!(stall.is_some(), is_stalled, "{what}");
        };
        check("no answer", 5, responses(0, 0, FAST), 10.0, true);
        check("only time-outs", 5, responses(0, 3, SLOW), 10.0, true);
        check("busy", 50, responses(1, 0, FAST), 10.0, false);
        check("one long request", 1, responses(0, 0, FAST), 10.0, false);
        check("long polling", 5, responses(0, 0, FAST), 30e3, false);
    }

    #[test]
    fn a_slow_app_is_compared_with_its_earlier_responses() {
        let check = |what: &str, earlier: &[(f32, f32)], expected| {
            let earlier = earlier.iter().map(|&(latency_ms, count)| EarlierResponses { latency_ms, count });
            assert_eq!(faster_before_ms(6e3, earlier.collect()), expected, "{what}");
        };
        check("no history", &[], None);
        check("always slow, and sometimes unused", &[(5e3, 100.0), (0.0, 0.0)], None);
        check("slow for long", &[(7.5, 100.0), (6e3, 9e3), (0.0, 0.0)], Some(7.5));
        check("mostly slow for long", &[(7.5, 70.0), (6e3, 150.0), (6e3, 9e3), (7.5, 5.0)], Some(7.5));
        check("slow once more", &[(6e3, 200.0), (7.5, 100.0)], Some(7.5));
        check("a few fast requests", &[(6e3, 200.0), (7.5, 20.0)], None);
        check("too few requests", &[(6e3, 5.0), (7.5, 3.0)], None);
    }
}
