//! The small parts that all views use: links, sections, badges, bars and units.

use bellows_types::{Resources, Timestamp};
use maud::{Markup, html};

/// Shares from which a bar is amber, and red.
const HIGH_PERCENT: f64 = 80.0;
const FULL_PERCENT: f64 = 95.0;

/// A colour that says how a state is to be judged. The names are classes of the style sheet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Tone {
    Bad,
    Warning,
    Busy,
    Good,
    Neutral,
}

impl Tone {
    pub(super) fn class(self) -> &'static str {
        self.into()
    }

    /// Judges the state of a replica, a node, a run, an operation or a pool's server.
    pub(super) fn of_state(state: &str) -> Self {
        match state {
            "lost" | "failed" | "unready" | "orphan" => Self::Bad,
            "unknown" | "cordoned" | "draining" => Self::Warning,
            "ready" | "active" | "succeeded" => Self::Good,
            "standby" | "parked" | "ended" | "cancelled" => Self::Neutral,
            _ => Self::Busy,
        }
    }

    fn of_share(percent: f64) -> Self {
        match percent {
            FULL_PERCENT.. => Self::Bad,
            HIGH_PERCENT.. => Self::Warning,
            _ => Self::Neutral,
        }
    }
}

pub(super) fn url(path: &str, parameters: &[(&str, &str)]) -> String {
    format!("{path}?{}", form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish())
}

/// Returns the page of an object. Apps and volumes are named `TENANT/NAME`.
pub(super) fn page_of(kind: &str, name: &str) -> Option<String> {
    match kind {
        "app" | "node" | "replica" => Some(url(&format!("/{kind}"), &[("name", name)])),
        "image" | "controller" | "volume" | "pool" => Some(url(&format!("/{kind}s"), &[("q", name)])),
        _ => None,
    }
}

pub(super) fn link(kind: &str, name: &str) -> Markup {
    let text = if matches!(kind, "app" | "volume") { short_name(name) } else { name };
    html! { @if let Some(target) = page_of(kind, name) { a href=(target) { (text) } } @else { (text) } }
}

/// Leaves out the default tenant.
pub(super) fn short_name(key: &str) -> &str {
    key.strip_prefix("default/").unwrap_or(key)
}

pub(super) fn section(title: &str, body: Markup) -> Markup {
    section_with(title, html! {}, body)
}

/// `tools` stand beside the title.
pub(super) fn section_with(title: &str, tools: Markup, body: Markup) -> Markup {
    html! { section id=(title.to_lowercase().replace(' ', "-")) { div.title { h2 { (title) } (tools) } (body) } }
}

pub(super) fn badge(tone: Tone, text: &str) -> Markup {
    html! { span class={ "badge " (tone.class()) } { (text) } }
}

pub(super) fn state_badge(state: &str) -> Markup {
    badge(Tone::of_state(state), state)
}

/// A figure at the top of a page. It belongs into a `dl.tiles`.
pub(super) fn tile(name: &str, value: impl maud::Render, note: impl maud::Render) -> Markup {
    html! { div { dt { (name) } dd { strong { (value) } small { (note) } } } }
}

/// Shows `part of whole`, in red if something is missing.
pub(super) fn count_of(part: u64, whole: u64) -> Markup {
    html! { span.whole.bad[part < whole] { (part) " of " (whole) } }
}

/// Keeps a value on one line.
pub(super) fn whole(value: impl maud::Render) -> Markup {
    html! { span.whole { (value) } }
}

pub(super) fn no_value() -> Markup {
    html! { span.quiet.none { "–" } }
}

pub(super) fn needs_login() -> Markup {
    html! { p.card.quiet { "This needs a log-in: run " code { "bellows dashboard" } "." } }
}

/// The script shows it in the browser's time zone.
pub(super) fn time(unix_ms: u64) -> Markup {
    html! { time data-ms=(unix_ms) { (Timestamp(unix_ms).utc()) } }
}

pub(super) fn bytes(bytes: u64) -> String {
    let (shift, unit) = if bytes >= 1 << 30 { (30, "GiB") } else { (20, "MiB") };
    format!("{} {unit}", number(bytes as f64 / f64::from(1 << shift)))
}

pub(super) fn cores(milli: u64) -> String {
    if milli < 1_000 { format!("{milli}m CPU") } else { format!("{} CPU", number(milli as f64 / 1e3)) }
}

pub(super) fn latency(ms: f32) -> String {
    if ms < 1e3 { format!("{} ms", number(ms.into())) } else { format!("{} s", number(f64::from(ms) / 1e3)) }
}

pub(super) fn duration(ms: u64) -> String {
    match ms / 1_000 {
        0 => format!("{ms} ms"),
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..3_570 => format!("{} min", (seconds + 30) / 60),
        seconds => format!("{} h", (seconds as f64 / 360.0).round() / 10.0),
    }
}

/// Rounds to the digits that matter to a reader: 0.25, 7.5, 120.
pub(super) fn number(value: f64) -> String {
    let factor = match value {
        ..1.0 => 100.0,
        ..100.0 => 10.0,
        _ => 1.0,
    };
    ((value * factor).round() / factor).to_string()
}

/// Rounds down, so that only what is full reads 100 %.
fn percent(part: u64, whole: u64) -> f64 {
    (100.0 * part as f64 / whole.max(1) as f64).floor()
}

/// Draws `dark` percent over `light` percent. The larger one decides the colour.
fn bar(light: f64, dark: f64) -> Markup {
    html! {
        svg class={ "bar " (Tone::of_share(light.max(dark)).class()) } aria-hidden="true" {
            @if light > dark { rect.light width={ (light) "%" } height="100%" {} }
            rect width={ (dark) "%" } height="100%" {}
        }
    }
}

pub(super) fn share(part: u64, whole: u64) -> Markup {
    let percent = percent(part, whole);
    html! { span.share { (bar(0.0, percent)) (percent) " %" } }
}

pub(super) fn reserved_and_used(reserved: u64, used: u64, whole: u64) -> Markup {
    let (reserved, used) = (percent(reserved, whole), percent(used, whole));
    html! { span.share { (bar(reserved, used)) span { (reserved) " %" span.quiet { " / " (used) " %" } } } }
}

/// Returns a tile for CPU and one for memory.
pub(super) fn capacity(reserved: Resources, used: Resources, all: Resources) -> Markup {
    let one = |name, part: fn(Resources) -> u64, size: String| {
        let (reserved, used) = (percent(part(reserved), part(all)), percent(part(used), part(all)));
        tile(
            name,
            html! { (reserved) " %" span.quiet { " reserved" } },
            html! { (bar(reserved, used)) (used) " % of " (size) " used" },
        )
    };
    html! { (one("CPU", |one| one.cpu.0, cores(all.cpu.0))) (one("Memory", |one| one.memory.0, bytes(all.memory.0))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bar_that_is_almost_full_is_red() {
        for (reserved, used, class) in [(50, 10, "neutral"), (85, 10, "warning"), (98, 1, "bad"), (20, 98, "bad")] {
            let markup = reserved_and_used(reserved, used, 100).into_string();
            assert!(markup.contains(&format!("\"bar {class}\"")), "{markup}");
        }
    }
}
