//! Measures replicas that wake at the same time, beside as many cold starts.

use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use futures_util::future::try_join_all;

use super::cluster::StandbyCluster;
use super::first_byte::median;
use super::programs::{MAIN_PAGE, MeasuredApp, MeasuredProgram, WhenIdle};
use crate::rows::Row;

const SPEEDUP: f64 = 20.0;

/// Lets the leader's view catch up with the wakes, and the machine become quiet.
const PAUSE: Duration = Duration::from_secs(1);

/// Each replica belongs to an app of its own, so that no replica can answer two of the requests.
pub async fn rows(
    cluster: &mut StandbyCluster,
    program: MeasuredProgram,
    replicas: u32,
    rounds: u32,
) -> Result<[Row; 2], Failure> {
    let apps = |when_idle| -> Vec<_> {
        (0..replicas).map(|number| MeasuredApp::new(program, when_idle, &format!("together-{number}"))).collect()
    };
    // The wakes come first, because their starts unpack the image on the node.
    let wakes = median_ms(cluster, &apps(WhenIdle::Standby), "2s", rounds).await?;
    // The cold starts take long and vary little, so one round is enough.
    let cold = median_ms(cluster, &apps(WhenIdle::Stops), "1m", 1).await?;
    let name = |what: &str| format!("{}: {replicas} wake at once, {what}", program.label());
    Ok([
        Row::new(name("until all have answered, median"), wakes, "ms").beside(format!("{replicas} cold starts"), cold),
        Row::new(name("faster than as many cold starts"), cold / wakes, "times").at_least(SPEEDUP),
    ])
}

async fn median_ms(
    cluster: &mut StandbyCluster,
    apps: &[MeasuredApp],
    idle_grace: &str,
    rounds: u32,
) -> Result<f64, Failure> {
    cluster.declare(apps, idle_grace).await?;
    let mut samples = Vec::new();
    for _ in 0..rounds {
        tokio::time::sleep(PAUSE).await;
        cluster.wait_until_idle(apps).await?;
        let began = Instant::now();
        try_join_all(apps.iter().map(|app| cluster.first_byte_ms(app, MAIN_PAGE))).await?;
        samples.push(began.elapsed().as_secs_f64() * 1e3);
    }
    cluster.remove(apps).await?;
    Ok(median(&samples))
}
