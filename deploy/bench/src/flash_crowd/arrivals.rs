//! The arrival times of the requests.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Requests per minute to the web site of the football World Cup on 1998-05-12 from 06:32 on. Source: nimamahmoudi/worldcup98-dataset
/// (MIT license), made from the logs in the Internet Traffic Archive.
const REQUESTS_PER_MINUTE: [f64; 10] =
    [1013.0, 1084.0, 1196.0, 1192.0, 1150.0, 1252.0, 15085.0, 25574.0, 57509.0, 46561.0];

/// The share of the requests that is sent, so that one machine can serve them.
const SHARE: f64 = 1.0 / 8.0;

/// Returns random arrival times before `end`, the same in every run.
pub fn until(end: Duration) -> Vec<Duration> {
    let mut random = StdRng::seed_from_u64(1);
    let highest = REQUESTS_PER_MINUTE.into_iter().fold(0.0, f64::max) / 60.0 * SHARE;
    let (mut at, mut arrivals) = (0.0, Vec::new());
    loop {
        // A Poisson process with the highest rate, of which the requests beyond the current rate are dropped.
        at += -(1.0 - random.random::<f64>()).ln() / highest;
        if at >= end.as_secs_f64() {
            return arrivals;
        }
        if random.random::<f64>() * highest < rate(at) {
            arrivals.push(Duration::from_secs_f64(at));
        }
    }
}

/// Returns the requests per second at this time, interpolated between the middles of the minutes.
fn rate(seconds: f64) -> f64 {
    let last = REQUESTS_PER_MINUTE.len() - 1;
    let minute = (seconds / 60.0 - 0.5).clamp(0.0, last as f64);
    let (before, part) = (minute as usize, minute.fract());
    let after = (before + 1).min(last);
    (REQUESTS_PER_MINUTE[before] * (1.0 - part) + REQUESTS_PER_MINUTE[after] * part) / 60.0 * SHARE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrivals_follow_the_trace() {
        let arrivals = until(Duration::from_secs(600));
        assert!(arrivals.is_sorted());
        assert!((17_000..21_000).contains(&arrivals.len()), "{}", arrivals.len());
        let first_five_minutes = arrivals.iter().filter(|at| at.as_secs() < 300).count();
        assert!((600..820).contains(&first_five_minutes), "{first_five_minutes}");
        assert_eq!(until(Duration::from_secs(300)).len(), first_five_minutes);
    }
}
