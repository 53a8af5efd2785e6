//! The kernel's limits for this process and this node, as the number of replicas that can still be started. A part of each limit stays
//! reserved, so that the agent can always stop replicas and answer calls.

use std::fs;
use std::io::{ErrorKind, Write};
use std::path::Path;

use bellows_agent_core::input::StartHeadroom;
use bellows_types::report::KernelResource::{self, DiskSpace, FileDescriptors, ProcessIds, TrackedConnections};
use rustix::process::{Resource, getrlimit, setrlimit};

/// Descriptors that the runtime and the agent hold for each replica, on average over a full node: 17, and a connection of the ingress.
///
/// A higher estimate makes the agent refuse the last replicas of a large burst, and they wait seconds for the next attempt.
const DESCRIPTORS_PER_REPLICA: u64 = 18;
/// The part of them that the runtime opens in advance.
const DESCRIPTORS_PER_IDLE_SLOT: u64 = 13;
/// The init, the program and some threads.
const THREADS_PER_REPLICA: u64 = 8;
/// Entries in the connection table of the kernel's firewall, for a replica with some traffic.
const TRACKED_CONNECTIONS_PER_REPLICA: u64 = 16;
/// For the records and the first log lines of some replicas.
const DISK_SPACE_FOR_STARTS: usize = 256 << 10;

struct KernelLimit {
    resource: KernelResource,
    used: u64,
    max: u64,
    per_replica: u64,
    advice: &'static str,
}

impl KernelLimit {
    /// A tenth of the limit, at most 1,024, is reserved for the agent itself.
    fn free_replicas(&self) -> u32 {
        let reserve = (self.max / 10).min(1_024);
        let free = self.max.saturating_sub(reserve).saturating_sub(self.used);
        u32::try_from(free / self.per_replica).unwrap_or(u32::MAX)
    }

    fn describe(&self) -> String {
        let Self { resource, used, max, advice, .. } = self;
        let name = resource.name();
        format!("this node has too few {name} for another replica ({used} of {max} are in use): {advice}")
    }
}

/// Raises the soft limit of open files to the hard limit. The default soft limit of 1,024 is enough for some 50 replicas only.
pub fn raise_descriptor_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current == limit.maximum {
        return;
    }
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "cannot raise the limit of open files (ulimit -n)");
    }
}

/// Returns the headroom of the scarcest resource. Limits that this kernel does not show are skipped.
pub(crate) fn headroom(idle_slots: usize) -> Option<StartHeadroom> {
    let files = open_files().into_iter().flat_map(|limit| with_idle_slots(limit, idle_slots));
    scarcest(files.chain(threads()).chain(tracked_connections()))
}

/// As [`headroom`], but zero on a full disk. It may write to the agent's state folder to find out.
pub(crate) fn headroom_with_disk(state: &Path, idle_slots: usize) -> Option<StartHeadroom> {
    full_disk(state).or_else(|| headroom(idle_slots))
}

/// Returns a headroom of zero if the disk of the agent's state folder is full.
pub(crate) fn full_disk(state: &Path) -> Option<StartHeadroom> {
    let disk = rustix::fs::statvfs(state).ok()?;
    // File systems without a fixed number of inodes report none.
    let has_inodes = disk.f_favail > 0 || disk.f_files == 0;
    if has_inodes && disk.f_bavail.saturating_mul(disk.f_frsize) >= DISK_SPACE_FOR_STARTS as u64 {
        return None;
    }
    // Root may use blocks that do not count as available, but not all that count as free. Only a write tells.
    let error =
        tempfile::tempfile_in(state).and_then(|mut file| file.write_all(&vec![0; DISK_SPACE_FOR_STARTS])).err()?;
    let limited_by = format!("cannot write to {} (free space on that disk): {error}", state.display());
    let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    is_full.then_some(StartHeadroom { resource: DiskSpace, replicas: 0, limited_by })
}

/// A replica takes over the descriptors of one idle slot, but needs free ones for the rest. Other idle slots keep theirs.
fn with_idle_slots(limit: KernelLimit, idle_slots: usize) -> [KernelLimit; 2] {
    let reusable = idle_slots as u64 * DESCRIPTORS_PER_IDLE_SLOT;
    [
        KernelLimit { per_replica: DESCRIPTORS_PER_REPLICA - DESCRIPTORS_PER_IDLE_SLOT, ..limit },
        KernelLimit { used: limit.used.saturating_sub(reusable), ..limit },
    ]
}

fn scarcest(limits: impl Iterator<Item = KernelLimit>) -> Option<StartHeadroom> {
    let scarcest = limits.min_by_key(KernelLimit::free_replicas)?;
    Some(StartHeadroom {
        resource: scarcest.resource,
        replicas: scarcest.free_replicas(),
        limited_by: scarcest.describe(),
    })
}

fn open_files() -> Option<KernelLimit> {
    let max = getrlimit(Resource::Nofile).current?;
    // Since Linux 6.2 the directory's size is the number of descriptors.
    let used = match fs::metadata("/proc/self/fd").ok()?.len() {
        0 => fs::read_dir("/proc/self/fd").ok()?.count() as u64,
        count => count,
    };
    let advice = "raise LimitNOFILE of the agent's service, or `ulimit -n`";
    Some(KernelLimit { resource: FileDescriptors, used, max, per_replica: DESCRIPTORS_PER_REPLICA, advice })
}

fn threads() -> Option<KernelLimit> {
    let max = number("/proc/sys/kernel/pid_max")?.min(number("/proc/sys/kernel/threads-max")?);
    let load = fs::read_to_string("/proc/loadavg").ok()?;
    // The fourth field is RUNNABLE/EXISTING threads.
    let used = load.split_whitespace().nth(3)?.split_once('/')?.1.parse().ok()?;
    let advice = "raise the sysctls kernel.pid_max and kernel.threads-max";
    Some(KernelLimit { resource: ProcessIds, used, max, per_replica: THREADS_PER_REPLICA, advice })
}

fn tracked_connections() -> Option<KernelLimit> {
    let used = number("/proc/sys/net/netfilter/nf_conntrack_count")?;
    let max = number("/proc/sys/net/netfilter/nf_conntrack_max")?;
    let advice = "raise the sysctl net.netfilter.nf_conntrack_max";
    let per_replica = TRACKED_CONNECTIONS_PER_REPLICA;
    Some(KernelLimit { resource: TrackedConnections, used, max, per_replica, advice })
}

fn number(path: &str) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scarcest_limit_decides_and_a_reserve_stays() {
        let limit = |resource, used, max| KernelLimit { resource, used, max, per_replica: 20, advice: "raise it" };
        let headroom = scarcest([limit(FileDescriptors, 0, 10_000), limit(ProcessIds, 800, 1_000)].into_iter())
            .expect("there are limits");
        assert_eq!(headroom.replicas, 5, "100 of 1,000 are reserved");
        assert!(headroom.limited_by.contains("too few process ids") && headroom.limited_by.contains("800 of 1000"));
        assert_eq!(limit(ProcessIds, 1_000, 1_000).free_replicas(), 0);
    }

    #[test]
    fn idle_slots_do_not_replace_free_descriptors() {
        let headroom = |used, idle_slots| {
            let limit = KernelLimit { resource: FileDescriptors, used, max: 1_000, per_replica: 20, advice: "" };
            scarcest(with_idle_slots(limit, idle_slots).into_iter()).expect("there are limits").replicas
        };
        assert_eq!([headroom(900, 30), headroom(820, 30), headroom(500, 10)], [0, 16, 26]);
    }

    #[test]
    fn a_thousand_replicas_start_at_once_with_20_000_descriptors() {
        let per_replica = DESCRIPTORS_PER_REPLICA;
        let fresh_agent = KernelLimit { resource: FileDescriptors, used: 550, max: 20_000, per_replica, advice: "" };
        assert!(scarcest(with_idle_slots(fresh_agent, 32).into_iter()).expect("there are limits").replicas >= 1_000);
    }

    #[test]
    fn this_machine_has_limits() {
        assert!(open_files().is_some_and(|limit| limit.used > 0 && limit.used < limit.max));
        assert!(threads().is_some_and(|limit| limit.used > 0 && limit.used < limit.max));
    }
}
