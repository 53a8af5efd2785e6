//! Counts the requests that a broken replica and a broken revision fail, and what the check of a good revision costs.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_sim::elastic::release_good_revision;
use tokio::task::JoinSet;

use super::http_client::HttpClient;
use crate::cluster_processes::ClusterOptions;
use crate::rows::{Row, quantile};
use crate::test_cluster::{self, TestCluster};

const HOST: &str = "errors.bench";
/// A replica that fails at once is far less busy than one that needs this long.
const PAGE: &str = "/slow?ms=300";
const SIMULATED_RELEASES: u64 = 1_000;

pub async fn rows(globals: &Globals) -> Result<Vec<Row>, Failure> {
    let options = ClusterOptions { nodes: 1, cpu_milli: 8_000, memory_mib: 2_048, log: "warn", rival: false };
    let mut cluster = TestCluster::start(globals, options).await?;
    cluster.own_image().await?;
    let ingress = cluster.processes.ingresses[0];
    cluster.declare(&app("VERSION: first")).await?;

    // The first release replaces a revision that is younger than its `min_ready`, so it is not timed.
    cluster.declare(&app("VERSION: second")).await?;
    let without_requests = timed(cluster.declare(&app("VERSION: third"))).await?;
    let good = app("VERSION: fourth");
    let (with_requests, failed_in_good) = tokio::join!(timed(cluster.declare(&good)), send(ingress, 750, 50));

    let broken = app("DEMO_FAIL: yes");
    let (refused, failed_in_broken) = tokio::join!(cluster.declare(&broken), send(ingress, 1_000, 50));
    if refused.is_ok() {
        return Err(Failure::failed("the rollout of a revision that answers only with status 500 has settled"));
    }

    cluster.declare(&good).await?;
    HttpClient::new(ingress, HOST).get("/fail").await.map_err(Failure::failed)?;
    let failed_by_replica = send(ingress, 800, 40).await;
    cluster.end().await?;
    Ok(vec![
        Row::new("one of four replicas answers 500, 800 requests: failed", failed_by_replica, "requests").at_most(20.0),
        Row::new("a revision answers 500, 50 requests a second: failed", failed_in_broken, "requests").at_most(25.0),
        Row::new("a good release under requests: failed", failed_in_good, "requests").at_most(0.0),
        Row::new("a good release under requests", with_requests?, "s").at_most_plus(
            "without requests",
            without_requests,
            5.0,
        ),
    ])
}

pub fn simulated_rows() -> Result<Vec<Row>, Failure> {
    let release = |seed| release_good_revision(seed).map_err(|error| Failure::failed(format!("seed {seed}: {error}")));
    let outcomes = (0..SIMULATED_RELEASES).map(release).collect::<Result<Vec<_>, _>>()?;
    let stopped = outcomes.iter().filter(|outcome| outcome.was_stopped).count() as f64;
    let mut seconds: Vec<f64> = outcomes.iter().map(|outcome| outcome.seconds as f64).collect();
    let name = |what| format!("{SIMULATED_RELEASES} simulated good releases with errors and outages: {what}");
    Ok(vec![
        Row::new(name("stopped"), stopped, "releases").at_most(5.0),
        Row::new(name("start and test, median"), quantile(&mut seconds, 500), "s"),
        Row::new(name("start and test, p90"), quantile(&mut seconds, 900), "s"),
    ])
}

fn app(variable: &str) -> String {
    let image = test_cluster::OWN;
    format!(
        "name: errors\nimage: {image}\nreplicas: 4\nenv: {{{variable}}}\nports: [8080]\nroutes: [{{host: {HOST}}}]\n"
    )
}

/// Returns seconds.
async fn timed(work: impl Future<Output = Result<(), Failure>>) -> Result<f64, Failure> {
    let started = Instant::now();
    work.await.map(|()| started.elapsed().as_secs_f64())
}

/// Sends each request on a connection of its own, without waiting for earlier ones. Returns how many have failed.
async fn send(ingress: SocketAddr, count: u32, per_second: u32) -> f64 {
    let mut interval = tokio::time::interval(Duration::from_secs(1) / per_second);
    let mut requests = JoinSet::new();
    for _ in 0..count {
        interval.tick().await;
        requests.spawn(async move { HttpClient::new(ingress, HOST).get(PAGE).await });
    }
    requests.join_all().await.iter().filter(|answer| answer.is_err()).count() as f64
}
