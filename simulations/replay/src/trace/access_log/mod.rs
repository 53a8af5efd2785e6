//! Reads the access logs of Bellows, of proxies and of cloud load balancers, and other logs in JSON.
//!
//! `formats` describes each log as data, and `fields` applies such a description to a line.

mod fields;
mod formats;

use bellows_types::Millis;

use super::columns::names_load;
use super::durations::{self, UNIT_ADVICE};
use super::error::{TraceProblem, quote};
use super::layout::{RequestTiming, TraceRow};
use super::lines::TraceLine;
use super::time::{self, TraceTime};
use super::{DurationUnit, MAX_DURATION, RowMeaning, TraceOptions};
use fields::{LineFields, LineKind, LineSplitter};
use formats::{AccessLogFormat, FORMATS, LogSyntax, LogTimer};

/// A web server needs longer than this for most requests. Smaller durations show that an assumed unit is wrong.
const MIN_PLAUSIBLE_MS: f64 = 0.1;

pub(super) struct LogLayout {
    format: &'static AccessLogFormat,
    splitter: LineSplitter,
    durations: LogDurations,
    /// Replaces the units of the format's timers.
    unit: Option<DurationUnit>,
    /// Names the fields that hold the durations in the first lines.
    pub duration_fields: Option<String>,
}

enum LogDurations {
    Ignored,
    OfFormat,
    /// A field that the user has chosen, or that has the name of a duration.
    Field(String, Option<DurationUnit>),
}

impl LogLayout {
    /// Returns `None` for text that is no access log.
    pub(super) fn detect(sample: &[TraceLine], options: &TraceOptions) -> Result<Option<Self>, TraceProblem> {
        let is_json = 2 * sample.iter().filter(|line| line.text.trim_start().starts_with('{')).count() >= sample.len();
        let mut candidates = FORMATS.iter().filter(|format| matches!(format.syntax, LogSyntax::Json { .. }) == is_json);
        let found = candidates.find_map(|format| {
            let splitter = LineSplitter::new(&format.syntax).ok()?;
            Some((format, requests_if_common(&splitter, sample)?, splitter))
        });
        let Some((format, requests, splitter)) = found else { return Ok(None) };

        let unit = options.duration_unit;
        let mut layout = Self { format, splitter, durations: LogDurations::Ignored, unit, duration_fields: None };
        layout.check_times(&requests, &sample[0], options)?;
        if !options.ignore_durations {
            layout.find_durations(&requests, options)?;
        }
        Ok(Some(layout))
    }

    pub(super) fn name(&self) -> &'static str {
        self.format.name
    }

    /// Returns `None` for a message of the program that wrote the log.
    pub(super) fn parse(&self, line: &TraceLine) -> Result<Option<TraceRow>, TraceProblem> {
        let (kind, fields) = self.splitter.split(&line.text);
        if kind == LineKind::Other {
            return Ok(None);
        }
        let time = self.time(&fields, &line.text)?;
        let duration = self.duration_ms(&fields)?.map(durations::checked).transpose()?;
        // An invalid total only leaves the arrival unknown, so it does not make the line invalid.
        let since_arrival = self.format.since_arrival.map(|timer| {
            let ms = timer.read(&fields, self.unit).ok().flatten().unwrap_or(0.0);
            Millis(ms.round() as u64).min(MAX_DURATION)
        });
        Ok(Some(TraceRow { line: line.number, time, value: None, timing: RequestTiming { duration, since_arrival } }))
    }

    fn time(&self, fields: &LineFields<'_>, line: &str) -> Result<TraceTime, TraceProblem> {
        if self.format.time.is_empty() {
            return time::in_brackets(line);
        }
        let Some(text) = self.format.time.iter().find_map(|field| fields.get(field)) else {
            let reason = format!("{} is not a complete line of this log ({})", quote(line), self.format.name);
            return Err(TraceProblem::new(reason, "remove the line"));
        };
        time::parse(&text, 1_000)
    }

    fn duration_ms(&self, fields: &LineFields<'_>) -> Result<Option<f64>, TraceProblem> {
        match &self.durations {
            LogDurations::Ignored => Ok(None),
            LogDurations::Field(name, unit) => fields.duration(name, *unit),
            LogDurations::OfFormat => {
                self.format.durations.iter().find_map(|timer| timer.read(fields, self.unit).transpose()).transpose()
            }
        }
    }

    /// Refuses a log without times, and JSON that holds counts instead of requests.
    fn check_times(
        &self,
        requests: &[LineFields<'_>],
        first: &TraceLine,
        options: &TraceOptions,
    ) -> Result<(), TraceProblem> {
        let has_time = |fields: &LineFields<'_>| self.format.time.iter().any(|field| fields.get(field).is_some());
        let has_times = self.format.time.is_empty() || requests.iter().any(has_time);
        let names = field_names(requests);
        let is_declared = options.duration_column.is_some() || options.values == Some(RowMeaning::Requests);
        let has_counts = self.format.durations.is_empty()
            && !is_declared
            && names.iter().any(|name| names_load(name))
            && !names.iter().any(|name| durations::names_duration(name));
        match self.format.syntax {
            LogSyntax::Text { .. } if !has_times => Err(TraceProblem::new(
                "is an access log of Bellows without times",
                "save it with `bellows logs APP --access --timestamps`",
            )),
            LogSyntax::Json { .. } if !has_times => Err(unknown_json(first)),
            LogSyntax::Json { .. } if has_counts => {
                Err(unknown_json(first).or_else("pass --values requests if each line is one request"))
            }
            _ => Ok(()),
        }
    }

    fn find_durations(&mut self, requests: &[LineFields<'_>], options: &TraceOptions) -> Result<(), TraceProblem> {
        let names = field_names(requests);
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let field = match &options.duration_column {
            Some(wanted) if requests.iter().any(|fields| fields.get(wanted).is_some()) => Some(wanted.as_str()),
            Some(wanted) => return Err(missing_field(wanted, &names)),
            None if self.format.durations.is_empty() => durations::choose(&names)?.map(|index| names[index]),
            None => None,
        };
        let Some(field) = field else { return self.use_timers_of_format(requests) };

        let unit = self.unit.or_else(|| DurationUnit::in_name(field));
        let values: Vec<_> = requests.iter().filter_map(|fields| fields.get(field)).collect();
        durations::check_unit(field, unit, values.iter().map(AsRef::as_ref))?;
        self.duration_fields = Some(durations::describe(field, unit));
        self.durations = LogDurations::Field(field.to_owned(), unit);
        Ok(())
    }

    fn use_timers_of_format(&mut self, requests: &[LineFields<'_>]) -> Result<(), TraceProblem> {
        let values = |timer: LogTimer| requests.iter().filter_map(move |fields| timer.read(fields, None).ok()?);
        let timers = self.format.durations;
        let timer = timers.iter().find(|timer| values(**timer).next().is_some()).or(timers.first());
        if let (Some(timer @ LogTimer::Assumed(_, unit)), None) = (timer, self.unit)
            && 2 * values(*timer).filter(|ms| *ms < MIN_PLAUSIBLE_MS).count() > requests.len()
        {
            let reason = format!("the numbers at the ends of the lines are too small to be durations in {unit}");
            return Err(TraceProblem::new(reason, UNIT_ADVICE).or_else("pass --service-time if they are no durations"));
        }
        self.duration_fields = timer.map(|timer| timer.describe(self.unit));
        self.durations = LogDurations::OfFormat;
        Ok(())
    }
}

/// Returns the sample's requests, if they are at least as many as its unknown lines.
fn requests_if_common<'a>(splitter: &LineSplitter, sample: &'a [TraceLine]) -> Option<Vec<LineFields<'a>>> {
    let mut lines: Vec<_> = sample.iter().map(|line| splitter.split(&line.text)).collect();
    let unknown = lines.iter().filter(|(kind, _)| *kind == LineKind::Unknown).count();
    lines.retain(|(kind, _)| *kind == LineKind::Request);
    (lines.len() >= unknown.max(1)).then(|| lines.into_iter().map(|(_, fields)| fields).collect())
}

fn field_names(requests: &[LineFields<'_>]) -> Vec<String> {
    let mut names: Vec<String> = requests.iter().flat_map(LineFields::names).collect();
    names.sort_unstable();
    names.dedup();
    names
}

fn missing_field(wanted: &str, names: &[&str]) -> TraceProblem {
    const MAX_LISTED: usize = 40;
    let advice = if names.is_empty() {
        "leave out --duration-column, which is for tables and JSON".to_owned()
    } else {
        let list = names.iter().take(MAX_LISTED).map(|name| quote(name)).collect::<Vec<_>>().join(", ");
        format!("pass --duration-column with one of these: {list}")
    };
    TraceProblem::new(format!("has no field {}", quote(wanted)), advice)
}

pub(super) fn unknown_json(first: &TraceLine) -> TraceProblem {
    let advice = "convert it with jq: `jq -r '[.at, .seconds] | @csv'` for a log, \
                  `jq -r '.data.result[0].values[] | @csv'` for Prometheus";
    TraceProblem::new("is JSON, but not an object with a `time` for each request", advice).at_line(first.number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_patterns_of_all_formats_compile() {
        for format in FORMATS {
            assert_eq!(LineSplitter::new(&format.syntax).err(), None, "{}", format.name);
        }
    }
}
