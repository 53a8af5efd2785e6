//! `bellows bench dashboard`: the pages of a large cluster in Chromium, while replicas start every second.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use bellows_cli::connection::Connection;
use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;

use super::chromium::Chromium;
use super::fleet::AgentFleet;
use super::{TIMEOUT, start_replicas};
use crate::controller_group::{ControllerGroup, healthy_leader};
use crate::environment;
use crate::rows::{Row, quantile};
use crate::test_cluster::scale;

const VIEWS: [&str; 5] = ["/", "/apps", "/nodes", "/replicas", "/app?name=default/app-0"];
/// The first paint is the median of this many loads.
const LOADS: usize = 5;
const STARTS_PER_SECOND: u32 = 10;

/// Measure the dashboard of a large cluster in Chromium, with simulated agents
#[derive(clap::Args, Debug)]
#[command(after_help = "Needs chromium.\n\nExample:\n  bellows bench dashboard")]
pub struct DashboardBenchArgs {
    /// Simulated agents
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(2..=20_000))]
    nodes: u32,
    /// Replicas of all apps together
    #[arg(long, default_value_t = 100_000)]
    replicas: u32,
    /// Apps among which the replicas are divided
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    apps: u32,
    /// How long each page stays open
    #[arg(long, default_value = "30s", value_parser = bellows_appfile::units::duration_ms)]
    watch: u64,
}

pub async fn run(arguments: DashboardBenchArgs, globals: &Globals) -> Result<Vec<Row>, Failure> {
    let chromium = environment::program("chromium");
    let chromium = chromium.ok_or_else(|| Failure::failed("chromium is not in PATH").hint("install it"))?;
    let folder = environment::folder()?;
    let mut group = ControllerGroup::start(folder.path(), globals).await?;
    let leader = healthy_leader(&mut group.connection).await?;
    let first_term = group.term().await?;
    let watch = Duration::from_millis(arguments.watch);
    // All pages together take less than ten times `watch`, or about a minute.
    let growth = STARTS_PER_SECOND.saturating_mul(u32::try_from(watch.as_secs() * 10 + 60).unwrap_or(u32::MAX));
    let mut fleet = AgentFleet::for_replicas(arguments.replicas.max(growth), arguments.nodes);
    fleet.grow(&mut group, arguments.nodes).await?;
    start_replicas(&mut group, arguments.apps, arguments.replicas).await?;
    eprintln!("note: measuring the dashboard at {}", leader.dashboard);
    let measured = measure_views(chromium, folder.path().join("chromium"), &leader.dashboard, watch);
    let rows = tokio::select! {
        rows = measured => rows.map_err(|error| Failure::failed(format!("Chromium failed: {error:#}")))?,
        failure = keep_growing(&mut group.connection, arguments.replicas.div_ceil(arguments.apps)) => return Err(failure),
    };
    let of_cluster = [
        Row::new("nodes up at the end", group.status().await?.nodes_up.into(), "nodes")
            .at_least(arguments.nodes.into()),
        Row::new("sessions that ended", fleet.seen().ended_sessions as f64, "sessions"),
        Row::new("elections", (group.term().await? - first_term) as f64, "elections").at_most(0.0),
    ];
    drop(fleet);
    drop(group);
    Ok(rows.into_iter().chain(of_cluster).collect())
}

async fn keep_growing(connection: &mut Connection, mut replicas: u32) -> Failure {
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        replicas += STARTS_PER_SECOND;
        if let Err(failure) = scale(connection, "default", "app-0", replicas).await {
            return failure;
        }
    }
}

async fn measure_views(program: PathBuf, profile: PathBuf, origin: &str, watch: Duration) -> anyhow::Result<Vec<Row>> {
    let mut browser = Chromium::start(&program, &profile).await?;
    // Chromium is busy with its own start for several seconds.
    tokio::time::sleep(watch / 3).await;
    let floor = tokio::time::timeout(TIMEOUT, first_paint(&mut browser, &format!("{origin}/health"), watch)).await??;
    let mut rows = vec![Row::new("floor: first paint of /health, one line of text", floor, "ms")];
    for view in VIEWS {
        rows.extend(tokio::time::timeout(TIMEOUT + watch, measure(&mut browser, origin, view, watch)).await??);
    }
    Ok(rows)
}

async fn first_paint(browser: &mut Chromium, url: &str, watch: Duration) -> anyhow::Result<f64> {
    let mut paints = Vec::new();
    for _ in 0..LOADS {
        // A person does not reload at once, while the browser is still busy with the previous load.
        tokio::time::sleep(watch / 15).await;
        paints.push(browser.open(url).await?);
    }
    Ok(quantile(&mut paints, 500))
}

async fn measure(browser: &mut Chromium, origin: &str, view: &str, watch: Duration) -> anyhow::Result<[Row; 3]> {
    let paint = first_paint(browser, &format!("{origin}{view}"), watch).await?;
    let (cpu_before, bytes_before, started) = (browser.cpu_seconds().await?, browser.received_bytes, Instant::now());
    tokio::time::sleep(watch).await;
    let (cpu, seconds) = (browser.cpu_seconds().await? - cpu_before, started.elapsed().as_secs_f64());
    let status = browser.evaluate("document.getElementById('status').textContent").await?;
    anyhow::ensure!(!status.to_string().contains("no connection"), "{view} gets no updates: {status}");
    let megabytes = (browser.received_bytes - bytes_before) as f64 / 1e6;
    Ok([
        Row::new(format!("{view}: first paint"), paint, "ms").at_most(300.0),
        Row::new(format!("{view}: updates"), megabytes * 60.0 / seconds, "MB/min").at_most(1.0),
        Row::new(format!("{view}: browser's CPU"), cpu / seconds, "cores").at_most(0.1),
    ])
}
