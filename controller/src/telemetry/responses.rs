//! An app's responses, counted by status class and by latency.

use bellows_proto::FINE_LATENCY_BOUNDS_US;
use bellows_proto::node::AppStatistics;

const BUCKETS: usize = FINE_LATENCY_BOUNDS_US.len() + 1;

#[derive(Clone, Copy)]
pub(crate) struct ResponseCounts {
    pub(crate) by_class: [u64; 5],
    pub(crate) latency_sum_us: u64,
    by_latency: [u64; BUCKETS],
}

impl Default for ResponseCounts {
    fn default() -> Self {
        Self { by_class: [0; 5], latency_sum_us: 0, by_latency: [0; BUCKETS] }
    }
}

impl From<&AppStatistics> for ResponseCounts {
    fn from(report: &AppStatistics) -> Self {
        let mut counts = Self { latency_sum_us: report.latency_sum_us, ..Self::default() };
        combine(&mut counts.by_class, &report.responses, u64::saturating_add);
        combine(&mut counts.by_latency, &report.fine_latencies, u64::saturating_add);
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
        combine(&mut self.by_latency, &other.by_latency, operation);
        self.latency_sum_us = operation(self.latency_sum_us, other.latency_sum_us);
    }

    /// Returns the number of responses that have a latency.
    pub(crate) fn count(&self) -> u64 {
        self.by_latency.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Returns each bound in microseconds, with the number of responses that took at most that long.
    pub(crate) fn cumulative(&self) -> impl Iterator<Item = (u64, f64)> {
        FINE_LATENCY_BOUNDS_US.into_iter().zip(self.by_latency).scan(0.0, |sum, (bound, responses)| {
            *sum += responses as f64;
            Some((bound, *sum))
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

    /// Returns 100 responses with this latency.
    fn constant(latency_ms: u64) -> ResponseCounts {
        // The ingress adds a little to the app's own time.
        let latency_us = latency_ms * 1_000 + 300;
        let mut fine_latencies = vec![0; FINE_LATENCY_BOUNDS_US.partition_point(|bound| *bound < latency_us)];
        fine_latencies.push(100);
        ResponseCounts::from(&AppStatistics { fine_latencies, ..AppStatistics::default() })
    }

    fn quantiles(counts: &ResponseCounts) -> [f32; 2] {
        [0.5, 0.99].map(|quantile| counts.quantile_ms(quantile).expect("there are responses").round())
    }

    #[test]
    fn a_constant_latency_reads_as_about_itself() {
        assert_eq!(quantiles(&constant(8_000)), [7_750.0, 8_485.0]);
        for latency_ms in (1_000..150_000).step_by(250) {
            for read in quantiles(&constant(latency_ms)) {
                assert!((0.8..=1.25).contains(&(read / latency_ms as f32)), "{latency_ms} ms read as {read}");
            }
        }
        assert_eq!(quantiles(&constant(3_600_000)), [600_000.0; 2]);
    }

    #[test]
    fn no_responses_have_no_quantile() {
        let counts = constant(5);
        assert_eq!(counts.since(&counts).quantile_ms(0.5), None);
    }

    #[test]
    fn the_bounds_rise() {
        assert!(FINE_LATENCY_BOUNDS_US.is_sorted_by(|lower, upper| lower < upper));
    }
}
