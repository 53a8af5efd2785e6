//! Collects the times of a file that has a line for each request. Keeps only the chosen part, so the file may be of any size.

use bellows_types::Millis;

use super::error::TraceProblem;
use super::layout::TraceRow;
use super::time::TraceTime;
use super::{LoadTrace, TraceOptions, check_length, check_requests, no_valid_line, outside_of_trace};
use crate::draws::SeededDraws;

/// How far a line may lie before the first one while `--from` counts from that.
const MAX_DISORDER_MS: i64 = 60_000;

#[derive(Clone)]
pub(super) struct RequestTimes {
    format: &'static str,
    options: TraceOptions,
    draws: SeededDraws,
    /// Absent until the first line.
    bounds: Option<TimeBounds>,
    /// The finest of all lines. Some programs leave out a fraction that is zero.
    resolution_ms: u32,
    times: Vec<i64>,
    /// The requests that a scale above 1 adds.
    added: Vec<i64>,
}

#[derive(Clone, Copy)]
struct TimeBounds {
    /// The time of the first line, in whole seconds.
    first: TraceTime,
    earliest_ms: i64,
    latest_ms: i64,
}

impl TimeBounds {
    /// Returns the start and the end of the chosen part, as far as the file has been read.
    fn window(self, options: &TraceOptions) -> (i64, i64) {
        let start = options.from.map_or(self.earliest_ms, |from| from.resolve(self.first));
        (start, options.duration.map_or(i64::MAX, |duration| start.saturating_add_unsigned(duration.0)))
    }
}

impl RequestTimes {
    pub(super) fn new(format: &'static str, options: &TraceOptions) -> Self {
        let draws = SeededDraws::new(options.seed);
        Self {
            format,
            options: options.clone(),
            draws,
            bounds: None,
            resolution_ms: u32::MAX,
            times: Vec::new(),
            added: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, row: &TraceRow) -> Result<(), TraceProblem> {
        self.add_time(row.time).map_err(|problem| problem.at_line(row.line))
    }

    fn add_time(&mut self, time: TraceTime) -> Result<(), TraceProblem> {
        let second = whole_second(time.ms);
        let first = TraceTime { ms: second, ..time };
        let bounds = self.bounds.get_or_insert(TimeBounds { first, earliest_ms: second, latest_ms: time.ms });
        bounds.earliest_ms = bounds.earliest_ms.min(second);
        bounds.latest_ms = bounds.latest_ms.max(time.ms);
        self.resolution_ms = self.resolution_ms.min(time.resolution_ms);
        if self.options.from.is_some_and(|from| from.is_relative()) && second < bounds.first.ms - MAX_DISORDER_MS {
            return Err(TraceProblem::new(
                "the line is much earlier than the first one, from which --from counts",
                "sort the file, or give --from as a date and time",
            ));
        }
        let (start, end) = bounds.window(&self.options);
        if !(start..end).contains(&time.ms) {
            return Ok(());
        }
        check_length(Millis(bounds.latest_ms.min(end).abs_diff(start.max(bounds.earliest_ms))))?;
        let requests = self.draws.round(self.options.scale);
        check_requests(requests.saturating_add((self.times.len() + self.added.len()) as u64))?;
        if let Some(added) = requests.checked_sub(1) {
            self.times.push(time.ms);
            self.added.extend((0..added).map(|_| second));
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<LoadTrace, TraceProblem> {
        let bounds = self.bounds.ok_or_else(no_valid_line)?;
        let (start, end) = bounds.window(&self.options);
        let resolution_ms = u64::from(self.resolution_ms);
        let last_unit_ms = resolution_ms.max(1_000);
        let end = end.min(whole_second(bounds.latest_ms).saturating_add_unsigned(last_unit_ms));
        if start >= end || end <= bounds.earliest_ms {
            return Err(outside_of_trace(TraceTime { ms: bounds.earliest_ms, ..bounds.first }, bounds.latest_ms));
        }
        let length = end.abs_diff(start);
        check_length(Millis(length))?;
        let mut arrivals = Vec::with_capacity(self.times.len() + self.added.len());
        // Requests with the same written time did not arrive at once, so each gets a random moment within that unit.
        for (mut times, spread_ms) in [(self.times, resolution_ms), (self.added, last_unit_ms)] {
            times.sort_unstable();
            let offsets = times.into_iter().map(|ms| ms.max(start).abs_diff(start));
            arrivals.extend(offsets.map(|offset| offset + self.draws.below(spread_ms)).filter(|at| *at < length));
        }
        arrivals.sort_unstable();
        let start_unix_ms = bounds.first.is_date.then_some(start);
        Ok(LoadTrace {
            arrivals,
            durations: None,
            length: Millis(length),
            format: self.format.to_owned(),
            start_unix_ms,
            skipped_lines: 0,
        })
    }
}

fn whole_second(ms: i64) -> i64 {
    ms - ms.rem_euclid(1_000)
}
