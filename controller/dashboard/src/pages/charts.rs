//! The charts of an app and of the cluster.

use bellows_core::view::demand::{ScalingSignal, SignalRow};
use maud::{Markup, html};

use super::chart::LineShape::{Area, Line, Reference, Steps};
use super::chart::{Chart, ChartUnit};
use super::parts::{bytes, cores, number};
use super::timeline::TimelinePoint;

const SIGNAL_COLORS: [&str; 4] = ["violet", "pink", "teal", "brown"];

/// Shows each signal as the replicas that it requires, so that one axis serves all.
pub(super) fn replicas(points: &[TimelinePoint], signals: &[SignalRow]) -> Markup {
    let mut chart = Chart::new(ChartUnit::Replicas, points)
        .line("wanted", "amber", Reference, |one| Some(one.sample.wanted))
        .line("ready", "blue", Steps, |one| Some(one.sample.ready))
        .line("starting", "green", Steps, |one| Some(one.usage?.starting))
        .line("standby", "grey", Steps, |one| Some(one.usage?.standby))
        .unless_zero();
    // A `max` far above the count would flatten the other lines.
    let peak = points.iter().map(|one| one.sample.wanted).fold(0.0, f32::max);
    let max = |one: &TimelinePoint| Some(one.usage?.max).filter(|max| *max > 0.0 && *max <= 1.5 * peak);
    chart = chart.line("max", "red", Reference, max).unless_zero();
    for (index, row) in signals.iter().enumerate() {
        let label = format!("{} ÷ target", name(&row.signal));
        chart = chart.line(&label, color(index), Line, |one| one.signals[index]?.required());
    }
    let note = if signals.is_empty() { "" } else { "and how many each signal requires" };
    chart.render("replicas", "Replicas", note)
}

/// Shows each signal in its own unit, beside what the ready replicas can take at the target.
pub(super) fn signals(points: &[TimelinePoint], signals: &[SignalRow]) -> Markup {
    let chart = |index: usize, row: &SignalRow| {
        let target = number(row.target as f64 / 1e3);
        let (title, unit, target) = match &row.signal {
            ScalingSignal::Concurrency => ("Concurrent requests".to_owned(), ChartUnit::Number, target),
            ScalingSignal::RequestsPerSecond => ("Arriving requests".to_owned(), ChartUnit::PerSecond, target + "/s"),
            ScalingSignal::Cpu => ("CPU load".to_owned(), ChartUnit::Cpus, cores(row.target)),
            ScalingSignal::Memory => {
                ("Memory load".to_owned(), ChartUnit::Mebibytes, bytes((row.target << 20) / 1_000))
            }
            ScalingSignal::Metric(name) => (format!("Metric {name}"), ChartUnit::Number, target),
        };
        let missing = if row.value.is_none() { "; it has no value now" } else { "" };
        Chart::new(unit, points)
            .line(name(&row.signal), color(index), Area, |one| one.signals[index]?.value)
            .line("target × ready replicas", "grey", Reference, |one| {
                Some(one.signals[index]?.target * one.sample.ready)
            })
            .render(&format!("signal-{index}"), &title, &format!("target {target} for each replica{missing}"))
    };
    html! { @for (index, row) in signals.iter().enumerate() { (chart(index, row)) } }
}

fn name(signal: &ScalingSignal) -> &str {
    match signal {
        ScalingSignal::Concurrency => "concurrency",
        ScalingSignal::RequestsPerSecond => "request rate",
        ScalingSignal::Cpu => "cpu",
        ScalingSignal::Memory => "memory",
        ScalingSignal::Metric(name) => name,
    }
}

fn color(signal: usize) -> &'static str {
    SIGNAL_COLORS[signal % SIGNAL_COLORS.len()]
}

pub(super) fn requests(points: &[TimelinePoint]) -> Markup {
    Chart::new(ChartUnit::PerSecond, points)
        .line("all", "blue", Area, |one| Some(one.sample.requests()))
        .line("4xx", "amber", Line, |one| Some(one.sample.responses[3]))
        .unless_zero()
        .line("5xx", "red", Area, |one| Some(one.sample.responses[4]))
        .render("requests", "Requests", "per second")
}

/// An interval without requests has no latency.
pub(super) fn latency(points: &[TimelinePoint]) -> Markup {
    let has_requests = |one: &TimelinePoint| one.sample.requests() > 0.0;
    Chart::new(ChartUnit::Milliseconds, points)
        .line("p50", "blue", Line, |one| has_requests(one).then_some(one.sample.p50_ms))
        .line("p99", "violet", Line, |one| has_requests(one).then_some(one.sample.p99_ms))
        .render("latency", "Latency", "")
}

/// Returns nothing if no request was held.
pub(super) fn held(points: &[TimelinePoint]) -> Markup {
    let chart = Chart::new(ChartUnit::Number, points).line("queued", "amber", Area, |one| Some(one.sample.held));
    html! { @if points.iter().any(|one| one.sample.held > 0.0) { (chart.render("held", "Queued requests", "waiting for a replica")) } }
}

pub(super) fn cpu(points: &[TimelinePoint]) -> Markup {
    Chart::new(ChartUnit::Cpus, points)
        .line("used", "blue", Area, |one| Some(one.usage?.cpu_used))
        .line("reserved", "amber", Reference, |one| Some(one.usage?.cpu_reserved))
        .render("cpu", "CPU", "of all replicas")
}

pub(super) fn memory(points: &[TimelinePoint]) -> Markup {
    Chart::new(ChartUnit::Mebibytes, points)
        .line("used", "blue", Area, |one| Some(one.usage?.memory_used))
        .line("reserved", "amber", Reference, |one| Some(one.usage?.memory_reserved))
        .render("memory", "Memory", "of all replicas")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::AppSample;

    #[test]
    fn latency_has_gaps_without_requests_and_without_samples() {
        let point = |seconds: u64, rate| TimelinePoint {
            at_unix_ms: seconds * 1_000,
            length_ms: 5_000,
            sample: AppSample {
                p50_ms: 2.5,
                p99_ms: 8e3,
                responses: [0.0, rate, 0.0, 0.0, 0.0],
                ..AppSample::default()
            },
            ..TimelinePoint::default()
        };
        let chart = latency(&[point(5, 1.0), point(10, 0.0), point(60, 1.0)]).into_string();
        assert!(chart.contains(">5,2.5,8000\n10,,\n15\n60,2.5,8000\n<"), "{chart}");
    }
}
