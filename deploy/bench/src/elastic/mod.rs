//! Measures scaling on queues, rebalancing and node pools.

mod even;
mod jobs;
mod queue;
mod simulated;
mod sources;

use std::path::PathBuf;

use bellows_cli::execution::require_root;
use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use clap::{Args, ValueEnum};

use super::failover::hosts::until_interrupted;
use super::rows::Row;

/// Measure scaling on queues, rebalancing and node pools
///
/// The parts wake, jobs, sources and even start their own clusters and need root. Redis and RQ come from Debian's packages. The other parts run in
/// virtual time.
#[derive(Args, Debug)]
pub struct Arguments {
    /// The parts to run [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<ElasticPart>,
    /// Number of jobs
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(100..=20_000))]
    jobs: u32,
    /// Number of metric sources; a tenth of them hangs
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(30..=3_000))]
    sources: u32,
    /// Number of simulated nodes
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(10..=5_000))]
    nodes: u32,
    /// Number of simulated runs with random faults
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// The World Cup's requests per minute as CSV, from github.com/nimamahmoudi/worldcup98-dataset [default: the week is left out]
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Keep the built image in this folder, and use the one that is there
    #[arg(long, value_name = "FOLDER")]
    image_cache: Option<PathBuf>,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum ElasticPart {
    /// From a job in Redis until a worker is ordered
    Wake,
    /// RQ workers from zero and back, with a release and a change of leader
    Jobs,
    /// Many metric sources, of which some hang
    Sources,
    /// A third node joins under requests
    Even,
    /// The same in the simulator, and the day after
    Day,
    /// A week of the World Cup with a pool
    Week,
    /// That week with three server sizes and spot servers, and a day of constant load
    Spot,
    /// Rebalancing and a pool with many nodes
    Large,
    /// Pools under random faults
    Faults,
}

pub async fn run(arguments: Arguments, globals: &Globals) -> Result<Vec<Row>, Failure> {
    let parts = if arguments.only.is_empty() { ElasticPart::value_variants() } else { &arguments.only };
    let temporary = super::environment::folder()?;
    let cache = arguments.image_cache.as_deref().unwrap_or(temporary.path());
    let image =
        || require_root("`bellows bench elastic`").and_then(|()| super::standby::images::archive(cache, queue::IMAGE));
    let mut rows = Vec::new();
    for part in parts {
        rows.extend(match part {
            ElasticPart::Wake => until_interrupted(sources::wake(&image()?, globals)).await?,
            ElasticPart::Jobs => until_interrupted(jobs::run(&image()?, arguments.jobs, globals)).await?,
            ElasticPart::Sources => until_interrupted(sources::many(&image()?, arguments.sources, globals)).await?,
            ElasticPart::Even => until_interrupted(even::run(globals)).await?,
            ElasticPart::Day => simulated::day(),
            ElasticPart::Week => simulated::week(arguments.trace.as_deref())?,
            ElasticPart::Spot => simulated::spot(arguments.trace.as_deref())?,
            ElasticPart::Large => simulated::large(arguments.nodes),
            ElasticPart::Faults => simulated::faults(arguments.seeds),
        });
    }
    Ok(rows)
}
