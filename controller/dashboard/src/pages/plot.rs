//! Plots as SVG. Labels are HTML, so that they keep their size on any screen.

use bellows_proto::operator::Event;
use bellows_types::{AppId, Timestamp};
use maud::{Markup, html};

use super::events::reason;
use super::view::{PageView, section, time};
use crate::source::{AppSample, CLUSTER, SampleResolution};

const HOUR_MS: u64 = 3_600_000;
const RANGES: [(&str, u64); 5] =
    [("3m", HOUR_MS / 20), ("15m", HOUR_MS / 4), ("1h", HOUR_MS), ("6h", 6 * HOUR_MS), ("24h", 24 * HOUR_MS)];
const WIDTH: u64 = 720;

type Line = (&'static str, fn(&AppSample) -> f32);

const PLOTS: [(&str, &[Line]); 4] = [
    ("Replicas", &[("ready", |one| one.ready), ("wanted", |one| one.wanted)]),
    (
        "Requests per second",
        &[
            ("1xx to 3xx", |one| one.responses[..3].iter().sum()),
            ("4xx", |one| one.responses[3]),
            ("5xx", |one| one.responses[4]),
        ],
    ),
    ("Latency in ms", &[("p50", |one| one.p50_ms), ("p99", |one| one.p99_ms)]),
    ("Held requests", &[("held", |one| one.held)]),
];

struct TimeAxis {
    from: u64,
    length: u64,
    /// Between samples.
    step: u64,
}

impl TimeAxis {
    fn x(&self, at: u64) -> u64 {
        at.saturating_sub(self.from) * WIDTH / self.length
    }

    /// The line has gaps where samples are missing.
    fn path(&self, samples: &[(u64, AppSample)], value: fn(&AppSample) -> f32, top: f32) -> String {
        let point =
            |(at, sample): &(u64, AppSample)| format!("{} {:.0} ", self.x(*at), 98.0 - 96.0 * value(sample) / top);
        samples
            .chunk_by(|a, b| b.0 - a.0 < 3 * self.step)
            .map(|part| format!("M{}h1", part.iter().map(point).collect::<String>()))
            .collect()
    }
}

impl PageView<'_> {
    fn samples(&self, app: AppId, length: u64) -> (TimeAxis, Vec<(u64, AppSample)>) {
        let resolution = if length <= HOUR_MS { SampleResolution::Fine } else { SampleResolution::Coarse };
        // The axis moves rarely, because each move changes every point.
        let (end, length) = (self.source.now().0.next_multiple_of(length / 24), length + length / 24);
        let from = end.saturating_sub(length);
        let samples = self.source.samples(app, resolution, from);
        (TimeAxis { from, length, step: resolution.interval().as_millis() as u64 }, samples)
    }

    /// The default is 15 minutes, or less in a new cluster.
    fn range(&self) -> (&'static str, u64) {
        RANGES.into_iter().find(|(name, _)| *name == self.get("range")).unwrap_or_else(|| {
            let samples = self.source.samples(CLUSTER, SampleResolution::Fine, 0);
            let is_new = samples.first().is_none_or(|(at, _)| at + RANGES[0].1 > self.source.now().0);
            if is_new { RANGES[0] } else { RANGES[1] }
        })
    }

    pub(super) fn plots(&self, app: AppId, marks: &[Event]) -> Markup {
        let (range, length) = self.range();
        let (axis, samples) = self.samples(app, length);
        let latest = samples.last().copied().unwrap_or_default().1;
        let marks: Vec<_> = marks.iter().filter(|mark| mark.at_unix_ms >= axis.from).collect();
        let [changes, losses] = [false, true].map(|lost| {
            let marks = marks.iter().filter(|mark| (mark.kind == "node_lost") == lost);
            marks.map(|mark| format!("M{} 0v100", axis.x(mark.at_unix_ms))).collect::<String>()
        });
        let body = html! {
            p.choices { @for (name, _) in RANGES { a href=(self.with("range", name)) aria-current=(name == range) { (name) } } }
            svg.marks viewBox={ "0 0 " (WIDTH) " 10" } preserveAspectRatio="none" role="img" aria-label="changes and lost nodes; see the events" {
                @for mark in &marks {
                    path.lost[mark.kind == "node_lost"] d={ "M" (axis.x(mark.at_unix_ms)) " 0v10" } { title { (Timestamp(mark.at_unix_ms).utc()) ": " (reason(mark)) } }
                }
            }
            @for (title, lines) in &PLOTS[..if app == CLUSTER { 3 } else { 4 }] {
                @let top = top(lines.iter().flat_map(|(_, value)| samples.iter().map(|(_, sample)| value(sample))));
                figure {
                    figcaption.choices {
                        strong { (title) }
                        @for (name, value) in *lines { span.key { (name) ": " ((value(&latest) * 10.0).round() / 10.0) } }
                        small.quiet { "0 to " (top) }
                    }
                    svg.plot viewBox={ "0 0 " (WIDTH) " 100" } preserveAspectRatio="none" role="img" aria-label=(title) {
                        @for (_, value) in *lines { path d=(axis.path(&samples, *value, top)) {} }
                        g { path.change d=(changes) {} path.lost d=(losses) {} }
                    }
                }
            }
            p.axis { @for part in 0..3 { (time(axis.from + part * axis.length / 2)) } }
            @if !marks.is_empty() { p.quiet { "Thin marks are changes, thick red ones lost nodes. Point at the top of one for its reason." } }
        };
        section("History", body)
    }

    pub(super) fn small_plot(&self, app: AppId, value: fn(&AppSample) -> f32) -> Markup {
        let (axis, samples) = self.samples(app, HOUR_MS / 12);
        let path = axis.path(&samples, value, top(samples.iter().map(|(_, sample)| value(sample))));
        html! { svg.small viewBox={ "0 0 " (WIDTH) " 100" } preserveAspectRatio="none" aria-hidden="true" { path d=(path) {} } }
    }
}

/// Returns the first of 1, 2, 5, 10, 20, ... that no value exceeds.
fn top(values: impl Iterator<Item = f32>) -> f32 {
    let most = values.fold(1.0, f32::max);
    [1.0, 2.0, 5.0, 10.0]
        .map(|factor| factor * 10_f32.powf(most.log10().floor()))
        .into_iter()
        .find(|top| *top >= most)
        .unwrap_or(most)
}
