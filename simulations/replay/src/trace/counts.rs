//! Turns counts per interval into arrivals. Each request gets a random moment within its interval.

use bellows_types::Millis;

use super::error::TraceProblem;
use super::layout::TraceRow;
use super::time::TraceTime;
use super::{
    LoadTrace, MAX_REQUESTS, RowMeaning, TraceOptions, check_length, check_requests, no_valid_line, outside_of_trace,
};
use crate::draws::SeededDraws;

const EACH_ROW_A_REQUEST: &str =
    "if each row is one request, pass --values requests, or --duration-column with the column of its duration";

#[derive(Clone)]
pub(super) struct CountRows {
    meaning: RowMeaning,
    /// Several rows may have the same time, because they belong to different series.
    has_series_labels: bool,
    first_time: Option<TraceTime>,
    rows: Vec<CountRow>,
}

#[derive(Clone, Copy)]
struct CountRow {
    line: u64,
    ms: i64,
    value: Option<f64>,
}

struct CountedInterval {
    start_ms: i64,
    end_ms: i64,
    requests: f64,
}

impl CountRows {
    pub(super) fn new(meaning: RowMeaning, has_series_labels: bool) -> Self {
        Self { meaning, has_series_labels, first_time: None, rows: Vec::new() }
    }

    pub(super) fn add(&mut self, row: TraceRow) -> Result<(), TraceProblem> {
        if self.rows.len() as u64 >= MAX_REQUESTS {
            let reason = format!("the file has more than {MAX_REQUESTS} rows");
            return Err(TraceProblem::new(reason, "export a shorter time or longer intervals").at_line(row.line));
        }
        self.first_time.get_or_insert(row.time);
        self.rows.push(CountRow { line: row.line, ms: row.time.ms, value: row.value });
        Ok(())
    }

    pub(super) fn finish(self, options: &TraceOptions) -> Result<LoadTrace, TraceProblem> {
        let first_time = self.first_time.ok_or_else(no_valid_line)?;
        let rows = merge_equal_times(self.rows, self.has_series_labels)?;
        let interval = options.interval.map_or_else(|| detect_interval(&rows), Ok)?;
        let first = TraceTime { ms: rows[0].ms, ..first_time };
        let last_ms = rows[rows.len() - 1].ms;
        let (format, intervals, trace_end) = match self.meaning {
            RowMeaning::Counter => ("a counter, read every".to_owned(), increases(&rows), last_ms),
            RowMeaning::CountsPer(second @ Millis(1_000)) => {
                let intervals = counted(&rows, interval, Some(second));
                ("requests per second, every".to_owned(), intervals, after(last_ms, interval))
            }
            RowMeaning::CountsPer(period) if period != interval => (
                format!("requests per {period}, every"),
                counted(&rows, interval, Some(period)),
                after(last_ms, interval),
            ),
            _ => ("counts per".to_owned(), counted(&rows, interval, None), after(last_ms, interval)),
        };
        let start = options.from.map_or(first.ms, |from| from.resolve(first));
        let end = options.duration.map_or(trace_end, |duration| after(start, duration).min(trace_end));
        if start >= end || end <= first.ms {
            return Err(outside_of_trace(first, trace_end));
        }
        let length = Millis(end.abs_diff(start));
        check_length(length)?;
        let chosen: Vec<_> = intervals.iter().filter_map(|interval| interval.part(start, end, options.scale)).collect();
        check_requests(chosen.iter().map(|interval| interval.requests).sum::<f64>() as u64)?;
        Ok(LoadTrace {
            arrivals: draw_arrivals(&chosen, start, options.seed),
            durations: None,
            duration_source: None,
            length,
            format: format!("{format} {interval}"),
            start_unix_ms: first.is_date.then_some(start),
            skipped_lines: 0,
        })
    }
}

fn after(ms: i64, length: Millis) -> i64 {
    ms.saturating_add_unsigned(length.0)
}

/// Sorts the rows, and adds those of different series that have the same time.
fn merge_equal_times(mut rows: Vec<CountRow>, has_series_labels: bool) -> Result<Vec<CountRow>, TraceProblem> {
    rows.sort_by_key(|row| row.ms);
    let merge = |equal: &[CountRow]| match equal {
        [first, second, ..] if !has_series_labels => {
            let reason = format!("the row has the same time as line {}", first.line);
            let advice = format!("keep one count for each time; {EACH_ROW_A_REQUEST}");
            Err(TraceProblem::new(reason, advice).at_line(second.line))
        }
        _ => Ok(CountRow {
            value: equal.iter().filter_map(|row| row.value).reduce(|sum, value| sum + value),
            ..equal[0]
        }),
    };
    rows.chunk_by(|one, other| one.ms == other.ms).map(merge).collect()
}

/// Returns the usual distance between rows. Missing rows make distances longer, and scrapes are a little early or late.
fn detect_interval(rows: &[CountRow]) -> Result<Millis, TraceProblem> {
    let advice = format!("say how long one count lasts, for example --interval 1m; {EACH_ROW_A_REQUEST}");
    let mut distances: Vec<u64> = rows.windows(2).map(|pair| pair[1].ms.abs_diff(pair[0].ms)).collect();
    distances.sort_unstable();
    let Some(short) = distances.get(distances.len() / 10) else {
        return Err(TraceProblem::new("has only one count, so its interval is unknown", advice));
    };
    let without_gaps = distances.partition_point(|distance| *distance < short + short.div_ceil(2));
    let interval = distances[without_gaps / 2];
    let is_regular = |distance: &&u64| (**distance + interval / 10) % interval <= interval / 5;
    if 3 * distances.iter().filter(is_regular).count() < 2 * distances.len() {
        return Err(TraceProblem::new("has a number for each time, but the times are not evenly spaced", advice));
    }
    Ok(Millis(interval))
}

/// Returns an interval for each row. It lasts until the next row, unless rows are missing in between. `period` is the time
/// that a value counts, if that is not its interval.
fn counted(rows: &[CountRow], interval: Millis, period: Option<Millis>) -> Vec<CountedInterval> {
    let of_row = |(index, row): (usize, &CountRow)| {
        let next = rows.get(index + 1).filter(|next| next.ms < after(row.ms, interval + Millis(interval.0 / 2)));
        let end_ms = next.map_or(after(row.ms, interval), |next| next.ms);
        let factor = period.map_or(1.0, |period| end_ms.abs_diff(row.ms) as f64 / period.0 as f64);
        Some(CountedInterval { start_ms: row.ms, end_ms, requests: row.value? * factor })
    };
    rows.iter().enumerate().filter_map(of_row).collect()
}

/// Returns the growth of a counter between its readings. A counter that falls has restarted at zero.
fn increases(rows: &[CountRow]) -> Vec<CountedInterval> {
    let readings: Vec<(i64, f64)> = rows.iter().filter_map(|row| Some((row.ms, row.value?))).collect();
    let between = |pair: &[(i64, f64)]| {
        let ((start_ms, before), (end_ms, now)) = (pair[0], pair[1]);
        CountedInterval { start_ms, end_ms, requests: if now >= before { now - before } else { now } }
    };
    readings.windows(2).map(between).collect()
}

impl CountedInterval {
    /// Returns the part between `start` and `end`, with its share of the requests multiplied by `scale`.
    fn part(&self, start: i64, end: i64, scale: f64) -> Option<Self> {
        let (start_ms, end_ms) = (self.start_ms.max(start), self.end_ms.min(end));
        let share = end_ms.abs_diff(start_ms) as f64 / self.end_ms.abs_diff(self.start_ms) as f64;
        (start_ms < end_ms).then_some(Self { start_ms, end_ms, requests: self.requests * share * scale })
    }
}

fn draw_arrivals(intervals: &[CountedInterval], start: i64, seed: u64) -> Vec<u64> {
    let mut draws = SeededDraws::new(seed);
    let mut arrivals = Vec::new();
    for interval in intervals {
        let offset = interval.start_ms.abs_diff(start);
        let length = interval.end_ms.abs_diff(interval.start_ms);
        let requests = draws.round(interval.requests);
        arrivals.extend((0..requests).map(|_| offset + draws.below(length)));
    }
    arrivals.sort_unstable();
    arrivals
}
