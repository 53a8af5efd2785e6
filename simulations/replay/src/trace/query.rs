//! Reads from a Prometheus query in a column's name what its values count. Grafana names exported columns so.

use bellows_types::Millis;

use super::error::{TraceProblem, quote};

/// Returns the time that one value counts. `None` if the name is no query with `rate` or `increase`, or has a variable as its range.
pub(super) fn counted_period(name: &str) -> Result<Option<Millis>, TraceProblem> {
    let period = match (name.contains("increase("), name.contains("rate(")) {
        (true, _) => range(name),
        (false, true) => Some(Millis(1_000)),
        (false, false) => None,
    };
    let Some(period) = period else { return Ok(None) };
    let before = name.split('(').next().unwrap_or_default();
    let after = name.rsplit(')').next().unwrap_or_default();
    let factor = match (before.split_once('*'), after.trim().split_at_checked(1)) {
        (Some((factor, _)), None) | (None, Some(("*", factor))) => factor.trim().parse::<f64>().ok(),
        (None, Some(("/", divisor))) => divisor.trim().parse::<f64>().ok().map(f64::recip),
        (Some(_), Some(_)) => None,
        (None, _) => Some(1.0),
    };
    let ms = factor.map(|factor| (period.0 as f64 * factor).round()).filter(|ms| (1.0..1e12).contains(ms));
    ms.map(|ms| Some(Millis(ms as u64))).ok_or_else(|| {
        TraceProblem::new(
            format!("it is unclear what the query {} counts", quote(name)),
            "pass --values rates if it gives requests per second, or --values counts if it gives those of each interval",
        )
    })
}

/// Parses the `5m` of `increase(requests[5m])`.
fn range(name: &str) -> Option<Millis> {
    let text = name.rsplit_once('[')?.1.split([']', ':']).next()?;
    let length = text.parse::<jiff::SignedDuration>().ok()?;
    u64::try_from(length.as_millis()).ok().map(Millis)
}
