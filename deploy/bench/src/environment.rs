//! A temporary folder, a small image and a runtime configuration for benchmarks.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_runtime::handle::Ipv4Subnet;
use bellows_runtime::handle::LauncherCommand;
use bellows_runtime::{RuntimeConfig, bench};
use nix::net::if_::if_nameindex;
use tempfile::TempDir;

use super::rows::quantile;

pub fn folder() -> Result<TempDir, Failure> {
    let folder = tempfile::Builder::new().prefix("bellows-bench-").tempdir();
    folder.map_err(|error| Failure::failed(format!("cannot create a temporary folder: {error}")))
}

pub fn this_executable() -> Result<PathBuf, Failure> {
    std::env::current_exe().map_err(|error| Failure::failed(format!("cannot find this executable's path: {error}")))
}

/// Returns the median milliseconds of the kernel's minimum for one container. Targets are multiples of it, so that they hold on any machine.
///
/// Call it while this process has a single thread.
pub fn kernel_floor_ms(count: usize) -> Result<f64, Failure> {
    let samples = bench::floor(folder()?.path(), count);
    let samples = samples.map_err(|error| Failure::failed(format!("cannot measure the kernel's minimum: {error}")))?;
    Ok(quantile(&mut samples.into_iter().map(|ns| ns as f64 / 1e6).collect::<Vec<_>>(), 500))
}

/// Waits until the kernel has deleted the links of an ended cluster. Until then it holds the lock that every new link needs.
///
/// Gives up after a minute, because the links may belong to a cluster that still runs.
pub async fn wait_until_links_are_gone(prefixes: &[&str]) -> Result<(), Failure> {
    let deadline = Instant::now() + Duration::from_secs(60);
    while Instant::now() < deadline {
        let links = if_nameindex().map_err(|error| Failure::failed(format!("cannot list the links: {error}")))?;
        let is_ours = |name: &[u8]| prefixes.iter().any(|prefix| name.starts_with(prefix.as_bytes()));
        if !links.iter().any(|link| is_ours(link.name().to_bytes())) {
            break;
        }
        drop(links);
        // The kernel deletes them in the background.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Creates an image with a single static program.
pub fn tiny_image(folder: &Path) -> Result<PathBuf, Failure> {
    bench::tiny_image(folder).map_err(|error| Failure::failed(format!("cannot create the test image: {error}")))
}

/// Returns the configuration of a runtime whose containers get addresses in `range`.
pub fn config(folder: &Path, range: &str) -> RuntimeConfig {
    let subnet: Ipv4Subnet = range.parse().expect("the subnet is valid");
    let cgroup = format!("bellows-bench-{}", std::process::id());
    RuntimeConfig::new(folder.join("runtime"), cgroup, subnet, LauncherCommand::of_this_executable())
}

/// Finds a program in PATH and in the system folders that are not in an ordinary user's PATH.
pub fn program(name: &str) -> Option<PathBuf> {
    let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    path.split(':').map(|folder| Path::new(folder).join(name)).find(|file| file.is_file())
}

/// Runs a program that must succeed.
pub fn run(command: &mut std::process::Command) -> Result<(), Failure> {
    let cause = match command.output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::failed(format!("{command:?} failed: {cause}")))
}

/// Checks the value of `--beside`.
pub fn check_other_executable(other: &Path) -> Result<(), Failure> {
    run(std::process::Command::new(other).arg("--version"))
        .map_err(|failure| failure.hint("give --beside the path of a `bellows` executable"))
}
