//! Reads recorded load and turns it into arrival times and durations.
//!
//! `lines` decodes the file. `layout` detects the format from the first lines and parses each line, with `time`,
//! `number` and `durations`. It leaves access logs to `access_log`.
//! `requests` handles files with a line for each request, and `counts` files with a line for each interval.

mod access_log;
mod columns;
mod counts;
mod durations;
mod error;
mod layout;
mod lines;
mod number;
mod pretty_json;
mod query;
mod requests;
mod time;

use std::fs::File;
use std::io::Read;
use std::path::Path;

use bellows_types::Millis;

pub use durations::DurationUnit;
pub use error::TraceError;
pub use time::WindowStart;

use counts::CountRows;
use error::TraceProblem;
use layout::TraceLayout;
use lines::{TraceLine, TraceLines};
use requests::RequestTimes;

/// The most requests in one replay, after scaling. Also the most rows in a file of counts.
pub const MAX_REQUESTS: u64 = 5_000_000;
/// The longest replay: seven days.
pub const MAX_LENGTH: Millis = Millis(7 * 24 * 3_600_000);
/// The longest request: one hour.
pub const MAX_DURATION: Millis = Millis(3_600_000);

/// The format is detected from this many lines.
const SAMPLE_LINES: usize = 200;

#[derive(Clone, Debug)]
pub struct TraceOptions {
    pub from: Option<WindowStart>,
    pub duration: Option<Millis>,
    /// Multiplies the number of requests.
    pub scale: f64,
    pub seed: u64,
    /// The time that one count covers. Absent: detected from the times of the rows.
    pub interval: Option<Millis>,
    /// Names or numbers of the columns whose values are added. Empty: detected.
    pub columns: Vec<String>,
    /// Absent: detected.
    pub values: Option<RowMeaning>,
    /// Counts invalid lines instead of stopping at the first.
    pub skip_invalid: bool,
    /// The column or JSON field with each request's duration. Absent: detected.
    pub duration_column: Option<String>,
    /// Absent: known from the format, or from the name of the column.
    pub duration_unit: Option<DurationUnit>,
    /// Returns no durations, and accepts invalid ones.
    pub ignore_durations: bool,
}

impl Default for TraceOptions {
    fn default() -> Self {
        Self {
            from: None,
            duration: None,
            scale: 1.0,
            seed: 1,
            interval: None,
            columns: Vec::new(),
            values: None,
            skip_invalid: false,
            duration_column: None,
            duration_unit: None,
            ignore_durations: false,
        }
    }
}

/// What a row of a table stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowMeaning {
    /// The number of requests in an interval.
    Counts,
    /// Requests within this time, whatever the distance between the rows is.
    CountsPer(Millis),
    /// The number of requests so far, as in a Prometheus counter.
    Counter,
    /// One request.
    Requests,
}

/// The requests to replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadTrace {
    /// Ascending milliseconds since the start, all below `length`.
    pub arrivals: Vec<u64>,
    /// How long a replica works on each of `arrivals`, at least 1 ms. Absent if the trace does not say.
    pub durations: Option<Vec<Millis>>,
    /// Present if `durations` were read from a file.
    pub duration_source: Option<DurationSource>,
    pub length: Millis,
    /// How the file was read, for example `counts per 60 s`.
    pub format: String,
    /// Absent if the file has no dates.
    pub start_unix_ms: Option<i64>,
    pub skipped_lines: u64,
}

/// Where the durations of a trace came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DurationSource {
    /// For example `request_time in seconds`.
    pub fields: String,
    /// The requests that have no duration in the file. They take the mean of the others.
    pub missing: u64,
}

impl LoadTrace {
    pub fn mean_duration(&self) -> Option<Millis> {
        mean(self.durations.as_ref()?.iter().copied())
    }
}

fn mean(durations: impl Iterator<Item = Millis>) -> Option<Millis> {
    let (count, sum) = durations.fold((0, 0), |(count, sum), duration| (count + 1, sum + duration.0));
    (sum + count / 2).checked_div(count).map(Millis)
}

/// Reads a file; `-` is standard input.
pub fn read_file(path: &Path, options: &TraceOptions) -> Result<LoadTrace, TraceError> {
    let (name, input) = open(path)?;
    read(&name, input, options)
}

/// Reads a trace. `name` appears in errors.
pub fn read(name: &str, input: impl Read, options: &TraceOptions) -> Result<LoadTrace, TraceError> {
    let trace = ParsedTrace::read(input, options).and_then(|parsed| parsed.finish(options));
    trace.map_err(|problem| problem.in_file(name))
}

/// Reads a file of counts once, and returns a part of it for each of `windows`.
pub(crate) fn read_windows(path: &Path, windows: &[TraceOptions]) -> Result<Vec<LoadTrace>, TraceError> {
    let (name, input) = open(path)?;
    let whole_file = TraceOptions { values: Some(RowMeaning::Counts), ..TraceOptions::default() };
    let traces = ParsedTrace::read(input, &whole_file)
        .and_then(|parsed| windows.iter().map(|window| parsed.clone().finish(window)).collect());
    traces.map_err(|problem| problem.in_file(&name))
}

/// Returns how messages name a file.
pub fn display_name(path: &Path) -> String {
    if path == Path::new("-") { "stdin".to_owned() } else { path.display().to_string() }
}

fn open(path: &Path) -> Result<(String, Box<dyn Read>), TraceError> {
    let name = display_name(path);
    if path == Path::new("-") {
        return Ok((name, Box::new(std::io::stdin())));
    }
    match File::open(path) {
        Ok(file) => Ok((name, Box::new(file))),
        Err(error) => Err(TraceProblem::new(format!("cannot be opened: {error}"), "check the path").in_file(&name)),
    }
}

#[derive(Clone)]
struct ParsedTrace {
    rows: ParsedRows,
    skipped_lines: u64,
}

#[derive(Clone)]
enum ParsedRows {
    Requests(Box<RequestTimes>),
    Counts(CountRows),
}

impl ParsedTrace {
    fn read(input: impl Read, options: &TraceOptions) -> Result<Self, TraceProblem> {
        let mut lines = pretty_json::join_objects(TraceLines::open(input)?);
        let sample: Vec<TraceLine> = lines.by_ref().take(SAMPLE_LINES).collect::<Result<_, _>>()?;
        let (mut layout, first_row) = TraceLayout::detect(&sample, options)?;
        let mut rows = match layout.meaning() {
            RowMeaning::Requests => ParsedRows::Requests(Box::new(RequestTimes::new(&layout, options))),
            meaning => ParsedRows::Counts(CountRows::new(meaning, layout.has_series_labels())),
        };
        let mut skipped_lines = 0;
        for line in sample.into_iter().skip(first_row).map(Ok).chain(lines) {
            let line = line?;
            match (layout.parse(&line), &mut rows) {
                (Ok(Some(row)), ParsedRows::Requests(times)) => times.add(&row)?,
                (Ok(Some(row)), ParsedRows::Counts(counts)) => counts.add(row)?,
                (Ok(None), _) => {}
                (Err(_), _) if options.skip_invalid => skipped_lines += 1,
                (Err(problem), _) => return Err(problem.at_line(line.number).or_else("pass --skip-invalid")),
            }
        }
        Ok(Self { rows, skipped_lines })
    }

    fn finish(self, options: &TraceOptions) -> Result<LoadTrace, TraceProblem> {
        let trace = match self.rows {
            ParsedRows::Requests(times) => times.finish()?,
            ParsedRows::Counts(counts) => counts.finish(options)?,
        };
        if trace.arrivals.is_empty() {
            let advice = "check its counts, choose another part with --from and --duration, or raise --scale";
            return Err(TraceProblem::new("has no request to replay", advice));
        }
        Ok(LoadTrace { skipped_lines: self.skipped_lines, ..trace })
    }
}

fn check_length(length: Millis) -> Result<(), TraceProblem> {
    const DAY_MS: u64 = 24 * 3_600_000;
    if length <= MAX_LENGTH {
        return Ok(());
    }
    let (days, limit) = (length.0.div_ceil(DAY_MS), MAX_LENGTH.0 / DAY_MS);
    Err(TraceProblem::new(
        format!("the replay would cover {days} days; the limit is {limit}"),
        "choose a part with --from and --duration, for example --from 2h --duration 1h",
    ))
}

fn check_requests(requests: u64) -> Result<(), TraceProblem> {
    if requests <= MAX_REQUESTS {
        return Ok(());
    }
    Err(TraceProblem::new(
        format!("the replay would have at least {requests} requests; the limit is {MAX_REQUESTS}"),
        "choose a part with --from and --duration, or replay a share of the requests, for example --scale 0.1",
    ))
}

/// Returns the problem of a window that contains no line of the file.
fn outside_of_trace(first: time::TraceTime, last_ms: i64) -> TraceProblem {
    TraceProblem::new(
        format!("has nothing in the chosen part: it runs from {} to {}", first.show(first.ms), first.show(last_ms)),
        "choose --from within that time",
    )
}

fn no_valid_line() -> TraceProblem {
    TraceProblem::new("has no valid line", "leave out --skip-invalid to see why")
}
