//! Collects the requests of a file that has a line for each. Keeps only the chosen part, so the file may be of any size.

use bellows_types::Millis;

use super::error::TraceProblem;
use super::layout::{TraceLayout, TraceRow};
use super::time::TraceTime;
use super::{
    DurationSource, LoadTrace, TraceOptions, check_length, check_requests, mean, no_valid_line, outside_of_trace,
};
use crate::draws::SeededDraws;

/// How far a line may lie before the first one while `--from` counts from that.
const MAX_DISORDER_MS: i64 = 60_000;

#[derive(Clone)]
pub(super) struct RequestTimes {
    format: &'static str,
    /// Absent if no durations are read.
    duration_fields: Option<String>,
    options: TraceOptions,
    draws: SeededDraws,
    /// Absent until the first line.
    bounds: Option<TimeBounds>,
    /// The finest of all lines. Some programs leave out a fraction that is zero.
    resolution_ms: u32,
    times: Vec<TimedRequest>,
    /// The requests that a scale above 1 adds. Each takes as long as the request that it repeats.
    added: Vec<TimedRequest>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TimedRequest {
    arrival_ms: i64,
    duration: Option<Millis>,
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
    pub(super) fn new(layout: &TraceLayout, options: &TraceOptions) -> Self {
        let draws = SeededDraws::new(options.seed);
        Self {
            format: layout.request_format(),
            duration_fields: layout.duration_fields(),
            options: options.clone(),
            draws,
            bounds: None,
            resolution_ms: u32::MAX,
            times: Vec::new(),
            added: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, row: &TraceRow) -> Result<(), TraceProblem> {
        let arrival = self.arrival(row);
        let took = row.timing.since_arrival.max(row.timing.duration).unwrap_or(Millis(0));
        self.add_arrival(arrival, row.timing.duration, took).map_err(|problem| problem.at_line(row.line))
    }

    fn arrival(&mut self, row: &TraceRow) -> TraceTime {
        let Some(since_arrival) = row.timing.since_arrival else { return row.time };
        // The end lies somewhere in the written second. It is drawn now, because the window selects by the arrival.
        let end_ms = row.time.ms.saturating_add_unsigned(self.draws.below(row.time.resolution_ms.into()));
        TraceTime { ms: end_ms.saturating_sub_unsigned(since_arrival.0), resolution_ms: 1, ..row.time }
    }

    /// A log is in the order of the requests' ends, so a request may have arrived `took` before the first line's.
    fn add_arrival(&mut self, time: TraceTime, duration: Option<Millis>, took: Millis) -> Result<(), TraceProblem> {
        let second = whole_second(time.ms);
        let first = TraceTime { ms: second, ..time };
        let bounds = self.bounds.get_or_insert(TimeBounds { first, earliest_ms: second, latest_ms: time.ms });
        bounds.earliest_ms = bounds.earliest_ms.min(second);
        bounds.latest_ms = bounds.latest_ms.max(time.ms);
        self.resolution_ms = self.resolution_ms.min(time.resolution_ms);
        let is_out_of_order = second.saturating_add_unsigned(took.0) < bounds.first.ms - MAX_DISORDER_MS;
        if is_out_of_order && self.options.from.is_some_and(|from| from.is_relative()) {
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
            self.times.push(TimedRequest { arrival_ms: time.ms, duration });
            self.added.extend((0..added).map(|_| TimedRequest { arrival_ms: second, duration }));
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

        // Requests with the same written time did not arrive at once, so each gets a random moment within that unit.
        for (requests, spread_ms) in [(&mut self.times, resolution_ms), (&mut self.added, last_unit_ms)] {
            requests.sort_unstable();
            for request in requests {
                request.arrival_ms = request.arrival_ms.max(start).saturating_add_unsigned(self.draws.below(spread_ms));
            }
        }
        let mut requests = self.times;
        requests.extend(self.added);
        requests.retain(|request| request.arrival_ms < end);
        requests.sort_unstable();

        let (durations, duration_source) = self.duration_fields.and_then(|fields| durations(&requests, fields)).unzip();
        Ok(LoadTrace {
            arrivals: requests.iter().map(|request| request.arrival_ms.abs_diff(start)).collect(),
            durations,
            duration_source,
            length: Millis(length),
            format: self.format.to_owned(),
            start_unix_ms: bounds.first.is_date.then_some(start),
            skipped_lines: 0,
        })
    }
}

/// Returns `None` if no request has a duration. A request that no backend answered was demand, so it takes the mean.
fn durations(requests: &[TimedRequest], fields: String) -> Option<(Vec<Millis>, DurationSource)> {
    let mean = mean(requests.iter().filter_map(|request| request.duration))?;
    let missing = requests.iter().filter(|request| request.duration.is_none()).count() as u64;
    let durations = requests.iter().map(|request| request.duration.unwrap_or(mean)).collect();
    Some((durations, DurationSource { fields, missing }))
}

fn whole_second(ms: i64) -> i64 {
    ms - ms.rem_euclid(1_000)
}
