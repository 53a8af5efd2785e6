//! Causes real load on a host with processes in its cgroup that use CPU or hold memory.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use super::local_cluster::{self, Local};

/// Kills its processes when dropped.
#[derive(Debug)]
pub struct Burn {
    child: Child,
    group: Option<PathBuf>,
}

impl Burn {
    /// Uses this much CPU: an endless loop with a CPU quota. Must be less than the host has, or its agent gets none.
    pub fn cpu(local: &Local, host: &str, milli: u64) -> Self {
        let group = directory(local, host, "cpu").join("burn");
        fs::create_dir(&group).unwrap_or_else(|e| panic!("{}: {e}", group.display()));
        let quota_us = milli * 100;
        let limited = if group.join("cpu.max").exists() {
            fs::write(group.join("cpu.max"), format!("{quota_us} 100000"))
        } else {
            fs::write(group.join("cpu.cfs_quota_us"), quota_us.to_string())
        };
        limited.unwrap_or_else(|e| panic!("cannot set a quota for {}: {e}", group.display()));
        favour(&group);
        favour(&directory(local, host, "cpu"));
        let script = format!("echo $$ > {}/cgroup.procs && while :; do :; done", group.display());
        Self { child: start(local, host, &script), group: Some(group) }
    }

    /// Holds this much memory: `tail` must keep all input, because it ends only with the test.
    pub fn memory(local: &Local, host: &str, mebibytes: u64) -> Self {
        let script = format!("head -c {mebibytes}M /dev/zero | tail -c {mebibytes}M | sleep 100000");
        Self { child: start(local, host, &script), group: None }
    }
}

impl Drop for Burn {
    fn drop(&mut self) {
        let group = Pid::from_raw(self.child.id().try_into().expect("process ids are small"));
        let _ = killpg(group, Signal::SIGKILL);
        let _ = self.child.wait();
        // Fails when the host and its cgroup are gone already.
        let _ = self.group.as_ref().map(fs::remove_dir);
    }
}

fn start(local: &Local, host: &str, script: &str) -> Child {
    let mut command = local_cluster::command(&local.name, "exec", &[host, "--", "sh", "-c", script]);
    // In a process group of its own, so that the whole pipeline can be killed.
    command.process_group(0).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("the executable was built")
}

/// Returns a host's cgroup in the hierarchy of this controller.
pub fn directory(local: &Local, host: &str, controller: &str) -> PathBuf {
    hierarchy(controller).join(format!("bellows-local-{}/{host}", &*local.name))
}

fn hierarchy(controller: &str) -> PathBuf {
    let root = PathBuf::from("/sys/fs/cgroup");
    if root.join("cgroup.controllers").exists() {
        return root;
    }
    let all = fs::read_dir(&root).into_iter().flatten().flatten().map(|entry| entry.path());
    let named = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.to_string_lossy().split(',').any(|part| part == controller))
    };
    all.into_iter().find(named).unwrap_or_else(|| panic!("no hierarchy of {controller}"))
}

/// Raises the CPU weight of the cluster. By default all its hosts together weigh as much as one process beside them.
pub fn favour_cluster(name: &str) {
    favour(&hierarchy("cpu").join(format!("bellows-local-{name}")));
}

fn favour(group: &Path) {
    let weighed = if group.join("cpu.weight").exists() {
        fs::write(group.join("cpu.weight"), "10000")
    } else {
        fs::write(group.join("cpu.shares"), "100000")
    };
    weighed.unwrap_or_else(|e| panic!("cannot set the weight of {}: {e}", group.display()));
}

/// Returns the memory of a host's processes from the kernel's counters. Caches are left out, because agents count them as free.
pub fn memory_bytes(local: &Local, host: &str) -> u64 {
    let path = directory(local, host, "memory").join("memory.stat");
    let stat = fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let counter =
        |key: &str| stat.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse::<u64>().ok());
    let sum = |keys: &[&str]| keys.iter().map(|key| counter(key)).sum::<Option<u64>>();
    let v1 = sum(&["total_rss", "total_shmem"]);
    let v2 = sum(&["anon", "shmem", "pagetables", "slab_unreclaimable"]);
    v1.or(v2).unwrap_or_else(|| panic!("no counters in {}: {stat}", path.display()))
}
