//! The history of one app, or of the cluster, for a range of time.

use std::collections::BTreeMap;

use bellows_core::view::demand::ScalingSignal;
use bellows_types::AppId;
use maud::{Markup, html};

use super::parts::duration;
use super::view::PageView;
use crate::source::{AppSample, FleetSample, SampleResolution, SignalSample, UsageSample};

pub(super) const HOUR_MS: u64 = 3_600_000;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;
const RANGES: [(&str, u64); 5] =
    [("5m", HOUR_MS / 12), ("15m", HOUR_MS / 4), ("1h", HOUR_MS), ("6h", 6 * HOUR_MS), ("24h", DAY_MS)];
const DEFAULT_RANGE: (&str, u64) = RANGES[1];

/// Everything that was recorded for one interval.
#[derive(Clone, Debug, Default)]
pub(super) struct TimelinePoint {
    /// The end of the interval.
    pub(super) at_unix_ms: u64,
    pub(super) length_ms: u64,
    pub(super) sample: AppSample,
    pub(super) usage: Option<UsageSample>,
    /// In the order in which the signals were requested.
    pub(super) signals: Vec<Option<SignalSample>>,
    /// Only in the timeline of the node pools, which has nothing else.
    pub(super) fleet: Option<FleetSample>,
}

impl TimelinePoint {
    fn is_empty(&self) -> bool {
        self.sample == AppSample::default() && self.usage.unwrap_or_default() == UsageSample::default()
    }
}

impl PageView<'_> {
    /// Returns the name and the length of the range that the link selects.
    pub(super) fn range(&self) -> (&'static str, u64) {
        RANGES.into_iter().find(|(name, _)| *name == self.get("range")).unwrap_or(DEFAULT_RANGE)
    }

    /// Shows how long the history is, and the ranges to choose from.
    pub(super) fn range_choice(&self, points: &[TimelinePoint]) -> Markup {
        let length = points.first().zip(points.last()).map(|(first, last)| last.at_unix_ms - first.at_unix_ms);
        html! {
            span.quiet { @if let Some(length @ 1..) = length { "last " (duration(length)) } }
            div.tools {
                button.unzoom { "Reset zoom" }
                span.segments { @for (name, _) in RANGES { a href=(self.with("range", name)) aria-current=(name == self.range().0) { (name) } } }
            }
        }
    }

    /// Returns the points of the last `length_ms`, the oldest first. They begin where the app's data begins.
    pub(super) fn timeline(&self, app: AppId, signals: &[ScalingSignal], length_ms: u64) -> Vec<TimelinePoint> {
        self.last_points(length_ms, |resolution, since| self.points(app, signals, resolution, since))
    }

    /// As `timeline`, for the servers of the node pools.
    pub(super) fn fleet_timeline(&self, length_ms: u64) -> Vec<TimelinePoint> {
        self.last_points(length_ms, |resolution, since| {
            let point = |(at_unix_ms, fleet)| TimelinePoint {
                at_unix_ms,
                length_ms: resolution.interval().as_millis() as u64,
                fleet: Some(fleet),
                ..TimelinePoint::default()
            };
            self.source.fleet(resolution, since).into_iter().map(point).collect()
        })
    }

    fn last_points(
        &self,
        length_ms: u64,
        read: impl Fn(SampleResolution, u64) -> Vec<TimelinePoint>,
    ) -> Vec<TimelinePoint> {
        let since = self.source.now().0.saturating_sub(length_ms);
        let fine = read(SampleResolution::Fine, since);
        if length_ms > HOUR_MS { with_older(fine, read(SampleResolution::Coarse, since)) } else { fine }
    }

    fn points(
        &self,
        app: AppId,
        signals: &[ScalingSignal],
        resolution: SampleResolution,
        since: u64,
    ) -> Vec<TimelinePoint> {
        let samples = self.source.samples(app, resolution, since);
        let usage = BTreeMap::from_iter(self.source.usage(app, resolution, since));
        let signals: Vec<_> =
            signals.iter().map(|one| BTreeMap::from_iter(self.source.signal(app, one, resolution, since))).collect();
        let point = |(at_unix_ms, sample)| TimelinePoint {
            at_unix_ms,
            length_ms: resolution.interval().as_millis() as u64,
            sample,
            usage: usage.get(&at_unix_ms).copied(),
            signals: signals.iter().map(|signal| signal.get(&at_unix_ms).copied()).collect(),
            fleet: None,
        };
        samples.into_iter().map(point).skip_while(TimelinePoint::is_empty).collect()
    }
}

/// Uses the coarse points only if they reach further back. The fine ones then add the last minutes.
fn with_older(fine: Vec<TimelinePoint>, mut coarse: Vec<TimelinePoint>) -> Vec<TimelinePoint> {
    let Some((first, last)) = coarse.first().zip(coarse.last()) else { return fine };
    let (first, last) = (first.at_unix_ms, last.at_unix_ms);
    if fine.first().is_some_and(|point| point.at_unix_ms <= first) {
        return fine;
    }
    coarse.extend(fine.into_iter().filter(|point| point.at_unix_ms > last));
    coarse
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_range_has_the_finest_points_that_cover_the_data() {
        let points = |times: &[u64]| {
            times.iter().map(|at| TimelinePoint { at_unix_ms: *at, ..TimelinePoint::default() }).collect::<Vec<_>>()
        };
        let times = |fine, coarse| -> Vec<u64> {
            with_older(points(fine), points(coarse)).iter().map(|point| point.at_unix_ms).collect()
        };
        assert_eq!(times(&[115, 120, 125], &[120]), [115, 120, 125]);
        assert_eq!(times(&[235, 240, 245], &[120, 240]), [120, 240, 245]);
    }
}
