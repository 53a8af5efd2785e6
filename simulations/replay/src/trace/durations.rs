//! Parses how long requests took, and finds the column or field that says so.

use std::fmt;
use std::str::FromStr;

use bellows_types::Millis;
use jiff::SignedDuration;

use super::columns::has_word;
use super::error::{TraceProblem, quote};
use super::{MAX_DURATION, number};

/// Words in the names of columns that hold a duration.
const DURATION_WORDS: [&str; 5] = ["duration", "latency", "elapsed", "took", "taken"];
/// Words that name a duration together with `time`.
const TIMED_WORDS: [&str; 4] = ["request", "response", "service", "processing"];
/// Words in the names of durations that leave out the time in a proxy's queue.
const BACKEND_WORDS: [&str; 3] = ["upstream", "backend", "service"];
/// The last word of each unit is its name in the output.
const UNIT_WORDS: [(DurationUnit, &[&str]); 5] = [
    (DurationUnit::NANOSECONDS, &["ns", "nanos", "nanoseconds"]),
    (DurationUnit::MICROSECONDS, &["us", "µs", "usec", "micros", "microseconds"]),
    (DurationUnit::MILLISECONDS, &["ms", "msec", "millis", "milliseconds"]),
    (DurationUnit::SECONDS, &["s", "sec", "secs", "seconds"]),
    (DurationUnit { ns: 60_000_000_000 }, &["minutes"]),
];

/// The time that the number 1 stands for in a column of durations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurationUnit {
    ns: i64,
}

impl DurationUnit {
    pub(super) const NANOSECONDS: Self = Self { ns: 1 };
    pub(super) const MICROSECONDS: Self = Self { ns: 1_000 };
    pub(super) const MILLISECONDS: Self = Self { ns: 1_000_000 };
    pub(super) const SECONDS: Self = Self { ns: 1_000_000_000 };

    /// Returns the unit in a name such as `latency_ms`, `durationMs` or `Duration (s)`.
    pub(super) fn in_name(name: &str) -> Option<Self> {
        let name = separate_words(name);
        UNIT_WORDS.iter().find(|(_, words)| has_word(&name, words)).map(|(unit, _)| *unit)
    }

    fn to_ms(self, count: f64) -> f64 {
        count * (self.ns as f64 / 1e6)
    }
}

impl FromStr for DurationUnit {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let count = if text.starts_with(char::is_alphabetic) { "1" } else { "" };
        let length = format!("{count}{text}").parse::<SignedDuration>().ok();
        let ns = length.and_then(|length| i64::try_from(length.as_nanos()).ok()).filter(|ns| *ns > 0);
        ns.map(|ns| Self { ns }).ok_or_else(|| "expected s, ms, us or ns, or a duration such as 50ms".to_owned())
    }
}

impl fmt::Display for DurationUnit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match UNIT_WORDS.iter().find(|(unit, _)| unit == self) {
            Some((_, [.., name])) => formatter.write_str(name),
            _ => write!(formatter, "units of {:#}", SignedDuration::from_nanos(self.ns)),
        }
    }
}

/// Parses a duration into milliseconds. `unit` applies to a number without its own unit.
/// Returns `None` for `-`, `-1` and empty cells, which proxies write if no backend has answered.
pub(super) fn parse(text: &str, unit: Option<DurationUnit>, mark: Option<char>) -> Result<Option<f64>, TraceProblem> {
    // nginx lists a time for each server that it has tried.
    let attempts = text.split(", ").flat_map(|part| part.split(" : ")).map(str::trim);
    let mut measured = attempts.filter(|attempt| !number::is_missing(attempt) && attempt.parse() != Ok(-1.0));
    measured.try_fold(None, |sum, attempt| Ok(Some(sum.unwrap_or(0.0) + parse_one(attempt, unit, mark)?)))
}

fn parse_one(text: &str, unit: Option<DurationUnit>, mark: Option<char>) -> Result<f64, TraceProblem> {
    let (count, own_unit) = split_unit(text);
    let count = match count.parse::<f64>() {
        Ok(count) if mark == Some('.') => Some(count),
        _ if !count.starts_with('-') && number::is_number(count) => Some(number::parse(count, mark)?),
        _ => None,
    };
    let ms = match (count, own_unit.or(unit)) {
        (Some(count), Some(unit)) => Some(unit.to_ms(count)),
        (Some(0.0), None) => Some(0.0),
        (Some(_), None) => {
            return Err(TraceProblem::new(format!("the duration {} has no unit", quote(text)), UNIT_ADVICE));
        }
        // Go writes `1m2.5s`, and a spreadsheet `00:01:02.5`.
        (None, _) => text.parse::<SignedDuration>().ok().map(|length| length.as_secs_f64() * 1e3),
    };
    ms.filter(|ms| ms.is_finite() && *ms >= 0.0).ok_or_else(|| {
        let advice = "write a number that is not negative, or leave it empty";
        TraceProblem::new(format!("{} is not a duration", quote(text)), advice)
    })
}

/// Splits `12.5 ms` into the number and the unit.
pub(super) fn split_unit(text: &str) -> (&str, Option<DurationUnit>) {
    let count = text.trim_end_matches(char::is_alphabetic);
    match DurationUnit::in_name(&text[count.len()..]) {
        Some(unit) => (count.trim_end(), Some(unit)),
        None => (text, None),
    }
}

/// Rounds a request's duration to the simulator's resolution.
pub(super) fn checked(ms: f64) -> Result<Millis, TraceProblem> {
    if ms > MAX_DURATION.0 as f64 {
        let hours = ms / 3_600_000.0;
        let shown = if hours < 1e6 { format!("{hours:.2}") } else { format!("{hours:.1e}") };
        return Err(TraceProblem::new(
            format!("the request takes {shown} hours; the limit is one hour"),
            "if the unit is wrong, pass --duration-unit",
        ));
    }
    Ok(Millis((ms.round() as u64).max(1)))
}

pub(super) const UNIT_ADVICE: &str = "pass --duration-unit with s, ms, us, ns or a duration such as 50ms";

pub(super) fn names_duration(name: &str) -> bool {
    let name = separate_words(name);
    has_word(&name, &DURATION_WORDS) || has_word(&name, &["time"]) && has_word(&name, &TIMED_WORDS)
}

/// Returns the position of the name that stands for the duration, if there is one.
pub(super) fn choose(names: &[&str]) -> Result<Option<usize>, TraceProblem> {
    let mut candidates: Vec<usize> = (0..names.len()).filter(|index| names_duration(names[*index])).collect();
    let is_of_backend = |index: &usize| has_word(&separate_words(names[*index]), &BACKEND_WORDS);
    if candidates.iter().any(is_of_backend) {
        candidates.retain(is_of_backend);
    }
    if candidates.len() > 1 {
        let list = candidates.iter().map(|index| quote(names[*index])).collect::<Vec<_>>().join(", ");
        let reason = format!("it is unclear which of these is the duration: {list}");
        return Err(TraceProblem::new(reason, "choose one with --duration-column"));
    }
    Ok(candidates.pop())
}

/// Refuses a column of plain numbers whose unit is unknown, before each of its lines would be invalid.
pub(super) fn check_unit<'a>(
    name: &str,
    unit: Option<DurationUnit>,
    mut values: impl Iterator<Item = &'a str>,
) -> Result<(), TraceProblem> {
    if unit.is_none() && values.any(|value| parse(value, None, Some('.')).is_err() && number::is_number(value)) {
        let problem = TraceProblem::new(format!("the durations in {} have no unit", quote(name)), UNIT_ADVICE);
        return Err(problem.or_else("give all requests one duration with --service-time"));
    }
    Ok(())
}

/// Returns how the output names the source of the durations.
pub(super) fn describe(name: &str, unit: Option<DurationUnit>) -> String {
    let name = name.replace(char::is_control, " ");
    unit.map_or(name.clone(), |unit| format!("{name} in {unit}"))
}

/// Turns `responseTimeMs` into `response Time Ms`.
fn separate_words(name: &str) -> String {
    let mut words = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && words.ends_with(char::is_lowercase) {
            words.push(' ');
        }
        words.push(letter);
    }
    words
}
