//! Measures standby replicas of real programs through the ingress, beside their cold starts and their awake replicas.

mod arguments;
mod bursts;
mod charges;
mod cluster;
mod first_byte;
mod idle_memory;
pub mod images;
pub mod large_demo;
mod many;
mod programs;
mod swap;
mod together;

use std::path::Path;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use tokio::signal::unix::{SignalKind, signal};

use crate::environment;
use crate::rows::Row;
use arguments::StandbyPart;
use bursts::BurstPattern;
use cluster::{ImageArchives, StandbyCluster};
use idle_memory::IdleReplicas;
use many::ManyApps;
use programs::{DjangoDatabase, MeasuredProgram, POSTGRES, WhenIdle};
use swap::TemporarySwap;

pub use arguments::StandbyBenchArgs;

/// So much that no replica has to give up its room.
const AMPLE_MEMORY_MIB: u64 = 64 << 10;

/// Django apps that exist at the same time, beyond those of the part `together`.
const OTHER_DJANGO_APPS: u32 = 6;

/// Turns signals into an error, so that the cluster, the swap file and the folders are removed.
pub async fn run(arguments: &StandbyBenchArgs, globals: &Globals) -> Result<Vec<Row>, Failure> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let stopped = |name: &str| Err(Failure::failed(format!("the benchmark was stopped by {name}")));
    tokio::select! {
        biased;
        _ = interrupt.recv() => stopped("SIGINT"),
        _ = terminate.recv() => stopped("SIGTERM"),
        _ = hangup.recv() => stopped("SIGHUP"),
        rows = measure(arguments, globals) => rows,
    }
}

async fn measure(arguments: &StandbyBenchArgs, globals: &Globals) -> Result<Vec<Row>, Failure> {
    let temporary = environment::folder()?;
    let cache = arguments.image_cache.as_deref().unwrap_or(temporary.path());
    let images = archives(cache, &arguments.programs())?;
    let images_of_many = archives(cache, arguments.program_of_many().as_slice())?;

    // It is dropped after the clusters, so that their memory need not be read back.
    let _swap = arguments.add_swap.map(TemporarySwap::add).transpose()?;
    let mut rows = vec![swap_row()?];
    if !arguments.programs().is_empty() || arguments.includes(StandbyPart::Bursts) {
        let mut cluster = StandbyCluster::start(globals, &images, AMPLE_MEMORY_MIB).await?;
        rows.extend(with_ample_memory(&mut cluster, arguments).await?);
        cluster.end().await?;
    }
    if let Some(program) = arguments.program_of_many() {
        let StandbyBenchArgs { many: apps, room, requests, at_once, .. } = *arguments;
        let many = ManyApps { program, apps, room, requests, at_once };
        rows.extend(announced("many apps on a small node", many.rows(globals, &images_of_many)).await?);
    }
    Ok(rows)
}

/// Runs the parts that share a cluster. The idle replicas start first, so that the timed parts fill their wait.
async fn with_ample_memory(cluster: &mut StandbyCluster, arguments: &StandbyBenchArgs) -> Result<Vec<Row>, Failure> {
    let programs = arguments.programs();
    if programs.contains(&MeasuredProgram::Django) {
        cluster.start_database(DjangoDatabase::for_apps(arguments.at_once + OTHER_DJANGO_APPS)).await?;
    }
    let mut idle = None;
    if arguments.includes(StandbyPart::Memory) {
        let start = IdleReplicas::start(cluster, &programs, arguments.standby_time);
        idle = Some(announced("start of the idle replicas", start).await?);
    }
    let mut rows = Vec::new();
    if arguments.includes(StandbyPart::Cold) || arguments.includes(StandbyPart::Wake) {
        let wakes = arguments.includes(StandbyPart::Wake);
        let modes: &[_] = if wakes { &[WhenIdle::Standby, WhenIdle::Frozen] } else { &[] };
        let part = first_byte::rows(cluster, &programs, modes, arguments.starts, arguments.rounds);
        rows.extend(announced("first bytes", part).await?);
    }
    if arguments.includes(StandbyPart::Together) {
        for program in programs.iter().filter(|program| program.has_targets()) {
            let part = together::rows(cluster, *program, arguments.at_once, arguments.starts);
            rows.extend(announced(&format!("wakes at once of {}", program.label()), part).await?);
        }
    }
    if arguments.includes(StandbyPart::Bursts) {
        let length = Duration::from_secs(arguments.burst_seconds.into());
        let pattern = BurstPattern { count: arguments.bursts, length };
        rows.extend(announced("bursts", bursts::rows(cluster, pattern)).await?);
    }
    if let Some(idle) = idle {
        rows.extend(announced("rest of the time in standby", idle.rows(cluster)).await?);
    }
    Ok(rows)
}

fn archives(cache: &Path, programs: &[MeasuredProgram]) -> Result<ImageArchives, Failure> {
    let database = programs.contains(&MeasuredProgram::Django).then_some(POSTGRES);
    let names = programs.iter().filter_map(|program| program.debian_image()).chain(database);
    names.map(|name| Ok((name, images::archive(cache, name)?))).collect()
}

fn swap_row() -> Result<Row, Failure> {
    let bytes: u64 = swap::areas()?.iter().map(|area| area.size_bytes).sum();
    if bytes == 0 {
        eprintln!(
            "warning: this machine has no swap, so standby saves no memory. --add-swap 8Gi adds some for one run."
        );
    }
    Ok(Row::new("swap of this machine", bytes as f64 / 1e6, "MB"))
}

/// Reports the beginning and the duration of a step on stderr.
async fn announced<T>(step: &str, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    eprintln!("{step} ...");
    let began = Instant::now();
    let result = work.await?;
    eprintln!("{step}: {} s", began.elapsed().as_secs());
    Ok(result)
}
