//! The cgroup of one container. It is reused by later containers of the same slot.

use std::fs::File;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::swap::MemoryController;
use super::{CgroupError, disk, tree, v1, v2};
use crate::spec::{ContainerLimits, IoLimits};

/// A container is set up with at least one CPU. At 10m, the kernel would let the set-up run for 1 ms in every 100 ms.
const START_CPU_MILLI: u64 = 1000;

const UNLIMITED: u64 = ContainerLimits::UNLIMITED_CPU;

#[derive(Debug)]
pub struct ContainerCgroup {
    version: Version,
    /// The limits in effect. Only this process writes them.
    applied: Mutex<AppliedLimits>,
    /// `None` if unknown, because the cgroup existed before.
    applied_io: Mutex<Option<IoLimits>>,
    /// True also if unknown. A frozen cgroup would freeze the next container.
    may_be_frozen: AtomicBool,
    /// True also if unknown. The next container must not inherit it.
    may_swap: AtomicBool,
}

#[derive(Debug)]
enum Version {
    V1(v1::ContainerCgroupV1),
    V2(v2::ContainerCgroupV2),
}

/// Avoids needless writes: each opens a file, and for the CPU the kernel visits every cgroup of the machine.
#[derive(Debug, Default)]
enum AppliedLimits {
    /// The cgroup existed before, or a write failed half-way.
    #[default]
    Unknown,
    /// A new cgroup without limits.
    Unset,
    Set(ContainerLimits),
}

impl AppliedLimits {
    /// If there is no CPU limit, returns the other limits, if set.
    fn with_unlimited_cpu(&self) -> Option<Option<&ContainerLimits>> {
        match self {
            Self::Unset => Some(None),
            Self::Set(limits) if limits.cpu_milli == UNLIMITED => Some(Some(limits)),
            _ => None,
        }
    }
}

/// How a new process gets into the cgroup.
#[derive(Debug)]
pub enum JoinMethod<'a> {
    /// Its id is written to each of these files (v1).
    WriteProcs(Vec<&'a File>),
    /// It is cloned into this directory with CLONE_INTO_CGROUP (v2).
    CloneInto(&'a File),
}

macro_rules! each {
    ($version:expr, $group:ident => $do:expr) => {
        match $version {
            Version::V1($group) => $do,
            Version::V2($group) => $do,
        }
    };
}

impl ContainerCgroup {
    pub(super) fn from_v1(group: v1::ContainerCgroupV1) -> Self {
        Self::new(group.is_new, group.has_no_io_limit(), Version::V1(group))
    }

    pub(super) fn from_v2(group: v2::ContainerCgroupV2) -> Self {
        // A new v2 cgroup has no limit at all.
        Self::new(group.is_new, group.is_new, Version::V2(group))
    }

    fn new(is_new: bool, has_no_io_limit: bool, version: Version) -> Self {
        Self {
            version,
            applied: Mutex::new(if is_new { AppliedLimits::Unset } else { AppliedLimits::Unknown }),
            applied_io: Mutex::new(has_no_io_limit.then(IoLimits::default)),
            may_be_frozen: AtomicBool::new(!is_new),
            may_swap: AtomicBool::new(!is_new),
        }
    }

    pub fn join_method(&self) -> Result<JoinMethod<'_>, CgroupError> {
        Ok(match &self.version {
            Version::V1(group) => JoinMethod::WriteProcs(group.procs_files()?),
            Version::V2(group) => JoinMethod::CloneInto(group.directory()?),
        })
    }

    /// Closes files needed only for joining, to save descriptors. They are reopened on demand. Files that report how a container ended stay open.
    pub fn close_idle_files(&mut self) {
        each!(&mut self.version, group => group.close_idle_files());
    }

    /// Sets the limits for a container's set-up: like [`Self::set_limits`], but with at least one CPU. Call [`Self::set_limits`] when the program runs.
    /// Thaws the cgroup and forbids swap if its last container ended frozen or in standby.
    pub fn set_startup_limits(&self, limits: &ContainerLimits) -> Result<(), CgroupError> {
        if self.may_be_frozen.load(Ordering::Acquire) {
            self.freeze(false)?;
        }
        self.forbid_swap()?;
        let mut applied = self.applied();
        let Some(others) = applied.with_unlimited_cpu() else {
            drop(applied);
            return self
                .set_limits(&ContainerLimits { cpu_milli: limits.cpu_milli.max(START_CPU_MILLI), ..limits.clone() });
        };
        // The weight is not written here, so the earlier one stays on record.
        let cpu_weight = others.map_or(0, |others| others.cpu_weight);
        let wanted = ContainerLimits { cpu_milli: UNLIMITED, cpu_weight, ..limits.clone() };
        if others != Some(&wanted) {
            *applied = AppliedLimits::Unknown;
            each!(&self.version, group => group.set_memory_and_pids(limits))?;
            *applied = AppliedLimits::Set(wanted);
        }
        Ok(())
    }

    /// Sets CPU, memory and process limits, as far as they differ from those of the last container.
    pub fn set_limits(&self, limits: &ContainerLimits) -> Result<(), CgroupError> {
        let mut applied = self.applied();
        let before = std::mem::take(&mut *applied);
        let same = matches!(&before, AppliedLimits::Set(before) if before == limits);
        let cpu_only = matches!(&before, AppliedLimits::Set(before) if differ_in_cpu_only(before, limits));
        if !same {
            each!(&self.version, group => group.set_cpu(limits))?;
        }
        if !same && !cpu_only {
            each!(&self.version, group => group.set_memory_and_pids(limits))?;
        }
        *applied = AppliedLimits::Set(limits.clone());
        Ok(())
    }

    /// Returns `ContainerLimits::reserved_bytes`, or 0 if the limits are not known.
    pub fn reserved_bytes(&self) -> u64 {
        if let AppliedLimits::Set(limits) = &*self.applied() { limits.reserved_bytes } else { 0 }
    }

    fn applied(&self) -> MutexGuard<'_, AppliedLimits> {
        self.applied.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Limits block I/O on the disk under `folder`.
    pub fn set_io_limits(&self, limits: IoLimits, folder: &Path) -> Result<(), CgroupError> {
        let mut applied = self.applied_io.lock().unwrap_or_else(PoisonError::into_inner);
        if *applied == Some(limits) {
            return Ok(());
        }
        let disk = match disk::BlockDevice::under(folder) {
            Ok(disk) => disk,
            // Without a disk no earlier limit can exist either.
            Err(_) if limits == IoLimits::default() => return Ok(()),
            Err(source) => return Err(CgroupError::NoDisk { folder: folder.to_owned(), source }),
        };
        *applied = None;
        each!(&self.version, group => group.set_io(limits, &disk))?;
        *applied = Some(limits);
        Ok(())
    }

    /// Ends throttling for CPU time beyond the limit. The kernel charges memory reclaim to the cgroup without checking the limit, and then runs none of
    /// its processes until the debt is paid: more than a minute at 20m. Writing the limit again clears the debt.
    pub fn reset_cpu_throttling(&self) -> Result<(), CgroupError> {
        tree::rewrite(&each!(&self.version, group => group.cpu_limit()).0)
    }

    /// Removes the CPU limit until the next [`Self::set_limits`], because killed processes need CPU time to exit.
    pub fn remove_cpu_limit(&self) -> Result<(), CgroupError> {
        let mut applied = self.applied();
        let before = std::mem::take(&mut *applied);
        let (path, unlimited) = each!(&self.version, group => group.cpu_limit());
        tree::write(&path, unlimited)?;
        if let AppliedLimits::Set(before) = before {
            *applied = AppliedLimits::Set(ContainerLimits { cpu_milli: UNLIMITED, ..before });
        }
        Ok(())
    }

    /// CPU time since the cgroup was created.
    pub fn cpu_us(&self) -> Result<u64, CgroupError> {
        each!(&self.version, group => group.cpu_us())
    }

    /// Total length of the periods in which the CPU limit was reached, since the cgroup was created.
    pub fn throttled_us(&self) -> Result<u64, CgroupError> {
        each!(&self.version, group => group.throttled_us())
    }

    pub fn memory_bytes(&self) -> Result<u64, CgroupError> {
        each!(&self.version, group => group.memory_bytes())
    }

    /// Peak memory since the cgroup was created or since [`Self::reset_memory_peak`], if the kernel reports it.
    pub fn memory_peak_bytes(&self) -> Option<u64> {
        each!(&self.version, group => group.memory_peak_bytes())
    }

    /// Cgroup v2 cannot do it before Linux 6.12. The peak is then unknown.
    pub fn reset_memory_peak(&mut self) {
        each!(&mut self.version, group => group.reset_memory_peak());
    }

    pub fn memory_controller(&self) -> MemoryController {
        each!(&self.version, group => group.memory_controller())
    }

    /// Returns true also if it is unknown.
    pub fn may_swap(&self) -> bool {
        self.may_swap.load(Ordering::Acquire)
    }

    pub fn allow_swap(&self) -> Result<(), CgroupError> {
        self.may_swap.store(true, Ordering::Release);
        self.memory_controller().allow_swap()
    }

    /// Writes nothing if swap is known to be forbidden.
    pub fn forbid_swap(&self) -> Result<(), CgroupError> {
        if self.may_swap() {
            self.memory_controller().forbid_swap()?;
            self.may_swap.store(false, Ordering::Release);
        }
        Ok(())
    }

    /// Current number of processes and threads.
    pub fn processes(&self) -> Result<u64, CgroupError> {
        each!(&self.version, group => group.processes())
    }

    /// Number of processes that the kernel killed for lack of memory since the cgroup was created.
    pub fn oom_kills(&self) -> Result<u64, CgroupError> {
        each!(&self.version, group => group.oom_kills())
    }

    pub fn pids(&self) -> Result<Vec<u32>, CgroupError> {
        each!(&self.version, group => group.pids())
    }

    /// Freezes or thaws all processes and waits until it is done. If freezing fails, all processes continue.
    pub fn freeze(&self, frozen: bool) -> Result<(), CgroupError> {
        if frozen {
            return self.freeze_while(&|| true).map(drop);
        }
        each!(&self.version, group => group.freeze(false, &|| false))?;
        self.may_be_frozen.store(false, Ordering::Release);
        Ok(())
    }

    /// Freezes all processes, or lets them continue as soon as `wanted` turns false. Returns whether they are frozen.
    pub fn freeze_while(&self, wanted: &dyn Fn() -> bool) -> Result<bool, CgroupError> {
        self.may_be_frozen.store(true, Ordering::Release);
        match each!(&self.version, group => group.freeze(true, &|| !wanted())) {
            Ok(()) if wanted() => Ok(true),
            result => self.freeze(false).and(result).map(|()| false),
        }
    }

    /// Thaws the cgroup and forbids swap, each also if the other fails. Returns whether it was frozen.
    pub fn resume(&self) -> Result<bool, CgroupError> {
        let forbidden = self.forbid_swap();
        let was_frozen = self.is_known_frozen()?;
        if self.may_be_frozen.load(Ordering::Acquire) {
            self.freeze(false)?;
        }
        forbidden.map(|()| was_frozen)
    }

    /// As [`Self::is_frozen`], but reads nothing if this process has thawed the cgroup or never frozen it.
    pub fn is_known_frozen(&self) -> Result<bool, CgroupError> {
        Ok(self.may_be_frozen.load(Ordering::Acquire) && self.is_frozen()?)
    }

    /// Returns true also while freezing is in progress.
    pub fn is_frozen(&self) -> Result<bool, CgroupError> {
        each!(&self.version, group => group.is_frozen())
    }

    pub fn thaw_if_frozen(&self) -> Result<(), CgroupError> {
        if self.is_frozen()? { self.freeze(false) } else { Ok(()) }
    }

    /// Returns whether more than 1 MiB is still charged, which would count against the next container.
    pub fn has_leftover_memory(&self) -> bool {
        self.memory_bytes().map_or(true, |bytes| bytes > 1 << 20)
    }

    pub fn remove(self) -> Result<(), CgroupError> {
        each!(self.version, group => group.remove())
    }
}

fn differ_in_cpu_only(before: &ContainerLimits, limits: &ContainerLimits) -> bool {
    before != limits
        && ContainerLimits { cpu_milli: limits.cpu_milli, cpu_weight: limits.cpu_weight, ..before.clone() } == *limits
}
