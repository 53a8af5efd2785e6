//! Asks many apps at zero replicas in turn, on a node that has room for few of them.

use std::time::Instant;

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use clap::Args;

use super::cluster_processes::ClusterOptions;
use super::rows::{Row, quantile};
use super::test_cluster::TestCluster;
use super::traffic::HttpClient;

const IMAGE: &str = "bench-tiny";
const CPU_MILLI: u64 = 100;

/// Ask many apps at zero replicas in turn, on a node with room for few
///
/// Each request needs the room of a replica that is still within its idle grace. Starts its own cluster. Needs root.
#[derive(Args, Debug)]
pub struct Arguments {
    /// Number of apps
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    apps: u32,
    /// Number of replicas that fit on the node
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    room: u32,
}

pub async fn run(arguments: Arguments, globals: &Globals) -> Result<Vec<Row>, Failure> {
    bellows_cli::execution::require_root("`bellows bench room`")?;
    let Arguments { apps, room } = arguments;
    let mut cluster = TestCluster::start(globals, ClusterOptions::one_node(CPU_MILLI * u64::from(room))).await?;
    cluster.tiny_image(IMAGE).await?;
    for number in 0..apps {
        cluster.declare(&app_file(number)).await?;
    }
    let (mut samples, mut failed) = (Vec::new(), 0);
    for number in 0..apps {
        let (host, began) = (format!("app-{number}.bench"), Instant::now());
        if let Err(error) = HttpClient::new(cluster.processes.ingresses[0], &host).get("/").await {
            eprintln!("warning: the request for {host} failed: {error}");
            failed += 1;
        }
        samples.push(began.elapsed().as_secs_f64() * 1e3);
    }
    cluster.end().await?;
    let name = |what: &str| format!("{apps} apps at zero, room for {room} replicas: {what}");
    Ok(vec![
        Row::new(name("failed"), f64::from(failed), "requests").at_most(0.0),
        Row::new(name("answer, median"), quantile(&mut samples, 500), "ms"),
        Row::new(name("answer, longest"), quantile(&mut samples, 1_000), "ms"),
    ])
}

fn app_file(number: u32) -> String {
    format!(
        "name: app-{number}\nimage: {IMAGE}\ncommand: [/bin/payload, answer, \"8080\"]\n\
         resources: {{cpu: {CPU_MILLI}m, memory: 4MiB}}\npolicy: {{min: 0, max: 1, concurrency: {{target: 10}}}}\n\
         ports: [8080]\nroutes: [{{host: app-{number}.bench}}]\n"
    )
}
