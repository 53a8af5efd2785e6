//! Applies a file with many apps that the cluster has already. The time is that of the whole command.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use clap::Args;

use super::cluster_processes::ClusterOptions;
use super::environment;
use super::rows::{Row, quantile};
use super::test_cluster::TestCluster;

const IMAGE: &str = "bench-apply";
/// The target is 3 s for 2,000 apps.
const MAX_SECONDS_PER_APP: f64 = 0.0015;

/// Measure `bellows apply` with many unchanged apps
///
/// Each app has a route and no replicas. Starts its own cluster. Needs root.
#[derive(Args, Debug)]
pub struct Arguments {
    /// Number of apps
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(100..=10_000))]
    apps: u32,
    /// Number of runs
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Also measure this other executable of Bellows, as command and as cluster
    #[arg(long, value_name = "EXECUTABLE")]
    beside: Option<PathBuf>,
}

pub async fn run(arguments: Arguments, globals: &Globals) -> Result<Vec<Row>, Failure> {
    bellows_cli::execution::require_root("`bellows bench apply`")?;
    arguments.beside.as_deref().map_or(Ok(()), environment::check_other_executable)?;
    let seconds = median_seconds(&environment::this_executable()?, &arguments, globals).await?;
    let name = format!("apply {} unchanged apps, median", arguments.apps);
    let mut rows = vec![Row::new(&name, seconds, "s").at_most(f64::from(arguments.apps) * MAX_SECONDS_PER_APP)];
    if let Some(other) = &arguments.beside {
        let theirs = median_seconds(other, &arguments, globals).await?;
        let row = Row::new(format!("{name} beside another executable"), seconds, "s");
        rows.push(row.beside(other.display().to_string(), theirs));
    }
    Ok(rows)
}

async fn median_seconds(program: &Path, arguments: &Arguments, globals: &Globals) -> Result<f64, Failure> {
    let mut cluster = TestCluster::start_with(program, globals, ClusterOptions::one_node(1000)).await?;
    cluster.tiny_image(IMAGE).await?;
    let file = cluster.folder().join("apps.yaml");
    std::fs::write(&file, (1..=arguments.apps).map(app_file).collect::<String>())?;
    let mut apply = Command::new(program);
    apply.args(["apply", "-f"]).arg(&file).arg("--credential").arg(cluster.processes.credential());
    environment::run(&mut apply)?;
    let mut samples = Vec::new();
    for _ in 0..arguments.runs {
        let began = Instant::now();
        environment::run(&mut apply)?;
        samples.push(began.elapsed().as_secs_f64());
    }
    cluster.processes.end()?;
    Ok(quantile(&mut samples, 500))
}

fn app_file(number: u32) -> String {
    let program = format!("image: {IMAGE}, command: [/bin/payload]");
    format!("---\n{{name: app-{number}, {program}, replicas: 0, ports: [80], routes: [{{host: app-{number}.test}}]}}\n")
}
