//! Raises the load from one client to two hundred at once, where a replica accepts ten requests.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;

use super::http_client::HttpClient;
use crate::cluster_processes::ClusterOptions;
use crate::rows::{Row, quantile};
use crate::test_cluster::{self, TestCluster};

/// Together the replicas accept as many requests as there are clients.
const LIMIT: usize = 10;
const COPIES: usize = 20;
const CLIENTS: usize = LIMIT * COPIES;

/// Duration of a request without waiting.
const WORK_MS: u64 = 50;

/// New replicas must be ready this long after the step.
const GRACE: Duration = Duration::from_millis(150);
const BAR_MS: f64 = 100.0;

/// Duration of the load before and after the step.
const QUIET: Duration = Duration::from_secs(1);
const BURST: Duration = Duration::from_secs(3);

const HOST: &str = "step.bench";

/// Start of the request in milliseconds after the step, and its duration.
type Sample = (f64, f64);

pub async fn rows(globals: &Globals, steps: u32) -> Result<Vec<Row>, Failure> {
    let mut cluster = TestCluster::start(
        globals,
        ClusterOptions { nodes: 1, cpu_milli: 8_000, memory_mib: 2_048, log: "warn", rival: false },
    )
    .await?;
    cluster.own_image().await?;
    cluster.declare(&app()).await?;
    let ingress = cluster.processes.ingresses[0];
    let (mut early, mut late, mut slowest) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..steps {
        cluster.wait_for_replicas("step", 1).await?;
        let samples = step(ingress).await?;
        let (mut before, mut after): (Vec<f64>, Vec<f64>) = (Vec::new(), Vec::new());
        for (at, ms) in samples {
            if at > GRACE.as_secs_f64() * 1e3 { after.push(ms) } else { before.push(ms) }
        }
        slowest.push(quantile(&mut after, 1000));
        early.extend(before);
        late.extend(after);
    }
    cluster.end().await?;
    let name = |what: &str| format!("1 -> {CLIENTS} at once, {WORK_MS} ms each, {LIMIT} a copy: {what}");
    let grace = GRACE.as_millis();
    Ok(vec![
        Row::new(name(&format!("requests later than {grace} ms after the step")), late.len() as f64, "requests"),
        Row::new(name("their median"), quantile(&mut late, 500), "ms"),
        Row::new(name("their p99"), quantile(&mut late, 990), "ms"),
        Row::new(
            name(&format!("the slowest of them in the median of {steps} steps")),
            quantile(&mut slowest, 500),
            "ms",
        ),
        Row::new(name(&format!("the slowest of them in {steps} steps")), quantile(&mut late, 1000), "ms")
            .at_most(BAR_MS),
        Row::new(name("the slowest of those before"), quantile(&mut early, 1000), "ms"),
    ])
}

fn app() -> String {
    format!(
        "name: step\nimage: {image}\nresources: {{cpu: 100m, memory: 32MiB}}\nconcurrency: {{limit: {LIMIT}}}\n\
         policy: {{min: 1, max: {COPIES}, idle_grace: 500ms, concurrency: {{target: {LIMIT}}}}}\n\
         ports: [{{name: web, port: 8080, protocol: http}}]\nroutes: [{{host: {HOST}, to: web}}]\n",
        image = test_cluster::OWN,
    )
}

async fn step(ingress: SocketAddr) -> Result<Vec<Sample>, Failure> {
    let calm = Instant::now();
    ask_until(ingress, calm, calm + QUIET).await?;
    let began = Instant::now();
    let clients: Vec<_> = (0..CLIENTS).map(|_| tokio::spawn(ask_until(ingress, began, began + BURST))).collect();
    let mut samples = Vec::new();
    for asker in clients {
        samples.extend(asker.await.map_err(|error| Failure::from_error(&error))??);
    }
    Ok(samples)
}

/// Sends requests one after the other.
async fn ask_until(ingress: SocketAddr, began: Instant, end: Instant) -> Result<Vec<Sample>, Failure> {
    let (mut asker, path) = (HttpClient::new(ingress, HOST), format!("/slow?ms={WORK_MS}"));
    let mut samples = Vec::new();
    while Instant::now() < end {
        let sent = Instant::now();
        asker.get(&path).await.map_err(|why| Failure::failed(format!("a request failed: {why}")))?;
        samples.push(((sent - began).as_secs_f64() * 1e3, sent.elapsed().as_secs_f64() * 1e3));
    }
    Ok(samples)
}
