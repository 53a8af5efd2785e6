//! A temporary folder, a small image and a runtime configuration for benchmarks.

use std::path::{Path, PathBuf};

use bellows_cli::execution;
use bellows_cli::failure::Failure;
use bellows_runtime::handle::Ipv4Subnet;
use bellows_runtime::{RuntimeConfig, bench};
use tempfile::TempDir;

pub fn folder() -> Result<TempDir, Failure> {
    let folder = tempfile::Builder::new().prefix("bellows-bench-").tempdir();
    folder.map_err(|error| Failure::failed(format!("cannot create a temporary folder: {error}")))
}

/// Creates an image with a single static program.
pub fn tiny_image(folder: &Path) -> Result<PathBuf, Failure> {
    bench::tiny_image(folder).map_err(|error| Failure::failed(format!("cannot create the test image: {error}")))
}

/// Returns the configuration of a runtime whose containers get addresses in `range`.
pub fn config(folder: &Path, range: &str) -> RuntimeConfig {
    let subnet: Ipv4Subnet = range.parse().expect("the subnet is valid");
    let cgroup = format!("bellows-bench-{}", std::process::id());
    RuntimeConfig::new(folder.join("runtime"), cgroup, subnet, execution::launcher())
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
