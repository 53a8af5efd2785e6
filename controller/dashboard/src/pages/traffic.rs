//! The latest request rate, error share and latency of an app or of the cluster.

use bellows_types::outcomes::OutcomeCounts;
use maud::{Markup, html};

use super::parts::{latency, link, no_value, number, tile, whole};
use crate::source::AppSample;

/// From these on, the figures are coloured, so that one app stands out in a list.
const HIGH_ERROR_PERCENT: f32 = 1.0;
const SLOW_MS: f32 = 1_000.0;

pub(super) fn error_percent(sample: &AppSample) -> Option<f32> {
    (sample.requests() > 0.0).then(|| 100.0 * sample.responses[4] / sample.requests())
}

pub(super) fn is_slow(sample: &AppSample) -> bool {
    sample.p99_ms >= SLOW_MS
}

pub(super) fn rate(sample: &AppSample) -> Markup {
    whole(number(sample.requests().into()) + "/s")
}

pub(super) fn errors(sample: &AppSample) -> Markup {
    let Some(percent) = error_percent(sample) else { return no_value() };
    html! { span.whole.bad[percent >= HIGH_ERROR_PERCENT] { (number(percent.into())) " %" } }
}

pub(super) fn p99(sample: &AppSample) -> Markup {
    html! { @if sample.requests() > 0.0 { span.whole.warning[is_slow(sample)] { (latency(sample.p99_ms)) } } @else { (no_value()) } }
}

pub(super) fn failed_share(outcomes: OutcomeCounts) -> Markup {
    if outcomes.requests == 0 {
        return no_value();
    }
    let percent = 100.0 * outcomes.failed as f64 / outcomes.requests as f64;
    html! { span.whole.bad[percent >= HIGH_ERROR_PERCENT.into()] { (number(percent)) " %" } }
}

pub(super) fn mean_time(outcomes: OutcomeCounts) -> Markup {
    if outcomes.requests == 0 {
        return no_value();
    }
    whole(latency(outcomes.total_ms as f32 / outcomes.requests as f32))
}

/// `slow_app` is named, because the latency of all requests together can hide it.
pub(super) fn tiles(sample: &AppSample, slow_app: Option<&str>) -> Markup {
    let is_idle = sample.requests() == 0.0;
    let note = match slow_app {
        Some(app) => html! { (link("app", app)) " " span.warning { "is slow" } },
        None if is_idle => html! { "no requests" },
        None => html! { "p50 " (latency(sample.p50_ms)) },
    };
    html! {
        (tile("Requests", rate(sample), html! { @if !is_idle { (errors(sample)) " are 5xx" } }))
        (tile("Latency, p99", p99(sample), note))
    }
}
