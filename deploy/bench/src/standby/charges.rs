//! Reads the memory of replicas from their cgroups, so that the figures do not depend on what Bellows reports.

use std::fs;
use std::path::{Path, PathBuf};

use bellows_cli::failure::Failure;

use super::swap::{self, read};
use crate::cgroups;

/// The directory of a container in the memory hierarchy.
#[derive(Debug, Clone)]
pub struct MemoryCgroup(PathBuf);

impl MemoryCgroup {
    /// Returns the cgroups below that of a node, including empty ones.
    pub fn all(node: &str) -> Result<Vec<Self>, Failure> {
        let top = cgroups::everywhere(node).into_iter().find(|path| path.join("memory.stat").exists());
        let top = top.ok_or_else(|| Failure::failed(format!("no cgroup hierarchy has the memory of {node}")))?;
        let entries = fs::read_dir(top)?.collect::<Result<Vec<_>, _>>()?;
        Ok(entries.iter().map(fs::DirEntry::path).filter(|path| path.is_dir()).map(Self).collect())
    }

    /// Returns the cgroups of an app's replicas. It swaps in the page with each one's environment.
    pub fn of_app(node: &str, app: &str) -> Result<Vec<Self>, Failure> {
        Ok(Self::all(node)?.into_iter().filter(|cgroup| cgroup.app().is_some_and(|name| name == app)).collect())
    }

    /// Returns the lowest process id, or `None` if the cgroup is empty or was removed.
    pub fn first_process(&self) -> Option<u32> {
        self.processes().into_iter().min()
    }

    /// Returns `None` if no program of an app runs in it. Processes may exit at any moment.
    pub fn app(&self) -> Option<String> {
        self.processes().into_iter().find_map(|pid| {
            let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
            let name = environment.split(|byte| *byte == 0).find_map(|pair| pair.strip_prefix(b"BELLOWS_APP="))?;
            Some(String::from_utf8_lossy(name).into_owned())
        })
    }

    fn processes(&self) -> Vec<u32> {
        let list = fs::read_to_string(self.0.join("cgroup.procs")).unwrap_or_default();
        list.lines().filter_map(|pid| pid.parse().ok()).collect()
    }

    /// Returns its charge and its share of zram in MB. The charge includes swap cache and kernel memory.
    pub fn megabytes(&self) -> Result<f64, Failure> {
        let charge = self.number(if self.is_v2() { "memory.current" } else { "memory.usage_in_bytes" })?;
        let zram_cost = swap::zram_cost()?;
        let zram = if zram_cost > 0.0 { self.swapped_bytes()? as f64 * zram_cost } else { 0.0 };
        Ok((charge as f64 + zram) / 1e6)
    }

    fn swapped_bytes(&self) -> Result<u64, Failure> {
        if self.is_v2() {
            return self.number("memory.swap.current");
        }
        // Version 1 does not count a page as swapped while it is in the swap cache. Older kernels lack that key.
        let cached = keyed(&read(&self.0.join("memory.stat"))?, "swapcached").unwrap_or(0);
        Ok(self.value("memory.stat", "swap")? + cached)
    }

    pub fn oom_kills(&self) -> Result<u64, Failure> {
        self.value(if self.is_v2() { "memory.events" } else { "memory.oom_control" }, "oom_kill")
    }

    fn is_v2(&self) -> bool {
        self.0.join("memory.current").exists()
    }

    fn number(&self, file: &str) -> Result<u64, Failure> {
        let path = self.0.join(file);
        read(&path)?.trim().parse().map_err(|_| lacks(&path, "number"))
    }

    fn value(&self, file: &str, key: &str) -> Result<u64, Failure> {
        let path = self.0.join(file);
        keyed(&read(&path)?, key).ok_or_else(|| lacks(&path, key))
    }
}

fn keyed(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse().ok())
}

fn lacks(path: &Path, what: &str) -> Failure {
    Failure::failed(format!("{} has no {what}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(files: &[(&str, &str)], swapped_bytes: u64, oom_kills: u64) {
        let folder = tempfile::tempdir().expect("a temporary folder");
        for (name, text) in files {
            fs::write(folder.path().join(name), text).expect("writable");
        }
        let cgroup = MemoryCgroup(folder.path().to_owned());
        assert_eq!(cgroup.swapped_bytes().ok(), Some(swapped_bytes));
        assert_eq!(cgroup.oom_kills().ok(), Some(oom_kills));
    }

    #[test]
    fn both_cgroup_versions_are_read() {
        let control = "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n";
        check(&[("memory.stat", "swapcached 4\nswap 8\n"), ("memory.oom_control", control)], 12, 2);
        check(&[("memory.current", "1\n"), ("memory.swap.current", "8\n"), ("memory.events", "oom_kill 3\n")], 8, 3);
    }
}
