//! Splits a line of an access log into named fields, and reads its timers.

use std::borrow::Cow;

use regex::{Captures, Regex};
use serde_json::Value;

use super::formats::{LogSyntax, LogTimer};
use crate::trace::error::TraceProblem;
use crate::trace::{DurationUnit, durations, time};

/// A [`LogSyntax`] with compiled patterns.
pub(super) enum LineSplitter {
    Text { request: Regex, other: Option<Regex> },
    Json { request: &'static [(&'static str, &'static str)], other: Option<&'static str> },
}

pub(super) enum LineFields<'a> {
    /// Absent if the line does not have the format.
    Text(Option<Captures<'a>>),
    /// Null if the line is not JSON.
    Json(Value),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LineKind {
    Request,
    /// A message of the program that wrote the log.
    Other,
    Unknown,
}

impl LineSplitter {
    pub(super) fn new(syntax: &LogSyntax) -> Result<Self, regex::Error> {
        Ok(match *syntax {
            LogSyntax::Text { request, other } => {
                Self::Text { request: Regex::new(request)?, other: other.map(Regex::new).transpose()? }
            }
            LogSyntax::Json { request, other } => Self::Json { request, other },
        })
    }

    pub(super) fn split<'a>(&self, line: &'a str) -> (LineKind, LineFields<'a>) {
        let line = line.trim();
        match self {
            Self::Text { request, other } => {
                let groups = request.captures(line);
                let is_other = || other.as_ref().is_some_and(|other| other.is_match(line));
                (LineKind::of(groups.is_some(), is_other), LineFields::Text(groups))
            }
            Self::Json { request, other } => {
                let fields = LineFields::Json(serde_json::from_str(line.trim_end_matches(',')).unwrap_or_default());
                let has = |field: &str, start: &str| fields.get(field).is_some_and(|value| value.starts_with(start));
                let is_request = request.is_empty() || request.iter().any(|(field, start)| has(field, start));
                (LineKind::of(is_request, || other.is_some_and(|field| has(field, ""))), fields)
            }
        }
    }
}

impl LineKind {
    fn of(is_request: bool, is_other: impl FnOnce() -> bool) -> Self {
        if is_request {
            Self::Request
        } else if is_other() {
            Self::Other
        } else {
            Self::Unknown
        }
    }
}

impl LineFields<'_> {
    pub(super) fn get(&self, field: &str) -> Option<Cow<'_, str>> {
        match self {
            Self::Text(groups) => Some(groups.as_ref()?.name(field)?.as_str().into()),
            Self::Json(object) => {
                // Some programs write a key with dots instead of nested objects.
                let nested = || field.split('.').try_fold(object, |value, key| value.get(key));
                match object.get(field).or_else(nested)? {
                    Value::String(text) => Some(text.into()),
                    Value::Object(_) => None,
                    value => Some(value.to_string().into()),
                }
            }
        }
    }

    /// Returns the paths of a JSON object's values, down to the second level.
    pub(super) fn names(&self) -> Vec<String> {
        let Self::Json(Value::Object(object)) = self else { return Vec::new() };
        let paths = |(key, value): (&String, &Value)| match value {
            Value::Object(inner) => inner.keys().map(|name| format!("{key}.{name}")).collect(),
            _ => vec![key.clone()],
        };
        object.iter().flat_map(paths).collect()
    }

    /// Returns a field in milliseconds.
    pub(super) fn duration(&self, field: &str, unit: Option<DurationUnit>) -> Result<Option<f64>, TraceProblem> {
        self.get(field).map_or(Ok(None), |text| durations::parse(&text, unit, Some('.')))
    }
}

impl LogTimer {
    /// Returns milliseconds, or `None` if the line has no value. `chosen` replaces the format's unit.
    pub(super) fn read(self, line: &LineFields<'_>, chosen: Option<DurationUnit>) -> Result<Option<f64>, TraceProblem> {
        let read = |field| line.duration(field, chosen.or(self.unit()));
        Ok(match self {
            Self::Field(field, _) | Self::Assumed(field, _) => read(field)?,
            Self::Minus(total, phases) => {
                let waited: Option<f64> = phases.iter().map(|phase| read(phase)).sum::<Result<_, _>>()?;
                read(total)?.zip(waited).map(|(total, waited)| (total - waited).max(0.0))
            }
            Self::AfterHold(total, held) => {
                read(total)?.zip(read(held)?).map(|(total, held)| total - held).filter(|ms| *ms > 0.0)
            }
            Self::Between(start, end) => {
                let at = |field| line.get(field).map(|text| time::parse(&text, 1_000)).transpose();
                at(start)?.zip(at(end)?).map(|(start, end)| (end.ms - start.ms).max(0) as f64)
            }
        })
    }

    pub(super) fn describe(self, chosen: Option<DurationUnit>) -> String {
        let name = match self {
            Self::Field(field, _) | Self::Assumed(field, _) => field.to_owned(),
            Self::Minus(total, phases) => format!("{total} - {}", phases.join(" - ")),
            Self::AfterHold(total, held) => format!("{total} - {held}"),
            Self::Between(start, end) => return format!("{end} - {start}"),
        };
        durations::describe(&name, chosen.or(self.unit()))
    }

    fn unit(self) -> Option<DurationUnit> {
        match self {
            Self::Field(_, unit) | Self::Assumed(_, unit) => Some(unit),
            Self::Minus(..) | Self::AfterHold(..) => Some(DurationUnit::MILLISECONDS),
            Self::Between(..) => None,
        }
    }
}
