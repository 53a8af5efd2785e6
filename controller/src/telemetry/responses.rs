//! An app's responses, counted by status class and by latency.

use bellows_proto::node::AppStatistics;
use bellows_proto::{FINE_LATENCY_BOUNDS_US, LATENCY_BOUNDS_US};

const FINE_BUCKETS: usize = FINE_LATENCY_BOUNDS_US.len() + 1;
const COARSE_BUCKETS: usize = LATENCY_BOUNDS_US.len() + 1;

#[derive(Clone, Copy)]
pub(crate) struct ResponseCounts {
    pub(crate) by_class: [u64; 5],
    pub(crate) latency_sum_us: u64,
    fine: [u64; FINE_BUCKETS],
    /// Responses that an earlier release has counted, without the fine buckets. They are not in `fine`.
    coarse: [u64; COARSE_BUCKETS],
}

impl Default for ResponseCounts {
    fn default() -> Self {
        Self { by_class: [0; 5], latency_sum_us: 0, fine: [0; FINE_BUCKETS], coarse: [0; COARSE_BUCKETS] }
    }
}

impl From<&AppStatistics> for ResponseCounts {
    fn from(report: &AppStatistics) -> Self {
        let mut counts = Self { latency_sum_us: report.latency_sum_us, ..Self::default() };
        combine(&mut counts.by_class, &report.responses, u64::saturating_add);
        combine(&mut counts.fine, &report.fine_latencies, u64::saturating_add);
        combine(&mut counts.coarse, &report.latencies, u64::saturating_add);
        // `latencies` has all responses. While a node's ingress is replaced, only some of them are in `fine_latencies` too.
        for (bucket, count) in counts.fine.into_iter().enumerate() {
            let coarse = &mut counts.coarse[bellows_proto::coarse_latency_bucket(bucket)];
            *coarse = coarse.saturating_sub(count);
        }
        counts
    }
}

impl ResponseCounts {
    pub(crate) fn add(&mut self, more: &Self) {
        self.combine(more, u64::saturating_add);
    }

    pub(crate) fn since(mut self, before: &Self) -> Self {
        self.combine(before, u64::saturating_sub);
        self
    }

    fn combine(&mut self, other: &Self, operation: fn(u64, u64) -> u64) {
        combine(&mut self.by_class, &other.by_class, operation);
        combine(&mut self.fine, &other.fine, operation);
        combine(&mut self.coarse, &other.coarse, operation);
        self.latency_sum_us = operation(self.latency_sum_us, other.latency_sum_us);
    }

    /// Returns the number of responses that have a latency.
    pub(crate) fn count(&self) -> u64 {
        self.fine.iter().chain(&self.coarse).fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Returns each fine bound in microseconds, with the number of responses that took at most that long.
    ///
    /// Responses in a coarse bucket are spread evenly over it, as a quantile assumes. Those beyond the last coarse bound are put just above it.
    pub(crate) fn cumulative(&self) -> impl Iterator<Item = (u64, f64)> {
        let (mut fine_sum, mut coarse_sum) = (0.0, 0.0);
        FINE_LATENCY_BOUNDS_US.into_iter().enumerate().map(move |(bucket, bound)| {
            fine_sum += self.fine[bucket] as f64;
            let coarse = bellows_proto::coarse_latency_bucket(bucket);
            let lower = coarse.checked_sub(1).map_or(0, |below| LATENCY_BOUNDS_US[below]);
            let upper = LATENCY_BOUNDS_US.get(coarse);
            let share = upper.map_or(1.0, |upper| (bound - lower) as f64 / (upper - lower) as f64);
            let responses = coarse_sum + share * self.coarse[coarse] as f64;
            if upper == Some(&bound) {
                coarse_sum = responses;
            }
            (bound, fine_sum + responses)
        })
    }

    /// Returns `None` without responses. It interpolates within a bucket, as Prometheus does.
    pub(crate) fn quantile_ms(&self, quantile: f32) -> Option<f32> {
        let count = Some(self.count()).filter(|count| *count > 0)?;
        let rank = f64::from(quantile) * count as f64;
        let (mut lower_us, mut below) = (0.0, 0.0);
        for (bound_us, responses) in self.cumulative() {
            if responses >= rank && responses > below {
                let share = (rank - below) / (responses - below);
                return Some(((lower_us + (bound_us as f64 - lower_us) * share) / 1e3) as f32);
            }
            (lower_us, below) = (bound_us as f64, responses);
        }
        Some((lower_us / 1e3) as f32)
    }
}

fn combine(counts: &mut [u64], other: &[u64], operation: fn(u64, u64) -> u64) {
    counts.iter_mut().zip(other).for_each(|(count, other)| *count = operation(*count, *other));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn buckets(bounds: &[u64], latency_us: u64, responses: u64) -> Vec<u64> {
        let mut counts = vec![0; bounds.partition_point(|bound| *bound < latency_us)];
        counts.push(responses);
        counts
    }

    /// `fine` of 100 responses were counted by an ingress with the fine buckets.
    fn constant(latency_ms: u64, fine: u64) -> ResponseCounts {
        // The ingress adds a little to the app's own time.
        let latency_us = latency_ms * 1_000 + 300;
        ResponseCounts::from(&AppStatistics {
            latencies: buckets(&LATENCY_BOUNDS_US, latency_us, 100),
            fine_latencies: buckets(&FINE_LATENCY_BOUNDS_US, latency_us, fine),
            ..AppStatistics::default()
        })
    }

    fn quantiles(counts: &ResponseCounts) -> [f32; 2] {
        [0.5, 0.99].map(|quantile| counts.quantile_ms(quantile).expect("there are responses").round())
    }

    #[test]
    fn a_constant_latency_reads_as_about_itself() {
        assert_eq!(quantiles(&constant(8_000, 100)), [7_750.0, 8_485.0]);
        for latency_ms in (1_000..150_000).step_by(250) {
            for read in quantiles(&constant(latency_ms, 100)) {
                assert!((0.8..=1.25).contains(&(read / latency_ms as f32)), "{latency_ms} ms read as {read}");
            }
        }
        assert_eq!(quantiles(&constant(3_600_000, 100)), [600_000.0; 2]);
    }

    #[test]
    fn no_responses_have_no_quantile() {
        let counts = constant(5, 100);
        assert_eq!(counts.since(&counts).quantile_ms(0.5), None);
    }

    #[test]
    fn the_counts_of_an_earlier_release_read_as_they_did() {
        assert_eq!(quantiles(&constant(8_000, 0)), [6_250.0, 9_925.0]);
        assert_eq!(quantiles(&constant(90_000, 0)), [67_500.0, 74_850.0]);
    }

    #[test]
    fn responses_of_two_releases_are_counted_once_and_exactly_at_the_coarse_bounds() {
        let mut counts = constant(8_000, 40);
        counts.add(&constant(30, 0));
        let at = |bound_ms: u64| counts.cumulative().find(|(bound, _)| *bound == bound_ms * 1_000).map(|(_, sum)| sum);
        assert_eq!([25, 50, 2_500, 10_000, 600_000].map(at), [0.0, 100.0, 100.0, 200.0, 200.0].map(Some));
        assert!(counts.cumulative().map(|(_, sum)| sum).is_sorted());
        assert_eq!(counts.count(), 200);
    }

    #[test]
    fn every_coarse_bound_is_a_fine_one() {
        assert!(LATENCY_BOUNDS_US.iter().all(|bound| FINE_LATENCY_BOUNDS_US.contains(bound)));
        assert!(FINE_LATENCY_BOUNDS_US.is_sorted_by(|lower, upper| lower < upper));
    }
}
