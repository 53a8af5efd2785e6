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
const SLOW_MS: f32 = 2_000.0;
/// Long requests are normal for some apps, so an app is compared with itself.
const SLOWDOWN: f32 = 4.0;

#[derive(Clone, Default)]
pub(crate) struct RecentResponses {
    /// With the time at which each began, the oldest first.
    slices: VecDeque<(Instant, ResponseCounts)>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HighErrors {
    pub(crate) errors: u64,
    pub(crate) percent: u64,
}

#[derive(Debug, PartialEq)]
pub(crate) struct SlowResponses {
    pub(crate) median_ms: f32,
    /// The median of the earlier responses, if that was much lower.
    pub(crate) usual_ms: Option<f32>,
}

impl RecentResponses {
    pub(super) fn add(&mut self, now: Instant, counts: &ResponseCounts) {
        self.slices.retain(|(start, _)| now < *start + WINDOW);
        match self.slices.back_mut().filter(|(start, _)| now < *start + SLICE) {
            Some((_, slice)) => slice.add(counts),
            None if counts.count() > 0 => self.slices.push_back((now, *counts)),
            None => {}
        }
    }

    fn sum(&self, now: Instant) -> ResponseCounts {
        let mut sum = ResponseCounts::default();
        self.slices.iter().filter(|(start, _)| now < *start + WINDOW).for_each(|(_, slice)| sum.add(slice));
        sum
    }

    pub(crate) fn high_errors(&self, now: Instant) -> Option<HighErrors> {
        let by_class = self.sum(now).by_class;
        let all = by_class.into_iter().fold(0, u64::saturating_add);
        let errors = by_class[4];
        let percent = errors.saturating_mul(100).checked_div(all)?;
        (errors >= LEAST_RESPONSES && percent >= HIGH_ERROR_PERCENT).then_some(HighErrors { errors, percent })
    }

    /// `total` has all responses that this leader has counted.
    pub(crate) fn slow(&self, now: Instant, total: &ResponseCounts) -> Option<SlowResponses> {
        let median = |counts: &ResponseCounts| counts.quantile_ms(0.5).filter(|_| counts.count() >= LEAST_RESPONSES);
        let recent = self.sum(now);
        let median_ms = median(&recent).filter(|median_ms| *median_ms > SLOW_MS)?;
        let usual_ms = median(&total.since(&recent)).filter(|usual_ms| usual_ms * SLOWDOWN <= median_ms);
        Some(SlowResponses { median_ms, usual_ms })
    }
}

#[cfg(test)]
mod tests {
    use bellows_proto::node::AppStatistics;

    use super::*;

    /// Coarse buckets of `AppStatistics::latencies`.
    const FAST: usize = 4;
    const SLOW: usize = 12;

    fn responses(good: u64, errors: u64, bucket: usize) -> ResponseCounts {
        let mut latencies = vec![0; bucket];
        latencies.push(good + errors);
        ResponseCounts::from(&AppStatistics { responses: vec![0, good, 0, 0, errors], latencies, ..Default::default() })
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
    fn a_slow_app_is_compared_with_its_earlier_responses() {
        let (now, mut recent) = (Instant::now(), RecentResponses::default());
        recent.add(now, &responses(10, 0, SLOW));
        for (earlier, usual_ms) in [(FAST, Some(7.5)), (SLOW, None)] {
            let mut total = responses(10, 0, SLOW);
            total.add(&responses(100, 0, earlier));
            assert_eq!(recent.slow(now, &total), Some(SlowResponses { median_ms: 6_250.0, usual_ms }));
        }
        recent.add(now, &responses(20, 0, FAST));
        assert_eq!(recent.slow(now, &ResponseCounts::default()), None);
    }
}
