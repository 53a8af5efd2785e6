//! Reads the memory use of processes and of the kernel.

use std::{fs, io};

use bellows_cli::failure::Failure;
use rustix::io::Errno;

/// The parts of the kernel's memory that grow with containers.
const KERNEL: [&str; 4] = ["Slab", "KernelStack", "PageTables", "Percpu"];

/// Returns the proportional set size: shared pages are divided among their users.
pub fn pss_kib(pid: u32) -> Result<f64, Failure> {
    value(&mapped(pid), "Pss")
}

/// Returns the sum for these processes. Skips those that have ended since they were listed.
pub fn pss_of_kib(pids: impl IntoIterator<Item = u32>) -> Result<f64, Failure> {
    // The file of a zombie exists but cannot be read.
    let is_gone = |error: &io::Error| matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::SRCH));
    let held = |pid: u32| {
        let file = mapped(pid);
        match fs::read_to_string(&file) {
            Err(error) if is_gone(&error) => Ok(0.0),
            read => number(&file, read, "Pss"),
        }
    };
    pids.into_iter().map(held).sum()
}

fn mapped(pid: u32) -> String {
    format!("/proc/{pid}/smaps_rollup")
}

/// Returns the resident set size, which includes shared pages in full.
pub fn rss_kib(pid: u32) -> Result<f64, Failure> {
    value(&format!("/proc/{pid}/status"), "VmRSS")
}

/// Returns the highest resident set size since the process started.
pub fn peak_rss_kib(pid: u32) -> Result<f64, Failure> {
    value(&format!("/proc/{pid}/status"), "VmHWM")
}

#[derive(Debug)]
pub struct Kernel {
    kib: f64,
}

impl Kernel {
    pub fn read() -> Result<Self, Failure> {
        let kib = KERNEL.iter().map(|name| value("/proc/meminfo", name)).sum::<Result<f64, Failure>>()?;
        Ok(Self { kib })
    }

    /// Returns the growth for each of `count` containers, or `None` when other processes released more memory
    /// meanwhile.
    pub fn grown_kib(&self, later: &Self, count: usize) -> Option<f64> {
        Some((later.kib - self.kib) / count.max(1) as f64).filter(|kib| *kib > 0.0)
    }
}

/// Returns the number in the line `NAME: N kB`.
fn value(file: &str, name: &str) -> Result<f64, Failure> {
    number(file, fs::read_to_string(file), name)
}

fn number(file: &str, read: io::Result<String>, name: &str) -> Result<f64, Failure> {
    let text = read.map_err(|error| Failure::failed(format!("cannot read {file}: {error}")))?;
    find(&text, name).ok_or_else(|| Failure::failed(format!("{file} has no line `{name}: N kB`")))
}

fn find(text: &str, name: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    rest.trim().strip_suffix("kB")?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_found_by_their_whole_name() {
        let text = "Pss_Dirty:     8 kB\nPss:          12 kB\nbroken: x kB\n";
        assert_eq!(find(text, "Pss"), Some(12.0));
        assert_eq!(find(text, "broken"), None);
        assert_eq!(find(text, "Ps"), None);
    }

    #[test]
    fn this_process_and_the_kernel_hold_some() {
        assert!(rss_kib(std::process::id()).expect("Linux has it") > 100.0);
        let beyond_all = u32::try_from(i32::MAX).expect("positive");
        assert!(pss_of_kib([std::process::id(), beyond_all]).expect("one of them lives") > 100.0);
        assert!(pss_kib(beyond_all).is_err(), "the process does not exist");
        let kernel = Kernel::read().expect("Linux has it");
        assert!(kernel.kib > 1000.0 && kernel.grown_kib(&Kernel { kib: kernel.kib + 10.0 }, 5) == Some(2.0));
        assert_eq!(kernel.grown_kib(&Kernel { kib: kernel.kib - 1.0 }, 5), None);
    }
}
