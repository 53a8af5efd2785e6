//! Parses points in time: numbers, dates and the times of access logs.

use bellows_types::Millis;
use jiff::Timestamp;
use jiff::civil::{Date, Time};
use jiff::tz::Offset;

use super::error::{TraceProblem, quote};

const FORMATS: &str = "write times as 2026-03-31 14:05:00, as RFC 3339, as Unix time or as seconds";
const MONTHS: [&str; 12] = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];

/// Smaller numbers count from the start of the recording. As Unix seconds, this is in 1973.
const MIN_UNIX_TIME: f64 = 1e8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TraceTime {
    /// Since 1970 if `is_date`. A date without a time zone counts as UTC.
    pub ms: i64,
    /// The last unit that was written: 1 for fractions of seconds, 1,000 for seconds, 60,000 for minutes.
    pub resolution_ms: u32,
    pub is_date: bool,
    /// The written distance from UTC.
    pub offset_seconds: Option<i32>,
}

/// Where the replayed part of a trace begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowStart(StartKind);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StartKind {
    After(Millis),
    At(TraceTime),
}

impl WindowStart {
    /// Begins this long after the start of the trace.
    pub fn after(offset: Millis) -> Self {
        Self(StartKind::After(offset))
    }

    /// Parses a time as in a trace. A date without a time zone is in the zone of the trace's first line.
    pub fn at(text: &str) -> Result<Self, String> {
        let time = parse(text, 1_000).map_err(|problem| problem.reason().to_owned())?;
        Ok(Self(StartKind::At(time)))
    }

    pub(super) fn is_relative(self) -> bool {
        matches!(self.0, StartKind::After(_))
    }

    /// Returns the start in the milliseconds of a trace that begins at `first`.
    pub(super) fn resolve(self, first: TraceTime) -> i64 {
        match self.0 {
            StartKind::After(offset) => first.ms.saturating_add_unsigned(offset.0),
            StartKind::At(time) if time.offset_seconds.is_some() => time.ms,
            StartKind::At(time) => time.ms - i64::from(first.offset_seconds.unwrap_or(0)) * 1_000,
        }
    }
}

impl TraceTime {
    /// Formats `ms` in the way of this time: as a date in its zone, or as seconds.
    pub(super) fn show(self, ms: i64) -> String {
        let local_ms = ms + i64::from(self.offset_seconds.unwrap_or(0)) * 1_000;
        match Timestamp::from_millisecond(local_ms) {
            Ok(time) if self.is_date => time.strftime("%Y-%m-%d %H:%M:%S").to_string(),
            _ => format!("second {}", ms as f64 / 1e3),
        }
    }
}

/// Parses a date or a number. `unit_ms` is the unit of numbers that are too small to be Unix times.
pub(super) fn parse(text: &str, unit_ms: u32) -> Result<TraceTime, TraceProblem> {
    let text = text.trim();
    if let Some(time) = parse_compact_date(text) {
        return Ok(time);
    }
    match text.replacen(',', ".", 1).parse::<f64>() {
        Ok(number) => from_number(text, number, unit_ms),
        Err(_) => parse_date(text),
    }
}

/// Parses `202603311405` and `20260331140500`. As Unix milliseconds, these would be in the years 1976 and 2612.
fn parse_compact_date(text: &str) -> Option<TraceTime> {
    let is_compact =
        matches!(text.len(), 12 | 14) && text.starts_with("20") && text.bytes().all(|byte| byte.is_ascii_digit());
    let seconds = text.get(12..).filter(|_| is_compact)?;
    let colon = if seconds.is_empty() { "" } else { ":" };
    let (day, clock) = (format!("{}-{}-{}", &text[..4], &text[4..6], &text[6..8]), &text[8..12]);
    parse_date(&format!("{day} {}:{}{colon}{seconds}", &clock[..2], &clock[2..])).ok()
}

pub(super) fn is_time_of_day(text: &str) -> bool {
    !text.is_empty() && parse_clock(text).is_some_and(|(_, _, rest)| rest.is_empty())
}

fn from_number(text: &str, number: f64, unit_ms: u32) -> Result<TraceTime, TraceProblem> {
    if !(0.0..1e19).contains(&number) {
        return Err(not_a_time(text));
    }
    let is_date = number >= MIN_UNIX_TIME;
    if is_date && text.find(['e', 'E']).is_some_and(|digits| digits < 11) {
        return Err(TraceProblem::new(
            format!("the time {} has lost its last digits", quote(text)),
            "format the column as whole numbers in the spreadsheet, and save it again",
        ));
    }
    // The four units of Unix time do not overlap between the years 1973 and 5138.
    let unit_ms = match number {
        ..MIN_UNIX_TIME => f64::from(unit_ms),
        ..1e11 => 1e3,
        ..1e14 => 1.0,
        ..1e17 => 1e-3,
        _ => 1e-6,
    };
    // The small addition keeps 1.001 s from becoming 1,000 ms through the rounding of floats.
    let ms = (number * unit_ms + 0.000_5) as i64;
    let resolution_ms = if text.contains(['.', ',', 'e', 'E']) { 1 } else { unit_ms.max(1.0) as u32 };
    Ok(TraceTime { ms, resolution_ms, is_date, offset_seconds: is_date.then_some(0) })
}

/// Parses a day, then optionally a time of day and a zone.
fn parse_date(text: &str) -> Result<TraceTime, TraceProblem> {
    let (day, rest) = split_day(text).ok_or_else(|| not_a_time(text))?;
    let day = parse_day(day, text)?;
    let rest = rest.trim_start_matches(|c: char| c.is_whitespace() || matches!(c, 'T' | 't' | ':' | ',' | '_'));
    let (clock, resolution_ms, zone) = parse_clock(rest).ok_or_else(|| not_a_time(text))?;
    let offset_seconds = match zone {
        "" => None,
        zone => Some(parse_zone(zone).ok_or_else(|| unknown_zone(text, zone))?),
    };
    let as_utc = Offset::UTC.to_timestamp(day.to_datetime(clock)).map_err(|_| not_a_time(text))?;
    let ms = as_utc.as_millisecond() - i64::from(offset_seconds.unwrap_or(0)) * 1_000;
    Ok(TraceTime { ms, resolution_ms, is_date: true, offset_seconds })
}

/// Returns the three parts of a day as they are written, and the text after them.
fn split_day(text: &str) -> Option<([&str; 3], &str)> {
    let separator = text.chars().find(|c| !c.is_ascii_digit()).filter(|c| matches!(c, '-' | '/' | '.'))?;
    let (first, rest) = text.split_once(separator)?;
    let (second, rest) = rest.split_once(separator)?;
    let (third, rest) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len()));
    Some(([first, second, third], rest))
}

fn parse_day([first, second, third]: [&str; 3], text: &str) -> Result<Date, TraceProblem> {
    let number = |part: &str| part.parse::<i8>().map_err(|_| not_a_time(text));
    let named_month = MONTHS.iter().zip(1..).find(|(name, _)| name.eq_ignore_ascii_case(second));
    let has_dots = text[first.len()..].starts_with('.');
    let (year, month, day) = match named_month {
        _ if first.len() == 4 => (first, number(second)?, number(third)?),
        _ if third.len() != 4 => return Err(not_a_time(text)),
        Some((_, month)) => (third, month, number(first)?),
        None if has_dots || number(first)? > 12 || number(first)? == number(second)? => {
            (third, number(second)?, number(first)?)
        }
        None if number(second)? > 12 => (third, number(first)?, number(second)?),
        None => {
            let reason = format!("{} may start with the day or with the month", quote(text));
            return Err(TraceProblem::new(reason, "save dates as YYYY-MM-DD"));
        }
    };
    Date::new(year.parse().map_err(|_| not_a_time(text))?, month, day)
        .map_err(|_| TraceProblem::new(format!("the day of {} does not exist", quote(text)), "correct the line"))
}

/// Returns the time of day, its resolution, and the text after it.
fn parse_clock(text: &str) -> Option<(Time, u32, &str)> {
    if text.is_empty() {
        return Some((Time::midnight(), 24 * 3_600_000, ""));
    }
    let end = text.find(|c: char| !c.is_ascii_digit() && !matches!(c, ':' | '.' | ',')).unwrap_or(text.len());
    let (clock, rest) = (&text[..end], text[end..].trim_start());
    let (hour, after_hour) = clock.split_once(':')?;
    let hour: u8 = hour.parse().ok()?;
    let (hour, zone) = match rest.split_at_checked(2) {
        Some((half, zone)) if half.eq_ignore_ascii_case("am") => (hour % 12, zone),
        Some((half, zone)) if half.eq_ignore_ascii_case("pm") => (hour % 12 + 12, zone),
        _ => (hour, rest),
    };
    let resolution_ms = match after_hour.len() {
        ..=2 => 60_000,
        3..=5 => 1_000,
        _ => 1,
    };
    Some((format!("{hour:02}:{after_hour}").parse().ok()?, resolution_ms, zone.trim_start()))
}

/// Parses `Z`, `UTC`, `+02:00`, `-0700` or `+02`. Ignores a name after an offset, as in `+0200 CEST`.
fn parse_zone(zone: &str) -> Option<i32> {
    let offset = ["Z", "z", "UTC", "GMT"].iter().find_map(|name| zone.strip_prefix(name)).unwrap_or(zone);
    let sign = match offset.chars().next() {
        None => return Some(0),
        Some('+') => 1,
        Some('-') => -1,
        Some(_) => return None,
    };
    let (digits, name) = offset[1..].split_once([' ', '[']).unwrap_or((&offset[1..], ""));
    // A number there is the next column.
    if !name.is_empty() && !name.trim_start().starts_with(|c: char| c.is_alphabetic() || c == '(') {
        return None;
    }
    let digits = digits.replace(':', "");
    let (hours, minutes) = match (digits.len(), i32::from(digits.parse::<u16>().ok()?)) {
        (1..=2, hours) => (hours, 0),
        (3..=4, both) => (both / 100, both % 100),
        _ => return None,
    };
    (hours < 24 && minutes < 60).then_some(sign * (hours * 3_600 + minutes * 60))
}

fn not_a_time(text: &str) -> TraceProblem {
    TraceProblem::new(format!("{} is not a time", quote(text)), FORMATS)
}

fn unknown_zone(text: &str, zone: &str) -> TraceProblem {
    let reason = format!("{} in {} is not a time zone", quote(zone), quote(text));
    TraceProblem::new(reason, "write the zone as Z or +02:00, or leave it out")
}

/// Returns the first time in square brackets, where access logs have it.
pub(super) fn in_brackets(line: &str) -> Result<TraceTime, TraceProblem> {
    let bracketed = line.split('[').skip(1).filter_map(|part| Some(part.split_once(']')?.0));
    let Some(text) = bracketed.into_iter().find(|text| text.contains(':') && split_day(text).is_some()) else {
        let reason = format!("{} has no time such as [31/Mar/2026:14:05:00 +0000]", quote(line));
        return Err(TraceProblem::new(reason, "remove the line"));
    };
    parse_date(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-03-31 14:05:00 UTC.
    const BASE_MS: i64 = 1_774_965_900_000;

    #[test]
    fn times_are_parsed_with_their_resolution() {
        let cases = [
            ("1774965900", 0, 1_000),
            ("1774965900.001", 1, 1),
            ("1774965900,25", 250, 1),
            ("1774965900250", 250, 1),
            ("1774965900250900", 250, 1),
            ("1774965900250000000", 250, 1),
            ("1.774965900250000000e+09", 250, 1),
            ("2026-03-31T14:05:00Z", 0, 1_000),
            ("2026-03-31T16:05:00.123456789+02:00", 123, 1),
            ("2026-03-31 14:05:00", 0, 1_000),
            ("2026-03-31 14:05:00,5", 500, 1),
            ("2026-03-31 16:05:00 +0200 CEST", 0, 1_000),
            ("2026-03-31 14:05:00 UTC", 0, 1_000),
            ("2026-03-31 19:35:00+05:30", 0, 1_000),
            ("2026/03/31 14:05", 0, 60_000),
            ("31.03.2026 14:05", 0, 60_000),
            ("202603311405", 0, 60_000),
            ("20260331140500", 0, 1_000),
            ("31/03/2026 14:05:00", 0, 1_000),
            ("3/31/2026, 2:05:00 PM", 0, 1_000),
            ("31/Mar/2026:07:05:00 -0700", 0, 1_000),
        ];
        for (text, after_base, resolution_ms) in cases {
            let time = parse(text, 1_000).unwrap_or_else(|problem| panic!("{problem:?}"));
            assert_eq!(
                (time.ms - BASE_MS, time.resolution_ms, time.is_date),
                (after_base, resolution_ms, true),
                "{text}"
            );
        }
    }

    #[test]
    fn invalid_times_have_a_reason() {
        let cases = [
            ("soon", "is not a time"),
            ("-1", "is not a time"),
            ("NaN", "is not a time"),
            ("1e30", "is not a time"),
            ("14:05:00", "is not a time"),
            ("2026-03-31 25:00:00", "is not a time"),
            ("2026-03-31 14:05:00 é", "is not a time zone"),
            ("2026-03-31 14:05:00 CEST", "is not a time zone"),
            ("2026-02-30 14:05:00", "does not exist"),
            ("03/04/2026 14:05", "may start with the day or with the month"),
            ("1.77497E+12", "has lost its last digits"),
        ];
        for (text, reason) in cases {
            let problem = parse(text, 1_000).expect_err(text);
            assert!(problem.reason().ends_with(reason), "{problem:?}");
        }
    }
}
