//! Parses counts as spreadsheets and Grafana write them: `1,234`, `1.234,5`, `12.5 req/s`, `1.2 K`.

use super::error::{TraceProblem, quote};

const RATE_UNITS: [&str; 7] = ["req/s", "reqps", "ops/s", "ops", "rps", "c/s", "/s"];
const MINUTE_UNITS: [&str; 8] = ["req/min", "req/m", "reqpm", "ops/min", "ops/m", "rpm", "c/m", "/min"];
const MISSING: [&str; 9] = ["", "-", "null", "nan", "na", "n/a", "#n/a", "none", "undefined"];

/// Returns whether the cell stands for an interval without a measurement.
pub(super) fn is_missing(cell: &str) -> bool {
    MISSING.iter().any(|word| word.eq_ignore_ascii_case(cell))
}

pub(super) fn has_rate_unit(cell: &str) -> bool {
    RATE_UNITS.iter().any(|unit| cell.ends_with(unit))
}

pub(super) fn has_minute_unit(cell: &str) -> bool {
    MINUTE_UNITS.iter().any(|unit| cell.ends_with(unit))
}

/// Returns whether the cell is a number with either decimal mark, also a negative one.
pub(super) fn is_number(cell: &str) -> bool {
    let cell = cell.trim_start_matches('-');
    !is_missing(cell) && ['.', ','].into_iter().any(|mark| parse(cell, Some(mark)).is_ok())
}

/// Returns the decimal mark if the cell can be read in only one way.
pub(super) fn decimal_mark(cell: &str) -> Option<char> {
    match ['.', ','].map(|mark| parse(cell, Some(mark)).is_ok()) {
        [true, false] => Some('.'),
        [false, true] => Some(','),
        _ => None,
    }
}

/// Parses a count. Without a known decimal `mark`, a number that can be read in two ways is an error.
pub(super) fn parse(cell: &str, mark: Option<char>) -> Result<f64, TraceProblem> {
    if is_missing(cell) {
        return Ok(0.0);
    }
    let read = |candidate: char| mark.is_none_or(|mark| mark == candidate).then(|| with_mark(cell, candidate))?;
    match (read('.'), read(',')) {
        (Some(one), Some(other)) if one != other => Err(TraceProblem::new(
            format!("{} may mean {one} or {other}", quote(cell)),
            "save the numbers without thousands separators, in a file with commas between the columns",
        )),
        (Some(value), _) | (_, Some(value)) => Ok(value),
        (None, None) => Err(TraceProblem::new(
            format!("{} is not a number of requests", quote(cell)),
            "write a number that is not negative, or leave the cell empty",
        )),
    }
}

fn with_mark(cell: &str, mark: char) -> Option<f64> {
    let text =
        RATE_UNITS.iter().chain(&MINUTE_UNITS).find_map(|unit| cell.strip_suffix(unit)).unwrap_or(cell).trim_end();
    let factors = [("K", 1e3), ("k", 1e3), ("Mil", 1e6), ("M", 1e6)];
    let scaled = factors.into_iter().find_map(|(suffix, factor)| Some((text.strip_suffix(suffix)?, factor)));
    let (text, factor) = scaled.unwrap_or((text, 1.0));
    let (whole, fraction) = text.trim_end().split_once(mark).unwrap_or((text.trim_end(), ""));
    let groups: Vec<&str> = whole.split(|c: char| c.is_whitespace() || matches!(c, '.' | ',' | '\'' | '’')).collect();
    let is_three_digits = |group: &&str| group.len() == 3 && group.bytes().all(|byte| byte.is_ascii_digit());
    if let [first, rest @ ..] = &groups[..]
        && !rest.is_empty()
        && (!(1..=3).contains(&first.len()) || first.starts_with('0') || !rest.iter().all(is_three_digits))
    {
        return None;
    }
    let point = if fraction.is_empty() { "" } else { "." };
    let value = format!("{}{point}{fraction}", groups.concat()).parse::<f64>().ok()? * factor;
    (value.is_finite() && value >= 0.0).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_parsed() {
        let cases = [
            ("12", None, Some(12.0)),
            ("0.125", None, Some(0.125)),
            ("12,5", None, Some(12.5)),
            ("1,234.5", None, Some(1_234.5)),
            ("1.234,5", None, Some(1_234.5)),
            ("1\u{a0}234", None, Some(1_234.0)),
            ("1.234.567", None, Some(1_234_567.0)),
            ("1.5e3", None, Some(1_500.0)),
            ("1.25K req/s", None, Some(1_250.0)),
            ("null", None, Some(0.0)),
            ("1,234", Some('.'), Some(1_234.0)),
            ("1,250", Some(','), Some(1.25)),
            ("1,234", None, None),
            ("12,5", Some('.'), None),
            ("-3", None, None),
            ("inf", None, None),
            ("many", None, None),
        ];
        for (cell, mark, expected) in cases {
            assert_eq!(parse(cell, mark).ok(), expected, "{cell}");
        }
    }
}
