//! Measures the time from a launch request until the container is cleaned up, one after the other and in parallel.
//!
//! Each container has seven namespaces, its own root, address, cgroups, seccomp filter and init. It is cleaned up when it was reaped
//! and its cgroups, slot and scratch space are free. Refilling the pools is part of the measured time. The next container reuses a root
//! that was not written to; separate rows measure containers that write.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use bellows_cli::failure::Failure;
use bellows_image::Store;
use bellows_runtime::bench::{self, LaunchRun};
use bellows_runtime::handle::ContainerExit;
use bellows_runtime::{ContainerId, ContainerSpec, Runtime};
use clap::Args;

use super::rows::{Reference, Row, quantile};
use super::{after_idle, crun, environment, many_alive, payload};

/// busybox exits immediately.
const TRUE: &str = "/bin/true";

/// Reserved for this benchmark.
const RANGE: &str = "10.211.0.0/20";

/// The launcher's first containers are slower, because its caches are cold.
const WARM_UP: usize = 20;

/// Measure how fast containers start and end
///
/// Compares with the kernel's own minimum. Needs root. Removes everything that it starts.
#[derive(Args, Debug)]
pub struct Arguments {
    /// Number of containers, one after the other and again in parallel
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(10..=100_000))]
    count: u32,
    /// How many run in parallel; the targets are for one per launcher
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=256))]
    parallel: u32,
    /// Number of times that a virtual machine is booted for comparison; 0: none
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(0..=100))]
    vm_runs: u32,
    /// Also print the time of each step from the request until the container is cleaned up
    #[arg(long)]
    moments: bool,
    /// Also launch beside this many running containers; 0: not at all
    #[arg(long, default_value_t = 1000, value_parser = alive_count)]
    alive: u32,
}

fn alive_count(text: &str) -> Result<u32, String> {
    let possible = |count: &u32| *count == 0 || (20..=4000).contains(count);
    text.parse().ok().filter(possible).ok_or_else(|| "expected 0 or a whole number from 20 to 4000".to_owned())
}

struct Payload {
    name: &'static str,
    bars: Targets,
    tree: PathBuf,
    args: [&'static str; 3],
    /// Median milliseconds of the same program as a plain process.
    plain: f64,
}

impl Payload {
    fn words(&self) -> Vec<&'static str> {
        self.args.into_iter().filter(|word| !word.is_empty()).collect()
    }
}

struct Targets {
    /// The longest median time, in multiples of the kernel floor.
    cleaned: f64,
    /// The lowest parallel rate, in multiples of the rate of the kernel floor on one CPU.
    rate: f64,
}

/// Target relative to `crun run`.
const OF_CRUN: f64 = 0.2;

/// Target of `bellows oci run`, which starts a process for each container like crun.
const OCI_OF_CRUN: f64 = 0.5;

/// Target for the 99th percentile relative to the median.
const P99_OF_MEDIAN: f64 = 3.0;

/// Measures the kernel's minimum first, while this process is single-threaded.
pub fn run(arguments: &Arguments) -> Result<Vec<Row>, Failure> {
    bellows_cli::execution::require_root("`bellows bench launch`")?;
    let folder = environment::folder()?;
    let count = arguments.count as usize;
    let floor = environment::kernel_floor_ms(count)?;
    let payloads = payloads(folder.path(), count)?;
    let runtime =
        Runtime::start(environment::config(folder.path(), RANGE)).map_err(|error| Failure::from_error(&error))?;
    let measured = all(&runtime, &payloads, arguments, floor);
    let ended = runtime.shutdown().map_err(|error| Failure::from_error(&error));
    let floor = Row::new("kernel floor: seven namespaces, overlay, exec, wait; median", floor, "ms");
    let rows = measured.and_then(|rows| ended.map(|()| [floor].into_iter().chain(rows).collect()))?;
    compare_with_vm(rows, &payloads[0], arguments.vm_runs)
}

/// Ends with the measurements that leave work for the kernel: removing a thousand networks takes it a while.
fn all(runtime: &Runtime, payloads: &[Payload], arguments: &Arguments, floor: f64) -> Result<Vec<Row>, Failure> {
    let (count, tree) = (arguments.count as usize, &payloads[0].tree);
    let mut rows = Vec::new();
    for payload in payloads {
        rows.extend(measure(runtime, payload, arguments, floor)?);
    }
    rows.extend(measure_writing(runtime, tree, count, arguments.parallel as usize)?);
    rows.extend(after_idle::after_idleness(runtime, tree, (count / 20).clamp(1, 100), floor)?);
    if arguments.alive > 0 {
        rows.extend(many_alive::rows(
            runtime,
            tree,
            arguments.alive as usize,
            arguments.parallel as usize,
            count.min(200),
            floor,
        )?);
    }
    Ok(rows)
}

fn compare_with_vm(mut rows: Vec<Row>, tiny: &Payload, runs: u32) -> Result<Vec<Row>, Failure> {
    let container = rows.iter().find(|row| row.name == "tiny: order to cleaned up, in a row, median");
    let container_ms = container.map_or(0.0, |row| row.value);
    if runs > 0 {
        rows.push(super::vm::row(&tiny.tree.join("bin/payload"), runs, container_ms)?);
    }
    Ok(rows)
}

fn payloads(folder: &Path, count: usize) -> Result<Vec<Payload>, Failure> {
    let tree = environment::tiny_image(folder)?;
    let tiny = Payload {
        name: "tiny",
        bars: Targets { cleaned: 1.0, rate: 1.5 },
        plain: plain(&tree.join("bin/payload"), &["payload", "exit", "0"], count)?,
        tree,
        args: ["/bin/payload", "exit", "0"],
    };
    let build = |store: Store| store.unpack(&payload::image(&store, "bench-launch", Path::new(TRUE))?);
    let image = Store::open(folder.join("images")).and_then(build).map_err(|error| Failure::from_error(&error))?;
    let plain = plain(&payload::program(Path::new(TRUE)), &[TRUE], count)?;
    let bars = Targets { cleaned: 1.4, rate: 1.1 };
    Ok(vec![tiny, Payload { name: "busybox true", bars, tree: image.root, args: [TRUE, "", ""], plain }])
}

/// Runs the program without a container and returns the median milliseconds.
fn plain(program: &Path, words: &[&str], count: usize) -> Result<f64, Failure> {
    use std::os::unix::process::CommandExt;
    let failed = |what: String| Failure::failed(format!("cannot execute {}: {what}", program.display()));
    let mut samples = Vec::new();
    for _ in 0..count {
        let began = Instant::now();
        let status = Command::new(program)
            .arg0(words[0])
            .args(&words[1..])
            .status()
            .map_err(|error| failed(error.to_string()))?;
        samples.push(began.elapsed().as_secs_f64() * 1e3);
        if !status.success() {
            return Err(failed(format!("it ended with {status}")));
        }
    }
    Ok(quantile(&mut samples, 500))
}

fn milliseconds(ns: u64) -> f64 {
    ns as f64 / 1e6
}

fn measure(runtime: &Runtime, payload: &Payload, arguments: &Arguments, floor: f64) -> Result<Vec<Row>, Failure> {
    let count = arguments.count as usize;
    let parallel = arguments.parallel as usize;
    let run_containers = |what: &str, count, parallel| {
        let id = format!("{}-{what}", payload.name.replace(' ', "-"));
        run_containers(runtime, &payload.tree, &payload.words(), &id, count, parallel)
    };
    run_containers("warm", WARM_UP, parallel)?;
    let before_us = cpu_us(runtime)?;
    let row = run_containers("row", count, 1)?;
    let cpu_ms = (cpu_us(runtime)? - before_us) as f64 / 1e3 / count as f64;
    let burst = run_containers("burst", count, parallel)?;
    let mut launched: Vec<_> = row.samples.iter().map(|sample| milliseconds(sample.launched_ns)).collect();
    let mut cleaned = cleaned_ms(&row);
    let (median, p99) = (quantile(&mut cleaned, 500), quantile(&mut cleaned, 990));
    let mut rows = vec![
        Row::new("plain process, median", payload.plain, "ms"),
        Row::new("order to exec, in a row, median", quantile(&mut launched, 500), "ms"),
        Row::new("order to cleaned up, in a row, median", median, "ms").at_most_times(
            "kernel floor",
            floor,
            payload.bars.cleaned,
        ),
        Row::new("order to cleaned up, in a row, median beside the floor", median, "ms").beside("kernel floor", floor),
        Row::new("order to cleaned up, in a row, p99", p99, "ms").at_most_times("median", median, P99_OF_MEDIAN),
        Row::new(format!("containers, {parallel} at once"), per_second(&burst), "1/s").at_least_times(
            "kernel floor, in a row",
            1e3 / floor,
            payload.bars.rate,
        ),
    ];
    rows.extend(compare_with_crun(payload, arguments, median)?);
    // The kernel counts in hundredths of a second and may miss a few containers.
    if cpu_ms > 0.0 {
        rows.push(Row::new("CPU of the whole machine, per container in a row", cpu_ms, "ms"));
    }
    if arguments.moments {
        rows.extend(moments(&row));
    }
    Ok(rows.into_iter().map(|row| Row { name: format!("{}: {}", payload.name, row.name), ..row }).collect())
}

/// Runs containers that write a file, so that their roots cannot be reused.
fn measure_writing(runtime: &Runtime, tree: &Path, count: usize, parallel: usize) -> Result<[Row; 2], Failure> {
    let words = ["/bin/payload", "write"];
    run_containers(runtime, tree, &words, "write-warm", WARM_UP, parallel)?;
    let row = run_containers(runtime, tree, &words, "write-row", count, 1)?;
    let burst = run_containers(runtime, tree, &words, "write-burst", count, parallel)?;
    let mut cleaned = cleaned_ms(&row);
    let name = |what: &str| format!("tiny, each writes a file: {what}");
    Ok([
        Row::new(name("order to cleaned up, in a row, median"), quantile(&mut cleaned, 500), "ms"),
        Row::new(name(&format!("containers, by {parallel}")), per_second(&burst), "1/s"),
    ])
}

fn cleaned_ms(run: &LaunchRun) -> Vec<f64> {
    run.samples.iter().map(|sample| milliseconds(sample.cleaned_ns)).collect()
}

fn per_second(run: &LaunchRun) -> f64 {
    run.samples.len() as f64 / (run.wall_ns as f64 / 1e9)
}

/// Runs the same program with crun, or returns rows that say why this is not possible.
fn compare_with_crun(payload: &Payload, arguments: &Arguments, cleaned: f64) -> Result<Vec<Row>, Failure> {
    let names = [
        "order to cleaned up, in a row, median beside crun run",
        "bellows oci run, the process's start included, mean",
    ];
    let missing =
        |name: &str, why: &str| Row::new(format!("{name}: not measured: {}", why.replace('\n', " / ")), f64::NAN, "ms");
    let means = match crun::means(&payload.tree, &payload.words(), arguments.count.min(200)) {
        Ok(Some(means)) => means,
        Ok(None) => return Ok(names.map(|name| missing(name, "crun is not installed")).into()),
        Err(failure) => return Ok(names.map(|name| missing(name, &failure.to_string())).into()),
    };
    let crun = "crun run, mean";
    let ours = match means.ours {
        Ok(ms) => Row::new(names[1], ms, "ms").at_most_times(crun, means.crun, OCI_OF_CRUN),
        Err(failure) => missing(names[1], &failure.to_string()),
    };
    Ok(vec![Row::new(names[0], cleaned, "ms").at_most_times(crun, means.crun, OF_CRUN), ours])
}

/// Returns the CPU time of the whole machine.
fn cpu_us(runtime: &Runtime) -> Result<u64, Failure> {
    runtime.node_usage().map(|usage| usage.cpu_us).map_err(|error| Failure::from_error(&error))
}

fn run_containers(
    runtime: &Runtime,
    tree: &Path,
    words: &[&str],
    id: &str,
    count: usize,
    parallel: usize,
) -> Result<LaunchRun, Failure> {
    let id = ContainerId::new(id).map_err(|error| Failure::from_error(&error))?;
    let spec = ContainerSpec::new(id, tree, words);
    let run = bench::launch(runtime, &spec, count, parallel).map_err(|error| Failure::from_error(&error))?;
    match run.samples.iter().find(|sample| sample.exit != ContainerExit::Code(0)) {
        None => Ok(run),
        Some(sample) => {
            Err(Failure::failed(format!("a container of {words:?} ended with {:?} instead of code 0", sample.exit)))
        }
    }
}

/// Returns the median time of each step after the request, with the mean duration of the step. The means add up to the
/// last row.
fn moments(run: &LaunchRun) -> Vec<Row> {
    let mut all: BTreeMap<&str, (Vec<f64>, f64)> = BTreeMap::new();
    for sample in &run.samples {
        let mut before_ns = 0;
        for (moment, at_ns) in &sample.timings.phases_ns {
            let (times, steps) = all.entry(moment).or_default();
            times.push(milliseconds(*at_ns));
            *steps += milliseconds(at_ns.saturating_sub(before_ns));
            before_ns = *at_ns;
        }
    }
    let count = run.samples.len().max(1) as f64;
    let total = all.values().map(|(_, steps)| steps).sum::<f64>() / count;
    let beside = |name: &str, value| Some(Reference { name: name.to_owned(), value });
    let mut rows: Vec<Row> = all
        .into_iter()
        .map(|(moment, (mut times, steps))| Row {
            reference: beside("this step, mean", steps / count),
            ..Row::new(format!("after the order, {moment}"), quantile(&mut times, 500), "ms")
        })
        .collect();
    rows.sort_by(|a, b| a.value.total_cmp(&b.value));
    let cleaned = cleaned_ms(run).iter().sum::<f64>() / count;
    let sum = Row::new("order to cleaned up, in a row, mean", cleaned, "ms");
    rows.push(Row { reference: beside("all steps above", total), ..sum });
    rows
}
