//! Measures the time to the first byte: from zero, awake, from standby and frozen.

use std::time::Duration;

use bellows_cli::failure::Failure;

use super::cluster::StandbyCluster;
use super::programs::{MAIN_PAGE, MeasuredApp, MeasuredProgram, WhenIdle};
use crate::rows::{Row, quantile};

/// Targets for the median.
const MAX_MS_OVER_AWAKE: f64 = 10.0;
const STANDBY_SPEEDUP: f64 = 40.0;
const FROZEN_SPEEDUP: f64 = 6.0;

/// Longer than the requests of a round take, so that no swap-out runs while a request is timed.
const IDLE_GRACE: &str = "3s";

/// Lets the agent finish its work for one wake before the next request is timed.
const GAP: Duration = Duration::from_millis(100);

/// The pause before an awake replica is asked, where no standby replica sets the pace.
const PAUSE: Duration = Duration::from_secs(1);

/// The samples of one program in one state, in milliseconds.
#[derive(Debug)]
struct Series {
    program: MeasuredProgram,
    when_idle: WhenIdle,
    main_page: Vec<f64>,
    unseen_page: Vec<f64>,
}

/// Measures each program cold and awake, and in each of `modes`.
pub async fn rows(
    cluster: &mut StandbyCluster,
    programs: &[MeasuredProgram],
    modes: &[WhenIdle],
    starts: u32,
    rounds: u32,
) -> Result<Vec<Row>, Failure> {
    let mut cold = Vec::new();
    for program in programs {
        cold.push(cold_starts(cluster, *program, starts).await?);
    }
    let states = [&[WhenIdle::StaysAwake], modes].concat();
    let mut all = Vec::new();
    for &program in programs {
        let series = |&when_idle| Series { program, when_idle, main_page: Vec::new(), unseen_page: Vec::new() };
        all.extend(states.iter().map(series));
    }
    for start in 0..starts {
        ask_unseen_page(cluster, &mut all, start).await?;
    }
    ask_main_page(cluster, &mut all, rounds).await?;
    Ok(all.chunks(states.len()).zip(cold).flat_map(|(series, cold)| program_rows(cold, series)).collect())
}

/// Returns the median.
async fn cold_starts(cluster: &mut StandbyCluster, program: MeasuredProgram, starts: u32) -> Result<f64, Failure> {
    let apps = [MeasuredApp::new(program, WhenIdle::Stops, "timed")];
    cluster.declare(&apps, "1s").await?;
    let mut samples = Vec::new();
    for _ in 0..=starts {
        samples.push(cluster.first_byte_ms(&apps[0], MAIN_PAGE).await?);
        cluster.wait_until_idle(&apps).await?;
    }
    cluster.remove(&apps).await?;
    // The first start unpacks the image on the node.
    Ok(median(&samples[1..]))
}

/// Takes one sample for each series. It needs new replicas, because a page is unseen only once.
async fn ask_unseen_page(cluster: &mut StandbyCluster, all: &mut [Series], start: u32) -> Result<(), Failure> {
    let apps = start_apps(cluster, all, &format!("unseen-{start}")).await?;
    tokio::time::sleep(PAUSE).await;
    for (app, series) in apps.iter().zip(all) {
        series.unseen_page.push(cluster.first_byte_ms(app, app.program.other_page()).await?);
        tokio::time::sleep(GAP).await;
    }
    cluster.remove(&apps).await
}

/// Asks each app once in each round. The awake replicas thus have the same pause and as many requests as the others.
async fn ask_main_page(cluster: &mut StandbyCluster, all: &mut [Series], rounds: u32) -> Result<(), Failure> {
    let apps = start_apps(cluster, all, "timed").await?;
    for _ in 0..rounds {
        tokio::time::sleep(PAUSE).await;
        cluster.wait_until_idle(&apps).await?;
        for (app, series) in apps.iter().zip(&mut *all) {
            tokio::time::sleep(GAP).await;
            series.main_page.push(cluster.first_byte_ms(app, MAIN_PAGE).await?);
        }
    }
    cluster.remove(&apps).await
}

/// Starts an app for each series. The awake ones get the request that `warm_up` sends to the others.
async fn start_apps(cluster: &mut StandbyCluster, all: &[Series], purpose: &str) -> Result<Vec<MeasuredApp>, Failure> {
    let apps: Vec<_> = all.iter().map(|series| MeasuredApp::new(series.program, series.when_idle, purpose)).collect();
    cluster.declare(&apps, IDLE_GRACE).await?;
    for app in apps.iter().filter(|app| app.when_idle == WhenIdle::StaysAwake) {
        cluster.first_byte_ms(app, MAIN_PAGE).await?;
    }
    Ok(apps)
}

/// The first series is the awake one.
fn program_rows(cold: f64, all: &[Series]) -> Vec<Row> {
    let awake = &all[0];
    let row = |what: &str, value, unit| Row::new(format!("{}: {what}", awake.program.label()), value, unit);
    let mut rows = vec![
        row("first byte from zero without standby, median", cold, "ms"),
        row("first byte awake, after a like pause, on a new connection, median", median(&awake.main_page), "ms"),
    ];
    for series in &all[1..] {
        let is_frozen = series.when_idle == WhenIdle::Frozen;
        let state = if is_frozen { "frozen" } else { "from standby" };
        let time = |what: &str, value| row(&format!("first byte {state}, {what}"), value, "ms");
        let mut middle = time("median", median(&series.main_page)).beside("awake", median(&awake.main_page));
        let mut speedup = row(&format!("{state}, faster than from zero"), cold / middle.value, "times");
        if series.program.has_targets() {
            speedup = speedup.at_least(if is_frozen { FROZEN_SPEEDUP } else { STANDBY_SPEEDUP });
            if !is_frozen {
                middle = middle.at_most_plus("awake", median(&awake.main_page), MAX_MS_OVER_AWAKE);
            }
        }
        let slowest = time("p99", p99(&series.main_page)).beside("awake", p99(&awake.main_page));
        let unseen = time("page not seen before, median", median(&series.unseen_page));
        rows.extend([middle, speedup, slowest, unseen.beside("awake", median(&awake.unseen_page))]);
    }
    rows
}

pub fn median(samples: &[f64]) -> f64 {
    quantile(&mut samples.to_vec(), 500)
}

/// Rounds the rank up: of fewer than 100 samples, it returns the largest.
pub fn p99(samples: &[f64]) -> f64 {
    quantile(&mut samples.to_vec(), if samples.len() < 100 { 1_000 } else { 990 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(program: MeasuredProgram, standby_ms: f64, frozen_ms: f64, verdicts: &[bool]) {
        let series = |when_idle, ms| Series { program, when_idle, main_page: vec![ms], unseen_page: vec![ms] };
        let awake = series(WhenIdle::StaysAwake, 2.0);
        let all = [awake, series(WhenIdle::Standby, standby_ms), series(WhenIdle::Frozen, frozen_ms)];
        assert_eq!(program_rows(420.0, &all).iter().filter_map(|row| row.met).collect::<Vec<_>>(), verdicts);
    }

    #[test]
    fn medians_are_compared_with_awake_and_cold() {
        check(MeasuredProgram::Node, 10.0, 70.0, &[true, true, true]);
        check(MeasuredProgram::Node, 12.0, 71.0, &[true, false, false]);
        check(MeasuredProgram::Node, 12.1, 70.0, &[false, false, true]);
        check(MeasuredProgram::Jvm, 10.0, 70.0, &[]);
    }
}
