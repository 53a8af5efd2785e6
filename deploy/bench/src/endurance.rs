//! Runs thousands of containers. The last thousand must be as fast as the first, and nothing may be left of any.
//!
//! Memory and file descriptors are compared between the end of the first thousand, when all pools are filled, and the end of the last.
//! Leftovers of the runtime are counted after its shutdown.

use std::fs;
use std::path::Path;

use bellows_cli::failure::Failure;
use bellows_runtime::bench;
use bellows_runtime::handle::ContainerExit;
use bellows_runtime::{ContainerId, ContainerSpec, Runtime};
use clap::Args;

use super::environment;
use super::rows::Row;

/// Reserved for this benchmark.
const RANGE: &str = "10.211.48.0/20";

/// Containers between two measurements.
const CHUNK: u32 = 1_000;

/// Target for the last thousand relative to the first.
const SLOWDOWN: f64 = 1.2;

/// Tolerance for memory that the allocator keeps.
const SLACK_KIB: f64 = 1_024.0;

/// Tolerance for kernel memory of a container that is freed later.
const SLAB_BYTES: f64 = 1_024.0;

/// Check for leaks over thousands of containers
///
/// Compares speed, memory and leftovers of the first and the last thousand. Needs root. Removes everything that it starts.
#[derive(Args, Debug)]
pub struct Arguments {
    /// Number of containers in thousands
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(2..=1_000))]
    thousands: u32,
    /// How many run in parallel
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=256))]
    parallel: u32,
}

struct ResourceSnapshot {
    own_kib: f64,
    launchers_kib: f64,
    launchers_descriptors: f64,
    slabs_kib: f64,
}

pub fn run(arguments: &Arguments) -> Result<Vec<Row>, Failure> {
    bellows_cli::execution::require_root("`bellows bench endurance`")?;
    let folder = environment::folder()?;
    let tree = environment::tiny_image(folder.path())?;
    let config = environment::config(folder.path(), RANGE);
    let cgroup = config.cgroup_parent.clone();
    let descriptors = descriptors("self");
    let runtime = Runtime::start(config).map_err(|error| Failure::from_error(&error))?;
    let measured = chunks(&runtime, &tree, arguments);
    let ended = runtime.shutdown().map_err(|error| Failure::from_error(&error));
    let mut rows = measured.and_then(|rows| ended.map(|()| rows))?;
    let more = descriptors_now() - descriptors;
    rows.push(Row::new("descriptors left after the runtime's end", more.max(0.0), "").at_most(0.0));
    rows.push(Row::new("cgroups left after the runtime's end", cgroups(&cgroup), "").at_most(0.0));
    Ok(rows)
}

fn chunks(runtime: &Runtime, tree: &Path, arguments: &Arguments) -> Result<Vec<Row>, Failure> {
    let per_second = |number| chunk(runtime, tree, number, arguments.parallel as usize);
    let first = per_second(0)?;
    let before = look(runtime)?;
    let mut last = first;
    for number in 1..arguments.thousands {
        last = per_second(number)?;
    }
    let after = look(runtime)?;
    let parallel = arguments.parallel;
    let later = f64::from((arguments.thousands - 1) * CHUNK);
    let grown = |now: f64, then: f64| (now - then).max(0.0);
    Ok(vec![
        Row::new(format!("first thousand, {parallel} at once"), first, "1/s"),
        Row::new(format!("last thousand of {}, {parallel} at once", arguments.thousands * CHUNK), last, "1/s"),
        Row::new("time of the last thousand beside the first", first / last, "x").at_most(SLOWDOWN),
        Row::new("memory of this process, grown by", grown(after.own_kib, before.own_kib), "KiB").at_most(SLACK_KIB),
        Row::new("memory of the launchers, grown by", grown(after.launchers_kib, before.launchers_kib), "KiB")
            .at_most(SLACK_KIB),
        Row::new(
            "descriptors of the launchers, grown by",
            grown(after.launchers_descriptors, before.launchers_descriptors),
            "",
        )
        .at_most(0.0),
        Row::new(
            "kernel slabs of the whole machine, per container",
            grown(after.slabs_kib, before.slabs_kib) * 1024.0 / later,
            "B",
        )
        .at_most(SLAB_BYTES),
        Row::new("zombies", zombies(runtime), "").at_most(0.0),
    ])
}

/// Returns the containers per second.
fn chunk(runtime: &Runtime, tree: &Path, number: u32, parallel: usize) -> Result<f64, Failure> {
    let id = ContainerId::new(format!("endure-{number}")).map_err(|error| Failure::from_error(&error))?;
    let spec = ContainerSpec::new(id, tree, &["/bin/payload", "exit", "0"]);
    let run = bench::launch(runtime, &spec, CHUNK as usize, parallel).map_err(|error| Failure::from_error(&error))?;
    match run.samples.iter().find(|sample| sample.exit != ContainerExit::Code(0)) {
        None => Ok(f64::from(CHUNK) / (run.wall_ns as f64 / 1e9)),
        Some(sample) => Err(Failure::failed(format!("a container ended with {:?} instead of code 0", sample.exit))),
    }
}

fn look(runtime: &Runtime) -> Result<ResourceSnapshot, Failure> {
    let pids = runtime.launcher_pids();
    let each = |of: &dyn Fn(&str) -> f64| pids.iter().map(|pid| of(&pid.to_string())).sum();
    let resident = |pid: &str| field(&format!("/proc/{pid}/status"), "VmRSS:");
    Ok(ResourceSnapshot {
        own_kib: resident("self")?,
        launchers_kib: pids.iter().map(|pid| resident(&pid.to_string())).sum::<Result<f64, _>>()?,
        launchers_descriptors: each(&descriptors),
        slabs_kib: field("/proc/meminfo", "SUnreclaim:")?,
    })
}

/// Reads a value in KiB.
fn field(file: &str, name: &str) -> Result<f64, Failure> {
    let text = fs::read_to_string(file).map_err(|error| Failure::failed(format!("cannot read {file}: {error}")))?;
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let number = line.and_then(|rest| rest.split_whitespace().next()?.parse().ok());
    number.ok_or_else(|| Failure::failed(format!("{file} has no {name}")))
}

fn descriptors_now() -> f64 {
    descriptors("self")
}

fn descriptors(pid: &str) -> f64 {
    fs::read_dir(format!("/proc/{pid}/fd")).map_or(0.0, |all| all.count() as f64)
}

/// Counts the cgroups of this run.
fn cgroups(parent: &str) -> f64 {
    let roots = ["/sys/fs/cgroup", "/sys/fs/cgroup/pids", "/sys/fs/cgroup/memory"];
    roots.iter().filter(|root| Path::new(root).join(parent).exists()).count() as f64
}

/// Counts zombie children of this process and its launchers.
fn zombies(runtime: &Runtime) -> f64 {
    let mut parents = runtime.launcher_pids();
    parents.push(std::process::id());
    let Ok(all) = fs::read_dir("/proc") else { return f64::NAN };
    let stats = all.flatten().filter_map(|entry| fs::read_to_string(entry.path().join("stat")).ok());
    let is_zombie = |stat: &String| {
        let mut fields = stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace();
        let (state, parent) = (fields.next(), fields.next().and_then(|parent| parent.parse().ok()));
        state == Some("Z") && parent.is_some_and(|parent| parents.contains(&parent))
    };
    stats.filter(is_zombie).count() as f64
}
