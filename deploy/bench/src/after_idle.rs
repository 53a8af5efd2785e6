//! Measures launches after the node was idle: the time until the program is executed and until its first byte is in
//! the log.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_runtime::{ContainerId, ContainerSpec, Runtime};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};

use super::rows::{Row, quantile};

/// After this long caches are cold, CPUs sleep, and the kernel has left the state in which it moves processes between
/// cgroups quickly.
const IDLE: Duration = Duration::from_millis(200);

/// Targets for the first byte in multiples of the kernel floor: median and p99.
const BARS: [f64; 2] = [2.0, 5.0];

#[expect(clippy::disallowed_methods, reason = "the benchmark needs an idle node")]
pub fn after_idleness(runtime: &Runtime, tree: &Path, count: usize, floor_ms: f64) -> Result<Vec<Row>, Failure> {
    let (mut executed, mut spoken) = (Vec::with_capacity(count), Vec::with_capacity(count));
    for number in 0..count {
        std::thread::sleep(IDLE);
        let (exec_ms, byte_ms) = first_byte(runtime, tree, number)?;
        executed.push(exec_ms);
        spoken.push(byte_ms);
    }
    let name = |what: &str| format!("tiny: {what} after {} ms of idleness", IDLE.as_millis());
    Ok(vec![
        Row::new(name("order to exec, median,"), quantile(&mut executed, 500), "ms"),
        Row::new(name("order to first byte in its log, median,"), quantile(&mut spoken, 500), "ms").at_most_times(
            "kernel floor",
            floor_ms,
            BARS[0],
        ),
        Row::new(name("order to first byte in its log, p99,"), quantile(&mut spoken, 990), "ms").at_most_times(
            "kernel floor",
            floor_ms,
            BARS[1],
        ),
    ])
}

/// Returns the milliseconds until the program was executed and until its output was in the log, behind a pipe and the
/// init.
fn first_byte(runtime: &Runtime, tree: &Path, number: usize) -> Result<(f64, f64), Failure> {
    let spec = spec(&format!("idle-{number}"), tree, &["/bin/payload", "print", "1"])?;
    let began = Instant::now();
    runtime.launch(&spec).map_err(|error| Failure::from_error(&error))?;
    let exec_ms = began.elapsed().as_secs_f64() * 1e3;
    let log = runtime.log(&spec.id).map_err(|error| Failure::from_error(&error))?;
    let failed = |error| Failure::failed(format!("cannot wait for output in {}: {error}", log.newer.display()));
    let watch = wait_for_line(&log.newer).map_err(failed)?;
    let byte_ms = began.elapsed().as_secs_f64() * 1e3;
    drop(watch);
    reap_and_forget(runtime, &spec.id)?;
    Ok((exec_ms, byte_ms))
}

/// Waits for a line after the header of the log. Returns the watch, because closing it takes the kernel milliseconds.
fn wait_for_line(log: &Path) -> std::io::Result<Inotify> {
    let inotify = Inotify::init(InitFlags::IN_CLOEXEC)?;
    inotify.add_watch(log, AddWatchFlags::IN_MODIFY)?;
    while fs::read(log)?.iter().filter(|byte| **byte == b'\n').count() < 2 {
        inotify.read_events()?;
    }
    Ok(inotify)
}

/// Runs one container and returns the milliseconds until its program was executed.
pub fn one(runtime: &Runtime, tree: &Path, number: usize) -> Result<f64, Failure> {
    let spec = spec(&format!("once-{number}"), tree, &["/bin/payload", "exit", "0"])?;
    let began = Instant::now();
    runtime.launch(&spec).map_err(|error| Failure::from_error(&error))?;
    let ms = began.elapsed().as_secs_f64() * 1e3;
    reap_and_forget(runtime, &spec.id)?;
    Ok(ms)
}

/// Kills a container and removes everything that belongs to it.
pub fn end(runtime: &Runtime, id: &ContainerId) -> Result<(), Failure> {
    runtime.kill(id).map_err(|error| Failure::from_error(&error))?;
    reap_and_forget(runtime, id)
}

fn reap_and_forget(runtime: &Runtime, id: &ContainerId) -> Result<(), Failure> {
    runtime.reap(id).map_err(|error| Failure::from_error(&error))?;
    runtime.forget(id).map_err(|error| Failure::from_error(&error))
}

pub fn spec(name: &str, tree: &Path, args: &[&str]) -> Result<ContainerSpec, Failure> {
    let id = ContainerId::new(name).map_err(|error| Failure::from_error(&error))?;
    Ok(ContainerSpec::new(id, tree, args))
}
