//! An app's request totals over time, to read how much they grew during any recent period.

use std::collections::VecDeque;

use bellows_types::time::Timestamp;
use bellows_types::units::Millis;
use serde::Serialize;

/// Samples are at least this far apart.
const RESOLUTION: Millis = Millis(100);
/// Older samples are thinned out to stay within this number.
const MAX_SAMPLES: usize = 64;

/// Sums over all ingresses since this leader began to count, and the requests that were open at that time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LoadSample {
    pub arrivals: u64,
    /// Requests that have ended in a replica, or whose clients have left.
    pub ended: u64,
    /// Responses that have begun, without server errors.
    pub answers: u64,
    /// See `RequestTotals`.
    pub open_ms: u64,
    /// The sum of `working` over time. [`LoadHistory::note`] sets it.
    pub working_ms: u64,
    pub open: u64,
    /// Requests in replicas, without those that probably wait there.
    pub working: u64,
}

/// What happened during a period that ends now. Counts are in thousandths, because the period may begin between two samples.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeriodLoad {
    pub length: Millis,
    pub arrivals_milli: u64,
    pub ended_milli: u64,
    pub answers_milli: u64,
    pub open_ms: u64,
    pub working_ms: u64,
}

impl PeriodLoad {
    /// Returns the mean number of requests that add up to this time.
    pub fn mean_milli(&self, total_ms: u64) -> u64 {
        total_ms.saturating_mul(1_000) / self.length.0.max(1)
    }

    pub fn per_second_milli(&self, count_milli: u64) -> u64 {
        count_milli.saturating_mul(1_000) / self.length.0.max(1)
    }

    /// Returns how many requests the arrivals keep in progress, if each takes this long.
    pub fn offered_milli(&self, duration_us: u64) -> u64 {
        let work = u128::from(self.arrivals_milli) * u128::from(duration_us);
        u64::try_from(work / u128::from(self.length.0.max(1) * 1_000)).unwrap_or(u64::MAX / 2)
    }
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct LoadHistory {
    /// Oldest first.
    samples: VecDeque<(Timestamp, LoadSample)>,
    latest: (Timestamp, LoadSample),
}

impl LoadHistory {
    pub fn note(&mut self, now: Timestamp, mut sample: LoadSample) {
        // The times between two reports are estimates, which the next report may correct downwards.
        sample.open_ms = sample.open_ms.max(self.latest.1.open_ms);
        sample.ended = sample.ended.max(self.latest.1.ended);
        sample.working_ms = self.latest.1.working_ms + self.latest.1.working * (now - self.latest.0).0;
        self.latest = (now, sample);
        let mut newest = self.samples.iter_mut().rev();
        match (newest.next(), newest.next()) {
            (None, _) => self.samples.push_back((now, LoadSample::default())),
            (Some(last), Some(before)) if last.1 == sample && before.1 == sample => last.0 = now,
            (Some(last), _) if now < last.0 + RESOLUTION => {}
            _ => self.samples.push_back((now, sample)),
        }
        if self.samples.len() > MAX_SAMPLES {
            self.thin_out(now);
        }
    }

    /// Removes the sample that leaves the smallest gap for its age.
    fn thin_out(&mut self, now: Timestamp) {
        let time = |index: usize| self.samples[index].0;
        let relative_gap =
            |index: &usize| (time(index + 1) - time(index - 1)).0 * 1_000 / (now - time(*index)).0.max(1);
        if let Some(index) = (1..self.samples.len() - 1).min_by_key(relative_gap) {
            self.samples.remove(index);
        }
    }

    /// Forgets all but the latest sample.
    pub fn restart(&mut self) {
        self.samples.clear();
        self.samples.push_back(self.latest);
    }

    /// Returns for how long it has counted.
    pub fn age(&self) -> Millis {
        self.samples.front().map_or(Millis(0), |(first, _)| self.latest.0 - *first)
    }

    /// Returns the growth of the sums during the last `length`. Between two samples they are taken to grow evenly.
    pub fn during(&self, length: Millis) -> PeriodLoad {
        let (now, latest) = self.latest;
        let begin = Timestamp(now.0.saturating_sub(length.0));
        let next = self.samples.partition_point(|(at, _)| *at <= begin);
        let after = self.samples.get(next).copied().unwrap_or(self.latest);
        let before = next.checked_sub(1).map_or(after, |index| self.samples[index]);
        let (part, whole) = (u128::from((begin - before.0).0), u128::from((after.0 - before.0).0.max(1)));
        let growth = |value: fn(&LoadSample) -> u64| {
            let step = u128::from(value(&after.1).saturating_sub(value(&before.1))) * part / whole;
            value(&latest).saturating_sub(value(&before.1)).saturating_sub(u64::try_from(step).unwrap_or(u64::MAX))
        };
        PeriodLoad {
            length,
            arrivals_milli: growth(|sample| sample.arrivals.saturating_mul(1_000)),
            ended_milli: growth(|sample| sample.ended.saturating_mul(1_000)),
            answers_milli: growth(|sample| sample.answers.saturating_mul(1_000)),
            open_ms: growth(|sample| sample.open_ms),
            working_ms: growth(|sample| sample.working_ms),
        }
    }

    /// Returns `LoadSample::working` of the latest sample.
    pub fn working(&self) -> u64 {
        self.latest.1.working
    }

    /// Returns the smallest value of all samples that cover the last `length`.
    pub fn least(&self, length: Millis, value: impl Fn(&LoadSample) -> u64) -> u64 {
        let begin = Timestamp(self.latest.0.0.saturating_sub(length.0));
        let first = self.samples.partition_point(|(at, _)| *at <= begin).saturating_sub(1);
        self.samples.range(first..).map(|(_, sample)| value(sample)).fold(value(&self.latest.1), u64::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_of_steady_load_is_kept_in_few_samples() {
        let mut history = LoadHistory::default();
        for ms in (0..=3_600_000).step_by(50) {
            let sample = LoadSample { arrivals: ms / 10, open_ms: 3 * ms, open: 3, ..LoadSample::default() };
            history.note(Timestamp(ms), sample);
        }
        assert_eq!(history.samples.len(), MAX_SAMPLES);
        for length in [250, 1_000, 16_000, 600_000] {
            let period = history.during(Millis(length));
            assert_eq!((period.arrivals_milli, period.open_ms), (100 * length, 3 * length), "{length} ms");
        }
        assert_eq!(history.least(Millis(2_000), |sample| sample.open), 3);
    }

    #[test]
    fn a_burst_after_a_long_pause_is_not_spread_over_the_pause() {
        let mut history = LoadHistory::default();
        (0..=60_000).step_by(100).for_each(|ms| history.note(Timestamp(ms), LoadSample::default()));
        assert_eq!(history.samples.len(), 2);
        history.note(Timestamp(60_030), LoadSample { arrivals: 40, open: 40, ..LoadSample::default() });
        assert_eq!(history.during(Millis(250)).arrivals_milli, 40_000);
        assert_eq!(history.least(Millis(1_000), |sample| sample.open), 0);
    }
}
