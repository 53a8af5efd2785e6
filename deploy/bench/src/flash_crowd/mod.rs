//! Sends a real flash crowd to an elastic app and compares the result with the rule of Kubernetes' HorizontalPodAutoscaler.

mod arrivals;
pub mod client;

use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_replay::measures::{Lateness, ReplayMeasures};
use bellows_replay::models::{self, ModelledApp};
use bellows_sim::chaos::ReplayedLoad;
use bellows_types::Millis;
use clap::Args;

use super::cluster_processes::ClusterOptions;
use super::rows::{Row, quantile};
use super::test_cluster::{OWN, TestCluster};
use client::Response;

/// Duration of a request without waiting.
const SERVICE: Duration = Duration::from_millis(200);
/// A request that takes longer than this is late: it has waited as long as it was served.
const LATE: Duration = Duration::from_millis(400);
const MAX_REPLICAS: u32 = 60;
/// How long a replica takes to start in the model of HPA.
const HPA_START_TIME: Millis = Millis(2_000);
const HOST: &str = "crowd.bench";
const NAME: &str = "crowd";
/// Interval between two counts of the replicas.
const COUNT_INTERVAL: Duration = Duration::from_millis(500);

/// Measure an app under a real flash crowd, 50 times the requests within four minutes
///
/// Each replica serves one request at a time, which takes 200 ms. A request is late after 400 ms. For comparison, the autoscaling rule of
/// Kubernetes' HPA handles the same arrivals in a simulation. Starts its own cluster. Needs root.
#[derive(Args, Debug)]
pub struct Arguments {
    /// Stop after this many seconds; the crowd arrives from the sixth minute on
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u32).range(1..=600))]
    seconds: u32,
}

pub async fn run(arguments: Arguments, globals: &Globals) -> Result<Vec<Row>, Failure> {
    bellows_cli::execution::require_root("`bellows bench flash-crowd`")?;
    let arrivals = arrivals::until(Duration::from_secs(arguments.seconds.into()));
    let options = ClusterOptions { cpu_milli: 40_000, ..ClusterOptions::one_node(0) };
    let mut cluster = TestCluster::start(globals, options).await?;
    cluster.own_image().await?;
    cluster.declare(&app()).await?;
    let ingress = cluster.processes.ingresses[0];
    let requests = tokio::spawn(client::send(ingress, HOST, arrivals.clone(), SERVICE));
    let replica_seconds = count_replica_seconds(&mut cluster, &requests).await?;
    let responses = requests.await.map_err(|error| Failure::from_error(&error))?;
    cluster.end().await?;
    Ok(rows(&responses, replica_seconds, &simulate_hpa(&arrivals)))
}

fn app() -> String {
    format!(
        "name: {NAME}\nimage: {OWN}\nresources: {{cpu: 500m, memory: 32MiB}}\nconcurrency: {{limit: 1}}\n\
         policy: {{min: 1, max: {MAX_REPLICAS}, idle_grace: 10s, concurrency: {{target: 1}}}}\n\
         ports: [{{name: web, port: 8080, protocol: http}}]\nroutes: [{{host: {HOST}, to: web}}]\n"
    )
}

/// Adds up the lifetimes of all replicas until the last response has arrived.
async fn count_replica_seconds<T>(
    cluster: &mut TestCluster,
    requests: &tokio::task::JoinHandle<T>,
) -> Result<f64, Failure> {
    let (mut sum, mut last) = (0.0, Instant::now());
    while !requests.is_finished() {
        let count = cluster.replicas().await?.len();
        tokio::time::sleep(COUNT_INTERVAL).await;
        sum += count as f64 * last.elapsed().as_secs_f64();
        last = Instant::now();
    }
    Ok(sum)
}

struct HpaResult {
    measures: ReplayMeasures,
    /// The replay's own percentiles round differently from those of the real cluster beside it.
    p99_ms: f64,
}

/// Applies HPA's rules to the arrivals. Replicas count until the last response, as they do for the real cluster.
fn simulate_hpa(arrivals: &[Duration]) -> HpaResult {
    let millis = |duration: Duration| Millis(duration.as_millis() as u64);
    let app = ModelledApp {
        min: 1,
        max: u32::MAX,
        capacity: 1,
        start_time: HPA_START_TIME,
        service_time: millis(SERVICE),
        // No request waits this long, so none fails.
        timeout: Millis(3_600_000),
    };
    let load = ReplayedLoad::new(arrivals.iter().map(|at| millis(*at).0).collect(), 0);
    let outcome = models::hpa(&app, &load);
    let ends = load.arrivals.iter().zip(&outcome.latencies).filter_map(|(at, took)| Some(Millis(*at) + (*took)?));
    let length = ends.max().unwrap_or_default();
    let mut took: Vec<f64> = outcome.latencies.iter().flatten().map(|took| took.0 as f64).collect();
    HpaResult {
        measures: ReplayMeasures::of(&outcome, Lateness::After(millis(LATE)), |_| app.service_time, length),
        p99_ms: quantile(&mut took, 990),
    }
}

fn rows(responses: &[Response], replica_seconds: f64, hpa: &HpaResult) -> Vec<Row> {
    const RULE: &str = "the rule of Kubernetes' HPA, simulated";
    let name = |what: &str| format!("flash crowd of {} requests: {what}", responses.len());
    let late = responses.iter().filter(|response| response.failed || response.took > LATE).count();
    let failed = responses.iter().filter(|response| response.failed).count();
    let mut took: Vec<f64> = responses.iter().map(|response| response.took.as_secs_f64() * 1e3).collect();
    let busy = responses.len() as f64 * SERVICE.as_secs_f64();
    vec![
        Row::new(name("late or failed"), late as f64, "requests").beside(RULE, hpa.measures.late as f64),
        Row::new(name("failed"), failed as f64, "requests"),
        Row::new(name("median"), quantile(&mut took, 500), "ms"),
        Row::new(name("p99"), quantile(&mut took, 990), "ms").beside(RULE, hpa.p99_ms),
        Row::new(name("replica-seconds"), replica_seconds, "s").beside(RULE, hpa.measures.replica_ms as f64 / 1e3),
        Row::new(name("replica-seconds in which a request was served"), busy, "s"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_light_load_needs_one_replica_until_the_last_response() {
        let hpa = simulate_hpa(&(1..=120).map(Duration::from_secs).collect::<Vec<_>>());
        assert_eq!((hpa.measures.late, hpa.p99_ms, hpa.measures.replica_ms), (0, 200.0, 120_200));
    }

    #[test]
    fn every_request_of_the_whole_trace_is_served() {
        assert_eq!(simulate_hpa(&arrivals::until(Duration::from_secs(600))).measures.failed, 0);
    }
}
