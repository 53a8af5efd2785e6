//! Swap and reclaim of one container's memory, in both cgroup versions.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};

use super::CgroupError;
use super::tree::{self, ControlFile};

const SWAPPINESS: &str = "memory.swappiness";
/// Limits memory and swap together. It must never be below the memory limit.
const MEMORY_AND_SWAP_LIMIT: &str = "memory.memsw.limit_in_bytes";
const SWAP_MAX: &str = "memory.swap.max";

/// What one step requests with v2. Linux 6.1 checks for signals only after it has reclaimed that much.
const STEP_BYTES: u64 = 2 << 20;

/// The directory with a container's memory controller. It can be used without the lock of the container's slot.
#[derive(Debug, Clone)]
pub enum MemoryController {
    V1(PathBuf),
    V2(PathBuf),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SwapUsage {
    /// Space in swap areas.
    pub bytes: u64,
    /// The part of `bytes` that is in memory too.
    pub cached_bytes: u64,
}

impl MemoryController {
    fn file(&self, name: &str) -> PathBuf {
        let (Self::V1(dir) | Self::V2(dir)) = self;
        dir.join(name)
    }

    /// Allows as much swap as the memory limit, so that a leak cannot fill the machine's swap.
    pub(super) fn allow_swap(&self) -> Result<(), CgroupError> {
        match self {
            Self::V1(_) => {
                let limit = ControlFile::reading(self.file("memory.limit_in_bytes"))?.number()?;
                tree::write_if_exists(&self.file(MEMORY_AND_SWAP_LIMIT), &limit.saturating_mul(2).to_string())?;
                tree::write_if_exists(&self.file(SWAPPINESS), "100")
            }
            Self::V2(_) => {
                let limit = ControlFile::reading(self.file("memory.max"))?.text()?;
                tree::write_if_exists(&self.file(SWAP_MAX), limit.trim())
            }
        }
    }

    /// Stops further swapping. Pages in swap stay there until they are used.
    pub(super) fn forbid_swap(&self) -> Result<(), CgroupError> {
        match self {
            Self::V1(_) => {
                tree::write_if_exists(&self.file(SWAPPINESS), "0")?;
                tree::write_if_exists(&self.file(MEMORY_AND_SWAP_LIMIT), "-1")
            }
            Self::V2(_) => tree::write_if_exists(&self.file(SWAP_MAX), "0"),
        }
    }

    /// Returns zeros if the kernel does not account for swap.
    pub fn swap_usage(&self) -> Result<SwapUsage, CgroupError> {
        let current = self.file("memory.swap.current");
        Ok(match self {
            // A page that is read back no longer counts as swap here. The figure `swapcached` only grows with v1.
            Self::V1(_) => SwapUsage { bytes: stat_value(&self.stat()?, "swap"), cached_bytes: 0 },
            Self::V2(_) if tree::exists(&current)? => SwapUsage {
                bytes: ControlFile::reading(current)?.number()?,
                cached_bytes: stat_value(&self.stat()?, "swapcached"),
            },
            Self::V2(_) => SwapUsage { bytes: 0, cached_bytes: 0 },
        })
    }

    /// Returns the memory that the kernel cannot take back without swap: anonymous pages, files in tmpfs, locked pages.
    ///
    /// The kernel's own memory is left out. Most of it caches inodes, and cgroup v1 does not tell that from the rest.
    pub fn anonymous_bytes(&self) -> Result<u64, CgroupError> {
        let stat = self.stat()?;
        Ok(["active_anon", "inactive_anon", "unevictable"].into_iter().map(|key| stat_value(&stat, key)).sum())
    }

    /// Returns whether pages are being written. The kernel can free them only afterwards.
    pub fn is_writing_back(&self) -> Result<bool, CgroupError> {
        let key = if matches!(self, Self::V1(_)) { "writeback" } else { "file_writeback" };
        Ok(stat_value(&self.stat()?, key) > 0)
    }

    fn stat(&self) -> Result<String, CgroupError> {
        ControlFile::reading(self.file("memory.stat"))?.text()
    }

    /// Reclaims some memory. With v1 it returns only when nothing is left or a signal arrives.
    pub fn reclaim_step(&self) -> Result<(), CgroupError> {
        if matches!(self, Self::V1(_)) {
            return request_reclaim(&self.file("memory.force_empty"), "0");
        }
        let request = |value: String| request_reclaim(&self.file("memory.reclaim"), &value);
        // Linux before 6.11 knows only the machine's `vm.swappiness`.
        request(format!("{STEP_BYTES} swappiness=100")).or_else(|_| request(STEP_BYTES.to_string()))
    }
}

/// Writes only once, because a write that a signal has interrupted must not be repeated. Memory that cannot be reclaimed is not an error.
fn request_reclaim(path: &Path, value: &str) -> Result<(), CgroupError> {
    match OpenOptions::new().write(true).open(path).and_then(|mut file| file.write(value.as_bytes())) {
        Err(source) if !matches!(source.raw_os_error(), Some(libc::EINTR | libc::EBUSY | libc::EAGAIN)) => {
            Err(CgroupError::Write { path: path.to_owned(), value: value.to_owned(), source })
        }
        _ => Ok(()),
    }
}

/// Returns zero for a key that this kernel lacks.
fn stat_value(stat: &str, key: &str) -> u64 {
    stat.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse().ok()).unwrap_or(0)
}
