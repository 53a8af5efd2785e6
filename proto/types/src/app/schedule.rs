//! Cron expressions: recurring periods in which an app has other bounds, and the times of jobs.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::ZonedDateTime;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use serde::{Deserialize, Serialize};

use super::validate::{Validator, number};
use super::{Autoscaling, JobSchedule, bounds};
use crate::time::Timestamp;

pub const MAX_WINDOWS: usize = 32;
const MAX_EXPRESSION_BYTES: usize = 256;
/// Expressions are tried from this time on, so that the result does not depend on a clock.
const TRIED_FROM: Timestamp = Timestamp(1_767_225_600_000);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleWindow {
    /// A cron expression with five fields. The same for `end`.
    pub start: String,
    pub end: String,
    pub time_zone: String,
    pub min: Option<u32>,
    pub max: Option<u32>,
}

/// Where a window stands at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum WindowPhase {
    Open { until: Timestamp },
    Closed { until: Timestamp },
}

impl WindowPhase {
    pub fn until(self) -> Timestamp {
        let (Self::Open { until } | Self::Closed { until }) = self;
        until
    }
}

impl ScheduleWindow {
    /// A window is open when its latest start is later than its latest end. So the result needs no record of the past.
    ///
    /// # Errors
    /// The field that is invalid, and its problem.
    pub fn phase(&self, now: Timestamp) -> Result<WindowPhase, (&'static str, String)> {
        let start = parse_cron(&self.start).map_err(|problem| ("start", problem))?;
        let end = parse_cron(&self.end).map_err(|problem| ("end", problem))?;
        let now = zoned(now, find_time_zone(&self.time_zone).map_err(|problem| ("time_zone", problem))?);
        let latest = |cron: &Cron| cron.find_previous_occurrence(&now, true).ok().map(timestamp);
        let next = |cron: &Cron| cron.find_next_occurrence(&now, false).map_or(Timestamp(u64::MAX), timestamp);
        Ok(match latest(&start) > latest(&end) {
            true => WindowPhase::Open { until: next(&end) },
            false => WindowPhase::Closed { until: next(&start) },
        })
    }

    /// Returns whether it is open now, or after one of its next starts. A start at the time of an end does not open it.
    pub fn ever_opens(&self, now: WindowPhase) -> bool {
        const TRIED_STARTS: usize = 400;
        let phases = std::iter::successors(Some(now), |phase| self.phase(phase.until()).ok());
        phases.take(TRIED_STARTS).any(|phase| matches!(phase, WindowPhase::Open { .. }))
    }

    /// Returns the bounds while it is open. A lower `max` also lowers the policy's `min`.
    pub fn bounds(&self, policy: &Autoscaling) -> (u32, u32) {
        let max = self.max.unwrap_or(policy.max);
        (self.min.unwrap_or(policy.min.min(max)), max)
    }

    /// Expressions and time zones are checked at admission, because another version may know other ones.
    pub(super) fn validate(&self, validator: &mut Validator, field: &str, policy: &Autoscaling) {
        let (min, max) = self.bounds(policy);
        validator.require_range(bounds::REPLICAS, &format!("{field}.max"), max.into(), number);
        validator.require(self.min.or(self.max).is_some(), field, "changes nothing", "set `min`, `max` or both");
        validator.require(min <= max, field, format!("min {min} is above max {max}"), "lower min or raise max");
        let problem = "starts and ends at the same times, so it is never open";
        validator.require(self.start != self.end, field, problem, "change `start` or `end`");
    }
}

/// The times of a job's schedule around one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduledTimes {
    /// At that moment or before it.
    pub latest: Option<Timestamp>,
    pub next: Option<Timestamp>,
}

impl JobSchedule {
    /// # Errors
    /// The field that is invalid, and its problem.
    pub fn times(&self, now: Timestamp) -> Result<ScheduledTimes, (&'static str, String)> {
        let cron = parse_cron(&self.cron).map_err(|problem| ("cron", problem))?;
        let now = zoned(now, find_time_zone(&self.time_zone).map_err(|problem| ("time_zone", problem))?);
        Ok(ScheduledTimes {
            latest: cron.find_previous_occurrence(&now, true).ok().map(timestamp),
            next: cron.find_next_occurrence(&now, false).ok().map(timestamp),
        })
    }
}

/// # Errors
/// What is wrong, and an example.
pub fn parse_cron(expression: &str) -> Result<Cron, String> {
    const ADVICE: &str = "expected minute, hour, day of month, month and day of week, for example \"0 8 * * 1-5\"";
    if expression.len() > MAX_EXPRESSION_BYTES || !expression.is_ascii() {
        return Err(format!("is not a cron expression; {ADVICE}"));
    }
    let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed);
    // As in Vixie cron, a listed time that daylight saving skips takes place at the end of the gap.
    let parser = parser.fixed_time_rule(FixedTimeRule::NoWildcard).sloppy_ranges(true).build();
    let cron = parser.parse(expression).map_err(|error| format!("is not a cron expression ({error}); {ADVICE}"))?;
    match cron.find_next_occurrence(&zoned(TRIED_FROM, TimeZone::UTC), true) {
        Ok(_) => Ok(cron),
        Err(_) => Err(format!("names no time that exists; {ADVICE}")),
    }
}

/// # Errors
/// What is wrong, and an example.
pub fn find_time_zone(name: &str) -> Result<TimeZone, String> {
    let known = TimeZoneDatabase::bundled().get(name).ok().filter(|zone| !zone.is_unknown());
    known.ok_or_else(|| "is not a known time zone; expected for example Europe/Berlin or UTC".to_owned())
}

fn zoned(time: Timestamp, zone: TimeZone) -> ZonedDateTime {
    let seconds = i64::try_from(time.0 / 1_000).unwrap_or(i64::MAX);
    jiff::Timestamp::from_second(seconds).unwrap_or(jiff::Timestamp::MAX).to_zoned_datetime(zone)
}

fn timestamp(time: ZonedDateTime) -> Timestamp {
    Timestamp(u64::try_from(time.timestamp().as_millisecond()).unwrap_or(0))
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;

    use super::ScheduleWindow;

    impl From<&ScheduleWindow> for proto::ScheduleWindow {
        fn from(window: &ScheduleWindow) -> Self {
            let ScheduleWindow { start, end, time_zone, min, max } = window.clone();
            Self { start, end, time_zone, min, max }
        }
    }

    impl From<proto::ScheduleWindow> for ScheduleWindow {
        fn from(proto::ScheduleWindow { start, end, time_zone, min, max }: proto::ScheduleWindow) -> Self {
            Self { start, end, time_zone, min, max }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(utc: &str) -> Timestamp {
        timestamp(format!("{utc}Z").parse::<jiff::Timestamp>().expect("a time").to_zoned_datetime(TimeZone::UTC))
    }

    #[test]
    fn windows_follow_the_local_clock() {
        const OFFICE: (&str, &str) = ("0 8 * * 1-5", "0 18 * * 1-5");
        const NIGHT: (&str, &str) = ("0 22 * * *", "0 6 * * *");
        const IN_CHANGED_HOUR: (&str, &str) = ("30 2 * * *", "0 5 * * *");
        // Berlin's clocks go forward on 29 March 2026 at 01:00 UTC, and back on 25 October at 01:00 UTC.
        let cases = [
            (OFFICE, "2026-01-05T06:59:59", false, "2026-01-05T07:00"),
            (OFFICE, "2026-01-05T07:00", true, "2026-01-05T17:00"),
            (OFFICE, "2026-01-05T17:00", false, "2026-01-06T07:00"),
            (OFFICE, "2026-03-28T12:00", false, "2026-03-30T06:00"),
            (NIGHT, "2026-01-05T23:30", true, "2026-01-06T05:00"),
            (NIGHT, "2026-03-28T23:30", true, "2026-03-29T04:00"),
            (NIGHT, "2026-10-24T23:30", true, "2026-10-25T05:00"),
            (IN_CHANGED_HOUR, "2026-03-29T00:59", false, "2026-03-29T01:00"),
            (IN_CHANGED_HOUR, "2026-03-29T01:00", true, "2026-03-29T03:00"),
            (IN_CHANGED_HOUR, "2026-03-29T02:00", true, "2026-03-29T03:00"),
            (IN_CHANGED_HOUR, "2026-10-25T00:30", true, "2026-10-25T04:00"),
            (IN_CHANGED_HOUR, "2026-10-25T01:10", true, "2026-10-25T04:00"),
            (("0 1 * * *", "30 2 * * *"), "2026-10-25T01:10", false, "2026-10-26T00:00"),
            (("0 1 * * *", "30 2 * * *"), "2026-03-29T09:00", false, "2026-03-29T23:00"),
        ];
        for ((start, end), now, is_open, until) in cases {
            let (start, end, time_zone) = (start.to_owned(), end.to_owned(), "Europe/Berlin".to_owned());
            let window = ScheduleWindow { start, end, time_zone, min: Some(1), max: None };
            let until = at(until);
            let expected = if is_open { WindowPhase::Open { until } } else { WindowPhase::Closed { until } };
            assert_eq!(window.phase(at(now)), Ok(expected), "{window:?} at {now}");
        }
    }

    #[test]
    fn a_nightly_job_has_one_time_in_the_nights_when_the_clocks_change() {
        let (cron, time_zone) = ("30 2 * * *".to_owned(), "Europe/Berlin".to_owned());
        let schedule = JobSchedule { cron, time_zone, overlap: crate::app::Overlap::Skip, skips_missed: false };
        for (midnight, expected) in [("2026-03-28T23:00", "2026-03-29T01:00"), ("2026-10-24T22:00", "2026-10-25T00:30")]
        {
            let moments = (0..36).map(|step| Timestamp(at(midnight).0 + step * 600_000));
            let latest = moments.filter_map(|now| schedule.times(now).expect("it is valid").latest);
            let times: std::collections::BTreeSet<_> = latest.filter(|time| *time > at(midnight)).collect();
            assert_eq!(times, [at(expected)].into());
        }
    }

    #[test]
    fn invalid_expressions_and_zones_are_rejected() {
        for expression in ["", "8:00", "0 8 * *", "0 0 8 * * 1-5", "0 25 * * *", "0 8 30 2 *", "0 8 * * mö"] {
            assert!(parse_cron(expression).is_err(), "{expression}");
        }
        for name in ["", "Berlin", "Etc/Unknown", "../../etc/passwd"] {
            assert!(find_time_zone(name).is_err(), "{name}");
        }
    }
}
