//! The texts and the JSON document of a comparison. The terminal and the web page show the same ones.

use bellows_sim::chaos;
use bellows_types::Millis;
use serde::Serialize;

use crate::comparison::{MODEL_NOTE, ScalerComparison, ScalerResult};
use crate::measures::{Lateness, TOLERATED_WAIT};

/// A heading that starts with `>` belongs to a column of numbers.
pub const HEADINGS: [&str; 9] =
    ["AUTOSCALER", ">LATE", ">SHARE", ">FAILED", ">P50", ">P95", ">P99", ">REPLICA-HOURS", ">PEAK"];

#[derive(Serialize)]
pub struct ReplayDocument<'a> {
    app: &'a str,
    start_time_ms: Millis,
    service_time_ms: Millis,
    late_ms: Millis,
    late_rule: &'static str,
    threads: u32,
    trace: TraceDocument<'a>,
    /// Absent if every request takes `service_time_ms`.
    durations: Option<DurationsDocument<'a>>,
    results: &'a [ScalerResult],
    note: &'static str,
}

#[derive(Serialize)]
struct TraceDocument<'a> {
    format: &'a str,
    requests: usize,
    duration_ms: Millis,
    start_unix_ms: Option<i64>,
    skipped_lines: u64,
}

#[derive(Serialize)]
struct DurationsDocument<'a> {
    source: &'a str,
    missing: u64,
    p50_ms: Millis,
    max_ms: Millis,
}

impl ScalerComparison<'_> {
    pub fn document(&self) -> ReplayDocument<'_> {
        ReplayDocument {
            app: &self.app.spec.name,
            start_time_ms: self.app.start_time,
            service_time_ms: self.app.service_time,
            late_ms: self.late_after(),
            late_rule: match self.late {
                Lateness::After(_) => "after",
                Lateness::Waited => "waited",
            },
            threads: self.app.threads,
            trace: TraceDocument {
                format: &self.trace.format,
                requests: self.trace.arrivals.len(),
                duration_ms: self.trace.length,
                start_unix_ms: self.trace.start_unix_ms,
                skipped_lines: self.trace.skipped_lines,
            },
            durations: self.durations(),
            results: &self.results,
            note: MODEL_NOTE,
        }
    }

    /// Returns the time after which a request of the mean duration is late.
    fn late_after(&self) -> Millis {
        match self.late {
            Lateness::After(time) => time,
            Lateness::Waited => self.app.service_time + self.app.service_time.max(TOLERATED_WAIT),
        }
    }

    fn durations(&self) -> Option<DurationsDocument<'_>> {
        let source = self.trace.duration_source.as_ref()?;
        let mut sorted = self.trace.durations.clone()?;
        sorted.sort_unstable();
        let max_ms = *sorted.last()?;
        Some(DurationsDocument {
            source: &source.fields,
            missing: source.missing,
            p50_ms: sorted[(sorted.len() - 1) / 2],
            max_ms,
        })
    }

    /// Describes the trace and the app, so that a reader can see a misread file.
    pub fn inputs(&self, trace_name: &str) -> Vec<String> {
        let (app, trace) = (self.app, self.trace);
        let start = trace.start_unix_ms.and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
        let start = start.map(|time| time.strftime(" from %Y-%m-%d %H:%M:%S UTC").to_string()).unwrap_or_default();
        let skipped = match trace.skipped_lines {
            0 => String::new(),
            lines => format!("; invalid lines skipped: {lines}"),
        };
        let requests = match trace.arrivals.len() {
            1 => "1 request".to_owned(),
            requests => format!("{requests} requests"),
        };
        let length = show_length(trace.length.0);
        let durations = self.durations().map(|durations| durations.describe());
        let on_average = if durations.is_some() { " on average" } else { "" };
        let trace = format!("Trace {trace_name} ({}): {requests} in {length}{start}{skipped}", trace.format);
        let app = format!(
            "App {}: starts in {}, answers in {}{on_average}, {} at once in each replica",
            app.spec.name, app.start_time, app.service_time, app.threads
        );
        [Some(trace), durations, Some(app)].into_iter().flatten().collect()
    }

    /// Returns the cells below [`HEADINGS`].
    pub fn cells(&self, result: &ScalerResult) -> Vec<String> {
        let measures = result.measures;
        let percentile = |latency: Option<Millis>| latency.map_or("failed".to_owned(), |latency| latency.to_string());
        vec![
            result.autoscaler.label().to_owned(),
            measures.late.to_string(),
            format!("{:.2}%", self.late_percent(result)),
            measures.failed.to_string(),
            percentile(measures.p50_ms),
            percentile(measures.p95_ms),
            percentile(measures.p99_ms),
            format!("{:.3}", measures.replica_hours()),
            measures.peak_replicas.to_string(),
        ]
    }

    pub fn notes(&self) -> Vec<String> {
        let late = match self.late {
            Lateness::After(time) => format!("slower than {time}"),
            Lateness::Waited => format!("waited for longer than both its own duration and {TOLERATED_WAIT}"),
        };
        let terms = format!("Late: failed, or {late}. Peak: the most replicas at once.");
        [Some(terms), self.standby_note(), Some(MODEL_NOTE.to_owned())].into_iter().flatten().collect()
    }

    fn standby_note(&self) -> Option<String> {
        let delay = chaos::wake_time(self.app.spec.standby()?.mode);
        let hours: f64 = self.results.iter().map(|result| result.measures.standby_replica_hours()).sum();
        Some(format!(
            "Bellows also used {hours:.3} replica-hours in standby, which the table leaves out. \
             Without swap they take as much memory as awake ones. A wake is assumed to take {delay}."
        ))
    }

    pub(crate) fn late_percent(&self, result: &ScalerResult) -> f64 {
        100.0 * result.measures.late as f64 / self.trace.arrivals.len().max(1) as f64
    }
}

impl DurationsDocument<'_> {
    fn describe(&self) -> String {
        let missing = match self.missing {
            0 => String::new(),
            requests => format!("; requests without one, which take the mean: {requests}"),
        };
        format!("Durations from {}: median {}, longest {}{missing}", self.source, self.p50_ms, self.max_ms)
    }
}

/// Formats a duration as the flags take it: `1h30m`, `2m5s`.
pub(crate) fn show_length(ms: u64) -> String {
    let parts = [
        (ms / 86_400_000, "d"),
        (ms / 3_600_000 % 24, "h"),
        (ms / 60_000 % 60, "m"),
        (ms / 1_000 % 60, "s"),
        (ms % 1_000, "ms"),
    ];
    let text: String =
        parts.iter().filter(|(count, _)| *count > 0).map(|(count, unit)| format!("{count}{unit}")).collect();
    if text.is_empty() { "0".to_owned() } else { text }
}
