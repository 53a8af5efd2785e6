//! Sends requests through the ingress of real agents to real containers while replicas come and go.

mod apps;
mod background_load;
mod cold_start;
mod cost;
mod cycles;
mod errors;
pub mod http_client;
mod internal;
mod load_generator;
mod proxies;
mod step;
mod throughput;
mod victim_audit;

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use clap::{Args, ValueEnum};

use super::rows::Row;
use cost::ProxyComparison;
use cycles::{Rule, WorkloadApp};

pub use background_load::{BackgroundLoad, TrafficKind};
pub use http_client::HttpClient;

const AFTER: &str = "\
Each part starts a cluster of its own, its controller and agents as processes, and ends it. Needs root. What is compared with another program \
says so in its rows where that is not installed.

Examples:
  bellows bench traffic --only cold-start
  bellows bench traffic --only cold-start --count 50 --output json";

/// Measure requests while replicas come and go, and compare with other proxies
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct Arguments {
    /// Run only these parts [default: all]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "PART")]
    only: Vec<Part>,

    /// Number of requests to apps without replicas, for each case
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=1000))]
    count: u32,

    /// Number of load steps
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    steps: u32,

    /// Number of scaling cycles
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    cycles: u32,

    /// Number of scaling cycles with the newest replicas stopped first
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rival_cycles: u32,

    /// Number of rounds in which each proxy has its turn
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,

    /// Number of idle connections
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: u32,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    /// Time to the first byte for apps without replicas
    ColdStart,
    /// Latency when load rises from 1 to 200 concurrent requests
    Step,
    /// Throughput of three replicas compared with one
    Throughput,
    /// Failed requests while scaling between 20 and 2 replicas
    Cycles,
    /// The same, with the newest replicas stopped immediately
    #[value(name = "rival")]
    NewestFirst,
    /// CPU time and latency compared with HAProxy and nginx
    Cost,
    /// Forwarded bytes per CPU second compared with HAProxy
    Tcp,
    /// Rate of short connections to one replica
    Connections,
    /// Memory of idle connections compared with HAProxy and nginx
    Idle,
    /// Calls between apps, a chain of sleeping apps, and a changed secret
    Internal,
    /// Failed requests with a broken replica and a broken revision, and the time of a good release
    Errors,
    /// Good releases that are stopped by mistake, in the simulator
    ErrorRates,
}

pub async fn run(arguments: Arguments, globals: &Globals) -> Result<Vec<Row>, Failure> {
    bellows_cli::execution::require_root("`bellows bench traffic`")?;
    let wanted = |part| arguments.only.is_empty() || arguments.only.contains(&part);
    let mut rows = Vec::new();
    if wanted(Part::ColdStart) {
        rows.extend(cold_start::rows(globals, arguments.count).await?);
    }
    if wanted(Part::Internal) {
        rows.extend(internal::rows(globals, arguments.rounds).await?);
    }
    if wanted(Part::Errors) {
        rows.extend(errors::rows(globals).await?);
    }
    if wanted(Part::ErrorRates) {
        rows.extend(errors::simulated_rows()?);
    }
    if wanted(Part::Step) {
        rows.extend(step::rows(globals, arguments.steps).await?);
    }
    if wanted(Part::Throughput) {
        rows.extend(throughput::rows(globals).await?);
    }
    if wanted(Part::Cycles) {
        rows.extend(cycles::rows(globals, Rule::Ours, WorkloadApp::Careless, arguments.cycles).await?);
    }
    if wanted(Part::NewestFirst) {
        for (rule, app) in [
            (Rule::NewestFirst, WorkloadApp::Careless),
            (Rule::NewestFirst, WorkloadApp::Nginx),
            (Rule::Ours, WorkloadApp::Nginx),
        ] {
            rows.extend(cycles::rows(globals, rule, app, arguments.rival_cycles).await?);
        }
    }
    if [Part::Cost, Part::Tcp, Part::Connections, Part::Idle].into_iter().any(wanted) {
        rows.extend(compared(globals, &arguments, wanted).await?);
    }
    Ok(rows)
}

/// Compares proxies in front of one nginx replica.
async fn compared(
    globals: &Globals,
    arguments: &Arguments,
    wanted: impl Fn(Part) -> bool,
) -> Result<Vec<Row>, Failure> {
    let Some(comparison) = ProxyComparison::start(globals).await? else {
        let name = "cost, bytes, idle connections: not measured: nginx, the app, is not installed";
        return Ok(vec![Row::new(name, f64::NAN, "ms")]);
    };
    let mut rows = Vec::new();
    if wanted(Part::Cost) {
        rows.extend(comparison.requests(arguments.rounds).await?);
    }
    if wanted(Part::Tcp) {
        rows.extend(comparison.bytes(arguments.rounds).await?);
    }
    if wanted(Part::Idle) {
        rows.extend(comparison.idle(arguments.connections as usize).await?);
    }
    if wanted(Part::Connections) {
        rows.extend(comparison.connections().await?);
    }
    comparison.end().await?;
    Ok(rows)
}
