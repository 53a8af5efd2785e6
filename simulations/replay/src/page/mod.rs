//! A comparison as one web page, without scripts and without references to other files.

mod plot;

use maud::{DOCTYPE, Markup, PreEscaped, html};

use crate::comparison::{ComparedScaler, ScalerComparison, ScalerResult};
use crate::measures::replica_ms;
use crate::summary::{HEADINGS, show_length};
use plot::PlotAxis;

/// The steps of the time axis, in seconds.
const STEPS: [u64; 16] = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1_800, 3_600, 10_800, 21_600, 86_400];
const MAX_POINTS: u64 = 480;
const MAX_TIME_LABELS: u64 = 7;

/// Returns the page. `trace_name` and the app's name are escaped.
pub fn render(comparison: &ScalerComparison<'_>, trace_name: &str) -> String {
    let title = format!("Replay of {}", comparison.app.spec.name);
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) }
                style { (PreEscaped(include_str!("page.css"))) }
            }
            body { main {
                h1 { (title) }
                @for line in comparison.inputs(trace_name) { p { (line) } }
                section { (table(comparison)) }
                section { (over_time(comparison)) }
                section { (cost_against_lateness(comparison)) }
            } }
        }
    };
    page.into_string()
}

fn table(comparison: &ScalerComparison<'_>) -> Markup {
    html! {
        h2 { "Results" }
        div.scroll tabindex="0" { table {
            tr { @for heading in HEADINGS { th { (heading.trim_start_matches('>')) } } }
            @for result in &comparison.results { tr { @for cell in comparison.cells(result) { td { (cell) } } } }
        } }
        @for note in comparison.notes() { p.quiet { (note) } }
    }
}

fn over_time(comparison: &ScalerComparison<'_>) -> Markup {
    let length = comparison.trace.length.0;
    let arrivals = &comparison.trace.arrivals;
    let step = time_step(length, MAX_POINTS);
    // Each function returns the integral of a line between two times; a point is that divided by the time.
    let line = |integral: &dyn Fn(u64, u64) -> u64| -> Vec<(f64, f64)> {
        periods(length, step).map(|(from, to)| (to as f64, integral(from, to) as f64 / (to - from) as f64)).collect()
    };
    let arrived = |from, to| arrivals.partition_point(|at| *at < from)..arrivals.partition_point(|at| *at < to);
    let demand = [("demand", line(&|from, to| 1_000 * arrived(from, to).len() as u64))];
    let replicas = comparison
        .results
        .each_ref()
        .map(|result| (class(result), line(&|from, to| replica_ms(&result.outcome.replicas, from, to))));
    let late = comparison.results.each_ref().map(|result| {
        let is_late = |request: &usize| comparison.is_late(result, *request);
        (class(result), line(&|from, to| 1_000 * arrived(from, to).filter(is_late).count() as u64))
    });
    let ticks = (0..=length).step_by(time_step(length, MAX_TIME_LABELS) as usize);
    let time = PlotAxis { end: length as f64, ticks: ticks.map(|at| (at as f64, show_length(at))).collect() };
    let legend =
        html! { @for result in &comparison.results { span.key.(class(result)) { (result.autoscaler.label()) } } };
    html! {
        h2 { "Over time" }
        (plot::steps("Demand in requests per second", html! {}, &time, &demand))
        (plot::steps("Replicas, including starting ones", legend.clone(), &time, &replicas))
        (plot::steps("Late requests per second", legend, &time, &late))
        p.quiet { "Each point is the mean of " (show_length(step)) "." }
    }
}

/// The last period takes the rest, because a short one would show chance as a peak.
fn periods(length: u64, step: u64) -> impl Iterator<Item = (u64, u64)> {
    let count = (length / step).max(1);
    (0..count).map(move |index| (index * step, if index + 1 == count { length } else { (index + 1) * step }))
}

fn cost_against_lateness(comparison: &ScalerComparison<'_>) -> Markup {
    let results = comparison.results.each_ref();
    let points =
        results.map(|result| (class(result), result.measures.replica_hours(), comparison.late_percent(result)));
    let legend = html! {
        @for (result, (class, hours, percent)) in results.iter().zip(points) {
            span { span.marker.(class) {} " " (result.autoscaler.label()) (format!(": {hours:.3} h, {percent:.2}%")) }
        }
    };
    html! {
        h2 { "Cost against lateness" }
        (plot::points("Late requests in %", legend, &points))
        p.axis-title { "Replica-hours" }
        p.quiet { "Lower and further left is better." }
    }
}

/// Returns the shortest usual step in milliseconds that divides `length` into at most `parts`.
fn time_step(length: u64, parts: u64) -> u64 {
    let mut steps = STEPS.into_iter().map(|seconds| seconds * 1_000);
    steps.find(|step| step * parts >= length).unwrap_or(length)
}

fn class(result: &ScalerResult) -> &'static str {
    match result.autoscaler {
        ComparedScaler::Bellows => "bellows",
        ComparedScaler::HpaModel => "hpa",
        ComparedScaler::KnativeModel => "knative",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_period_of_a_plot_is_never_shorter_than_the_others() {
        assert_eq!(periods(3_010, 1_000).collect::<Vec<_>>(), [(0, 1_000), (1_000, 2_000), (2_000, 3_010)]);
        assert_eq!(periods(400, 1_000).collect::<Vec<_>>(), [(0, 400)]);
    }
}
