//! Reads the CPU time of cgroups.

use std::fs;
use std::path::{Path, PathBuf};

use bellows_cli::failure::Failure;

const ROOT: &str = "/sys/fs/cgroup";

/// Returns the CPU time of all its processes in user code and in the kernel.
pub fn cpu_seconds(name: &str) -> Result<f64, Failure> {
    let found = everywhere(name).iter().find_map(|path| v1(path).or_else(|| v2(path)));
    found.ok_or_else(|| Failure::failed(format!("no cgroup hierarchy has the CPU time of {name}")))
}

fn v1(path: &Path) -> Option<f64> {
    let nanoseconds: f64 = fs::read_to_string(path.join("cpuacct.usage")).ok()?.trim().parse().ok()?;
    Some(nanoseconds / 1e9)
}

fn v2(path: &Path) -> Option<f64> {
    let text = fs::read_to_string(path.join("cpu.stat")).ok()?;
    let microseconds: f64 = text.lines().find_map(|line| line.strip_prefix("usage_usec "))?.parse().ok()?;
    Some(microseconds / 1e6)
}

/// Returns its path in the only hierarchy (v2), or in each hierarchy (v1).
pub fn everywhere(name: &str) -> Vec<PathBuf> {
    let below = fs::read_dir(ROOT).into_iter().flatten().flatten().map(|entry| entry.path());
    let roots = std::iter::once(PathBuf::from(ROOT)).chain(below);
    roots.map(|root| root.join(name)).filter(|path| path.join("cgroup.procs").exists()).collect()
}
