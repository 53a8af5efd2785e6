//! Describes charts for `charts.js`, which draws them with uPlot. Each point is a line of text, so an update sends only the new points.

use std::fmt::Write;

use bellows_proto::operator::Event;
use bellows_types::AppId;
use maud::{Markup, html};
use serde::Serialize;

use super::events::{reason, tone};
use super::text::in_percent;
use super::timeline::TimelinePoint;
use super::view::PageView;
use crate::source::{AppSample, SampleResolution};

/// A line is interrupted where more than this many intervals have no point, for example because there was no leader.
const GAP_INTERVALS: u64 = 3;
const MAX_MARKS: usize = 40;
const SPARKLINE_MS: u64 = 300_000;
const SPARKLINE_HEIGHT: f32 = 20.0;

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ChartUnit {
    Replicas,
    Number,
    PerSecond,
    /// An amount of money, which may be a fraction of a cent.
    PerHour,
    Milliseconds,
    Cpus,
    Mebibytes,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum LineShape {
    Line,
    Area,
    /// Filled steps, for a count.
    Steps,
    /// Dashed steps, for what a value is compared with.
    Reference,
}

#[derive(Serialize)]
struct ChartLine {
    label: String,
    /// A variable of the style sheet.
    color: &'static str,
    shape: LineShape,
    #[serde(skip)]
    values: Vec<Option<f32>>,
}

#[derive(Serialize)]
pub(super) struct Chart<'a> {
    unit: ChartUnit,
    lines: Vec<ChartLine>,
    #[serde(skip)]
    points: &'a [TimelinePoint],
}

impl<'a> Chart<'a> {
    pub(super) fn new(unit: ChartUnit, points: &'a [TimelinePoint]) -> Self {
        Self { unit, lines: Vec::new(), points }
    }

    /// Adds a line. It has a gap where `value` returns `None`.
    pub(super) fn line(
        mut self,
        label: &str,
        color: &'static str,
        shape: LineShape,
        value: impl Fn(&TimelinePoint) -> Option<f32>,
    ) -> Self {
        let values = self.points.iter().map(value).collect();
        self.lines.push(ChartLine { label: label.to_owned(), color, shape, values });
        self
    }

    /// Removes the line that was added last, if it is never above zero.
    pub(super) fn unless_zero(mut self) -> Self {
        self.lines.pop_if(|line| line.values.iter().flatten().all(|value| *value == 0.0));
        self
    }

    /// `id` must be unique on the page.
    pub(super) fn render(&self, id: &str, title: &str, note: &str) -> Markup {
        if self.points.is_empty() {
            return html! { figure { figcaption { strong { (title) } } p.empty { "No samples in this range." } } };
        }
        let description = serde_json::to_string(self).expect("strings can be serialized");
        html! {
            figure.chart id={ "chart-" (id) } data-chart=(description) {
                figcaption { strong { (title) } " " span.quiet { (note) } }
                div.drawing {}
                pre hidden { (self.table()) }
            }
        }
    }

    /// Returns one line for each point: its Unix time in seconds and its values, separated by commas.
    fn table(&self) -> String {
        let mut text = String::new();
        let mut previous: Option<u64> = None;
        for (index, point) in self.points.iter().enumerate() {
            if let Some(before) = previous.filter(|before| point.at_unix_ms - before > GAP_INTERVALS * point.length_ms)
            {
                text += &format!("{}\n", (before + point.length_ms) / 1_000);
            }
            previous = Some(point.at_unix_ms);
            text += &(point.at_unix_ms / 1_000).to_string();
            for line in &self.lines {
                text.push(',');
                if let Some(value) = line.values[index] {
                    let factor = match self.unit {
                        ChartUnit::PerHour => 1e5,
                        _ if value < 10.0 => 1e3,
                        _ => 10.0,
                    };
                    write!(text, "{}", (value * factor).round() / factor).expect("a string can grow");
                }
            }
            text.push('\n');
        }
        text
    }
}

/// Lists the events that all charts of the page show as vertical lines.
pub(super) fn marks<'a>(events: impl Iterator<Item = &'a Event>, points: &[TimelinePoint]) -> Markup {
    let since = points.first().map_or(u64::MAX, |first| first.at_unix_ms);
    let mut shown: Vec<&Event> = events.filter(|event| event.at_unix_ms >= since).collect();
    shown.sort_by_key(|event| (tone(event), std::cmp::Reverse(event.sequence)));
    html! {
        ul #marks hidden { @for event in shown.iter().take(MAX_MARKS) {
            li class=(tone(event).class()) data-ms=(event.at_unix_ms) { (in_percent(reason(event))) }
        } }
    }
}

impl PageView<'_> {
    pub(super) fn recent_samples(&self, app: AppId) -> Vec<(u64, AppSample)> {
        self.source.samples(app, SampleResolution::Fine, self.source.now().0.saturating_sub(SPARKLINE_MS))
    }
}

/// Draws small lines without axes. A second one is dashed.
pub(super) fn sparkline(samples: &[(u64, AppSample)], lines: &[fn(&AppSample) -> f32]) -> Markup {
    let top = lines.iter().flat_map(|value| samples.iter().map(move |(_, one)| value(one))).fold(1.0, f32::max);
    let path = |value: fn(&AppSample) -> f32| {
        let heights: Vec<_> =
            samples.iter().map(|(_, one)| (SPARKLINE_HEIGHT * (1.0 - value(one) / top)) as u8).collect();
        let steps: String = heights.chunk_by(u8::eq).map(|run| format!("V{}h{}", run[0], run.len())).collect();
        format!("M0 {}{steps}", heights.first().unwrap_or(&0))
    };
    html! {
        svg.sparkline viewBox={ "0 -1 " (samples.len().max(1)) " 22" } preserveAspectRatio="none" aria-hidden="true" {
            @for (index, value) in lines.iter().enumerate().rev() { path.reference[index > 0] d=(path(*value)) {} }
        }
    }
}
