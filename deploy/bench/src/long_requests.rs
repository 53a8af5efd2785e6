//! Sends long requests to apps at zero replicas, and compares a recorded load on a real cluster with its replay.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_replay::comparison::ScalerComparison;
use bellows_replay::measures::Lateness;
use bellows_replay::trace::{self, LoadTrace, TraceOptions};
use bellows_sim::chaos::ReplayedApp;
use bellows_types::{AppSpec, Millis};
use clap::Args;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::cluster_processes::ClusterOptions;
use super::rows::Row;
use super::test_cluster::{OWN, TestCluster};
use crate::traffic::HttpClient;

const BURST_REQUESTS: usize = 12;
/// The time that a language model takes for each token that it generates.
const TOKEN_TIME: &str = "50ms";
/// The app of the trace.
const MODEL: ModelApp = ModelApp { name: "model", start: Millis(5_000), limit: 8, target: 6 };
const COUNT_INTERVAL: Duration = Duration::from_millis(250);
/// No request takes this long unless it hangs.
const TIMEOUT: Duration = Duration::from_secs(3_600);

/// Measure how apps at zero replicas serve long requests
///
/// Sends twelve requests at once to an app whose replicas take one each, with plain and with streamed responses. With --trace, it then
/// streams the answers of a recorded load, and compares the replica-seconds with those of `bellows sim replay`. Starts its own cluster.
/// Needs root.
#[derive(Args, Debug)]
pub struct Arguments {
    /// How long each of the twelve requests takes. A start takes a third of it
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=150))]
    request_seconds: u64,
    /// Requests to a language model as CSV with a column GeneratedTokens, from github.com/Azure/AzurePublicDataset
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// How much of the trace is sent
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    trace_seconds: u64,
}

#[derive(Clone, Copy)]
struct ModelApp {
    name: &'static str,
    start: Millis,
    limit: u32,
    target: u32,
}

impl ModelApp {
    fn file(self) -> String {
        let Self { name, start: Millis(start_ms), limit, target } = self;
        format!(
            "name: {name}\nimage: {OWN}\ncommand: [/bellows, bench, large-demo, --start-time, {start_ms}ms]\n\
             resources: {{cpu: 500m, memory: 128MiB}}\nconcurrency: {{limit: {limit}}}\n\
             policy: {{min: 0, max: 20, concurrency: {{target: {target}}}}}\n\
             ports: [8080]\nroutes: [{{host: {name}.bench}}]\n"
        )
    }

    /// Sends each path at its time, and returns how long each request took. `None` if it failed.
    async fn send(self, ingress: SocketAddr, requests: Vec<(Duration, String)>) -> Vec<Option<Duration>> {
        let began = Instant::now();
        let mut open = JoinSet::new();
        for (at, path) in requests {
            tokio::time::sleep_until(began + at).await;
            let mut client = HttpClient::new(ingress, &format!("{}.bench", self.name));
            open.spawn(async move { client.first_byte(&path, TIMEOUT).await.ok().map(|_| (began + at).elapsed()) });
        }
        open.join_all().await
    }
}

pub async fn run(arguments: Arguments, globals: &Globals) -> Result<Vec<Row>, Failure> {
    bellows_cli::execution::require_root("`bellows bench long-requests`")?;
    let trace = arguments.trace.as_deref().map(|path| read_trace(path, arguments.trace_seconds)).transpose()?;
    let mut cluster = TestCluster::start(globals, ClusterOptions::one_node(40_000)).await?;
    cluster.own_image().await?;
    let mut rows = bursts(&mut cluster, Millis(arguments.request_seconds * 1_000)).await?;
    if let Some(trace) = trace {
        rows.extend(beside_replay(&mut cluster, &trace).await?);
    }
    cluster.end().await?;
    Ok(rows)
}

fn read_trace(path: &Path, seconds: u64) -> Result<LoadTrace, Failure> {
    let options = TraceOptions {
        duration: Some(Millis(seconds * 1_000)),
        duration_column: Some("GeneratedTokens".to_owned()),
        duration_unit: Some(TOKEN_TIME.parse().map_err(Failure::failed)?),
        ..TraceOptions::default()
    };
    trace::read_file(path, &options).map_err(|error| {
        Failure::usage(error.to_string()).hint("pass Azure's trace; for a trace of your own, use `bellows sim replay`")
    })
}

fn streamed(duration: Millis) -> String {
    format!("/stream?chunks=2&ms={}", duration.0)
}

async fn bursts(cluster: &mut TestCluster, duration: Millis) -> Result<Vec<Row>, Failure> {
    let start = Millis(duration.0 / 3);
    let kinds = [("plain", format!("/slow?ms={}", duration.0)), ("streamed", streamed(duration))];
    let app = |name| ModelApp { name, start, limit: 1, target: 1 };
    for (name, _) in &kinds {
        cluster.declare(&app(name).file()).await?;
    }
    cluster.wait_until_empty().await?;

    let ingress = cluster.processes.ingresses[0];
    let sent = kinds.map(|(name, path)| {
        (name, tokio::spawn(app(name).send(ingress, vec![(Duration::ZERO, path); BURST_REQUESTS])))
    });
    let mut rows = Vec::new();
    for (name, requests) in sent {
        let took = requests.await.map_err(|error| Failure::from_error(&error))?;
        let title = format!("{BURST_REQUESTS} {name} requests of {duration}, start in {start}");
        let slowest = took.iter().flatten().max().copied().unwrap_or_default();
        rows.push(Row::new(format!("{title}: failed"), failed(&took), "requests").at_most(0.0));
        // Two starts, and half of one until the queue has shown that it is slow.
        let bar_ms = duration.0 + start.0 * 5 / 2;
        rows.push(Row::new(format!("{title}: slowest"), slowest.as_secs_f64(), "s").at_most(bar_ms as f64 / 1e3));
        cluster.remove(name).await?;
    }
    Ok(rows)
}

async fn beside_replay(cluster: &mut TestCluster, trace: &LoadTrace) -> Result<Vec<Row>, Failure> {
    cluster.declare(&MODEL.file()).await?;
    cluster.wait_until_empty().await?;
    let durations = trace.durations.iter().flatten();
    let requests = trace.arrivals.iter().zip(durations).map(|(at, took)| (Duration::from_millis(*at), streamed(*took)));
    let requests = tokio::spawn(MODEL.send(cluster.processes.ingresses[0], requests.collect()));
    let live_seconds = replica_seconds(cluster, Duration::from_millis(trace.length.0)).await?;
    let took = requests.await.map_err(|error| Failure::from_error(&error))?;

    let spec = AppSpec::try_from(cluster.app(&MODEL.file())?).map_err(|error| Failure::failed(error.to_string()))?;
    let service_time = trace.mean_duration().unwrap_or_default();
    let app = ReplayedApp { spec, start_time: MODEL.start, service_time, threads: MODEL.limit };
    let comparison =
        ScalerComparison::run(&app, trace, Lateness::Waited).map_err(|error| Failure::from_error(&error))?;
    let replayed = comparison.results[0].measures;
    let replayed_seconds = replayed.replica_ms as f64 / 1e3;

    let name = |what: &str| format!("trace of {} requests: {what}", took.len());
    let cost =
        Row::new(name("replica-seconds"), live_seconds, "s").beside("its replay; bar: within 10 %", replayed_seconds);
    Ok(vec![
        Row::new(name("failed"), failed(&took), "requests").beside("its replay", replayed.failed as f64),
        Row { met: Some((live_seconds - replayed_seconds).abs() <= replayed_seconds / 10.0), ..cost },
    ])
}

fn failed(took: &[Option<Duration>]) -> f64 {
    took.iter().filter(|took| took.is_none()).count() as f64
}

/// Adds up the lifetimes of all replicas during the next `length`.
async fn replica_seconds(cluster: &mut TestCluster, length: Duration) -> Result<f64, Failure> {
    let began = Instant::now();
    let mut counted_until = began;
    let mut sum = 0.0;
    while counted_until < began + length {
        let count = cluster.replicas().await?.len();
        tokio::time::sleep(COUNT_INTERVAL).await;
        sum += count as f64 * counted_until.elapsed().as_secs_f64();
        counted_until = Instant::now();
    }
    Ok(sum)
}
