//! Types that describe containers and the node.

use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::spec::ContainerId;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerExit {
    /// The program exited with this code.
    Code(i32),
    /// A signal ended the program.
    Signal(i32),
    /// The kernel killed it for exceeding its memory limit.
    OutOfMemory,
    /// The cause is lost: the machine was restarted or the init itself was killed.
    Unknown,
}

/// A container whose program has been executed.
#[derive(Debug)]
pub struct RunningContainer {
    pub id: ContainerId,
    /// Process id of its init on the host.
    pub pid: u32,
    /// Readable when the container has ended. Then call [`crate::Runtime::reap`].
    pub pidfd: OwnedFd,
    /// The container's IP address.
    pub address: Ipv4Addr,
    /// When the program was executed.
    pub started_unix_ms: u64,
    /// Duration of the launch's phases.
    pub timings: LaunchTimings,
}

/// How far a launch had come at which time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct LaunchTimings {
    /// Name of the phase, and nanoseconds from the call of [`crate::Runtime::launch`] to its end.
    pub phases_ns: Vec<(&'static str, u64)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedContainer {
    pub id: ContainerId,
    pub exit: ContainerExit,
    pub started_unix_ms: u64,
    /// As recorded by the init, else the time of reaping.
    pub ended_unix_ms: u64,
}

/// A container that an earlier runtime with the same state directory had started.
#[derive(Debug)]
pub enum AdoptedContainer {
    /// It still runs.
    Running(RunningContainer),
    /// It has ended.
    Ended(EndedContainer),
    /// It still runs, but could not be taken over.
    Unmanaged(UnmanagedContainer),
}

/// A running container whose record is unusable, so that not even its id is certain. It keeps its user ids, address, cgroup and files.
/// Only [`crate::Runtime::shutdown`] stops it.
#[derive(Debug)]
pub struct UnmanagedContainer {
    /// Process id of its init on the host.
    pub pid: u32,
    /// Readable when the container has ended.
    pub pidfd: OwnedFd,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// CPU time since the container's start.
    pub cpu_us: u64,
    /// Memory charged to its cgroup.
    pub memory_bytes: u64,
    /// Processes and threads, including its init.
    pub processes: u64,
    /// Established TCP connections in its network namespace. A connection made by [`crate::Runtime::dial`] counts at both ends.
    pub connections: u64,
    /// Open connections from outside its network namespace to a port that it listens on.
    pub incoming_connections: u64,
    /// Time since data last moved on an outgoing connection, or on an incoming one that it only reads from. `None` without those.
    pub silent_ms: Option<u64>,
    /// Total length of the scheduler periods in which its cgroup reached the CPU limit. Earlier containers of the cgroup count too.
    pub throttled_us: u64,
    /// Whether a process holds the busy mark, `/dev/bellows/busy`, open for writing.
    pub busy_mark: bool,
    /// Processes that the kernel has killed for lack of memory.
    pub oom_kills: u64,
    /// Whether the runtime has frozen it.
    pub frozen: bool,
    /// Its estimated share of zram's memory, which `memory_bytes` does not include. Zero while it may not swap.
    pub compressed_bytes: u64,
    /// The part of `memory_bytes` that the kernel cannot drop. Not measured for a small container within its reservation, because that takes long.
    #[serde(default)]
    pub anonymous_bytes: Option<u64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    pub usage: Usage,
    /// `None` where the kernel does not report it.
    pub memory_peak_bytes: Option<u64>,
    /// Bytes read from block devices by all its processes, including exited ones.
    pub read_bytes: u64,
    /// Bytes written to block devices. Data that was deleted before it was written does not count.
    pub written_bytes: u64,
    /// Bytes received by its network namespace, including headers and loopback. An earlier container of the tenant may have used the same one.
    pub received_bytes: u64,
    /// Bytes sent by its network namespace, counted alike.
    pub sent_bytes: u64,
    /// Whether all its processes are frozen.
    pub frozen: bool,
}

/// How much of a container's writable layer is used. The totals leave out what the file system needs for itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WritableLayerUsage {
    pub used_bytes: u64,
    pub total_bytes: u64,
    pub used_inodes: u64,
    pub total_inodes: u64,
    /// Free bytes that writes may not use.
    pub withheld_bytes: u64,
}

impl WritableLayerUsage {
    /// Takes the fields of `struct statfs` from `f_bsize` to `f_ffree`.
    pub(super) fn from_statfs([block_bytes, blocks, free, available, inodes, free_inodes]: [u64; 6]) -> Self {
        let used = blocks.saturating_sub(free);
        Self {
            used_bytes: used.saturating_mul(block_bytes),
            total_bytes: used.saturating_add(available).saturating_mul(block_bytes),
            used_inodes: inodes.saturating_sub(free_inodes),
            total_inodes: inodes,
            withheld_bytes: free.saturating_sub(available).saturating_mul(block_bytes),
        }
    }

    /// Returns the used share of the bytes or of the inodes, whichever is higher.
    pub fn used_percent(&self) -> u64 {
        let percent = |used: u64, total: u64| used.saturating_mul(100) / total.max(1);
        percent(self.used_bytes, self.total_bytes).max(percent(self.used_inodes, self.total_inodes))
    }

    /// Returns whether the disk has less room than the layer. ext4 itself withholds 16 MiB at most.
    pub fn is_limited_by_disk(&self) -> bool {
        self.withheld_bytes > 16 << 20
    }

    /// Returns whether writes fail or are about to.
    pub fn is_full(&self) -> bool {
        /// ext4 refuses a write unless a whole folio of the page cache fits.
        const MAX_FOLIO_BYTES: u64 = 2 << 20;
        let free_bytes = self.total_bytes.saturating_sub(self.used_bytes);
        self.used_percent() >= 99 || free_bytes < MAX_FOLIO_BYTES.min(self.total_bytes / 4)
    }
}

/// Share of time in which some task waited for a resource, averaged over 10 s.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pressure {
    pub cpu_permille: u32,
    pub memory_permille: u32,
    pub io_permille: u32,
}

/// What the node uses and what it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineUsage {
    /// CPU time since the node's cgroup was made; without a configured capacity, of the whole machine since boot.
    pub cpu_us: u64,
    /// With a configured capacity: the mean time for which each CPU of the whole machine has been busy since boot.
    pub machine_busy_us: Option<u64>,
    /// Memory in use.
    pub memory_bytes: u64,
    /// Usable CPUs in thousandths.
    pub capacity_cpu_milli: u64,
    /// Usable memory.
    pub capacity_memory_bytes: u64,
    /// Pressure stall information of the machine, where the kernel offers it.
    pub pressure: Option<Pressure>,
    /// Prepared slots. They hold file descriptors that the next containers will use.
    pub idle_slots: usize,
}

/// Paths of a container's log. Each line is `UNIX_MS STREAM TAG TEXT`: stream `stdout` or `stderr`; tag `F` for a complete line, `P` for a
/// part that the next line of the same stream continues (a line over 4 KiB, or unfinished for a while). The first line of each file begins
/// with `#` and gives its position in the log. `LogReader` reads both files while they are written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFiles {
    /// May be empty.
    pub older: PathBuf,
    pub newer: PathBuf,
    /// How often the two files changed roles.
    pub rotations: u64,
    /// Bytes of output that could not be written, for example because the disk was full.
    pub lost_bytes: u64,
}

/// What a process needs to carry the traffic of a container.
#[derive(Debug)]
pub struct NetworkAccess {
    /// A later container may get the same namespace and address.
    pub namespace: OwnedFd,
    /// A pidfd. The namespace is not reused before it is readable.
    pub init: OwnedFd,
    /// Absent if the container cannot call other apps.
    pub calls: Option<crate::net::CallSockets>,
}
