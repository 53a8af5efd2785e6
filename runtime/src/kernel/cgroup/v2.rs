//! cgroup v2: one hierarchy for all controllers.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use super::disk::BlockDevice;
use super::swap::MemoryController;
use super::tree::{self, ControlFile, ControlPath};
use super::{Capacity, CgroupError, delegation, devices};
use crate::kernel::optional::if_it_works;
use crate::spec::{ContainerLimits, IoLimits};

const PERIOD_US: u64 = 100_000;

#[derive(Debug)]
pub struct NodeCgroupV2 {
    /// The directory under which this process may create cgroups, see [`delegation`].
    base: PathBuf,
    dir: PathBuf,
    /// The node's directory, relative to `base`.
    below: String,
    /// Device filter for all containers. `None` only for the plain files of tests.
    devices: Option<devices::DeviceProgram>,
}

/// Returns whether `root` is a v2 hierarchy with the controllers that containers need.
pub fn is_mounted(root: &Path) -> bool {
    let have = std::fs::read_to_string(root.join("cgroup.controllers")).unwrap_or_default();
    ["cpu", "memory", "pids"].iter().all(|wanted| have.split_whitespace().any(|name| name == *wanted))
}

/// Returns false for the plain files of tests, to which no program can be attached.
fn is_real(root: &Path) -> bool {
    const CGROUP2_MAGIC: i64 = 0x6367_7270;
    rustix::fs::statfs(root).is_ok_and(|system| system.f_type == CGROUP2_MAGIC)
}

impl NodeCgroupV2 {
    pub fn prepare(
        root: &Path,
        parent: &str,
        capacity: Option<Capacity>,
        base: Option<&Path>,
    ) -> Result<Self, CgroupError> {
        let known = base.map(|below| root.join(below)).filter(|base| base.is_dir());
        let base = known.unwrap_or_else(|| delegation::base(root));
        let devices = is_real(root).then(devices::DeviceProgram::load).transpose().map_err(CgroupError::LoadDevices)?;
        let dir = Self::create(root, &base, parent, capacity).inspect_err(|_| tree::undo(&base, parent))?;
        Ok(Self { base, dir, below: parent.to_owned(), devices })
    }

    fn create(root: &Path, base: &Path, parent: &str, capacity: Option<Capacity>) -> Result<PathBuf, CgroupError> {
        let mut dir = base.to_owned();
        for part in parent.split('/').filter(|part| !part.is_empty()) {
            delegation::enable(&dir, root)?;
            dir.push(part);
            tree::create(&dir)?;
        }
        delegation::enable(&dir, root)?;
        if let Some(capacity) = capacity {
            tree::write(&dir.join("cpu.max"), &quota(capacity.cpu_milli))?;
            tree::write(&dir.join("memory.max"), &capacity.memory_bytes.to_string())?;
        }
        Ok(dir)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn group(&self, name: &str) -> Result<ContainerCgroupV2, CgroupError> {
        ContainerCgroupV2::create(self.dir.join(name), self.devices.as_ref())
    }

    pub fn cpu_us(&self) -> Result<u64, CgroupError> {
        ControlFile::reading(self.dir.join("cpu.stat"))?.keyed("usage_usec")
    }

    pub fn memory_bytes(&self) -> Result<u64, CgroupError> {
        let used = ControlFile::reading(self.dir.join("memory.current"))?.number()?;
        let stat = ControlFile::reading(self.dir.join("memory.stat"))?;
        Ok(used.saturating_sub(stat.keyed_sum(&["active_file", "inactive_file", "slab_reclaimable"])?))
    }

    pub fn remove(&self) -> Result<(), CgroupError> {
        tree::remove_all(&self.base, &self.below)
    }
}

fn quota(cpu_milli: u64) -> String {
    match cpu_milli {
        ContainerLimits::UNLIMITED_CPU => format!("max {PERIOD_US}"),
        _ => format!("{} {PERIOD_US}", cpu_milli * PERIOD_US / 1000),
    }
}

/// A container's directory, with the files for launches and measurements kept open.
#[derive(Debug)]
pub struct ContainerCgroupV2 {
    pub is_new: bool,
    dir: PathBuf,
    directory: ControlFile,
    pids_max: ControlPath,
    cpu_max: ControlPath,
    cpu_weight: ControlPath,
    memory_max: ControlPath,
    memory_current: ControlFile,
    /// The reset of the peak applies only to the descriptor that wrote it, so this one is written and read.
    memory_peak: Option<ControlFile>,
    memory_events: ControlFile,
    pids_current: ControlPath,
    cpu_stat: ControlFile,
    freezer: ControlPath,
    events: ControlPath,
}

impl ContainerCgroupV2 {
    fn create(dir: PathBuf, devices: Option<&devices::DeviceProgram>) -> Result<Self, CgroupError> {
        let is_new = tree::create(&dir)?;
        if is_new {
            // Without swap, a memory limit bounds real memory.
            MemoryController::V2(dir.clone()).forbid_swap()?;
        }
        let directory = ControlFile::reading(dir.clone())?;
        let descriptor = directory.file()?.as_fd();
        let attached = devices.map_or(Ok(()), |program| program.attach(descriptor));
        attached.map_err(|source| CgroupError::Devices { path: dir.clone(), source })?;
        Ok(Self {
            is_new,
            directory,
            pids_max: ControlPath::new(dir.join("pids.max")),
            cpu_max: ControlPath::new(dir.join("cpu.max")),
            cpu_weight: ControlPath::new(dir.join("cpu.weight")),
            memory_max: ControlPath::new(dir.join("memory.max")),
            memory_current: ControlFile::lazy(dir.join("memory.current"), false),
            memory_peak: open_peak(dir.join("memory.peak")),
            memory_events: ControlFile::reading(dir.join("memory.events"))?,
            pids_current: ControlPath::new(dir.join("pids.current")),
            cpu_stat: ControlFile::reading(dir.join("cpu.stat"))?,
            freezer: ControlPath::new(dir.join("cgroup.freeze")),
            events: ControlPath::new(dir.join("cgroup.events")),
            dir,
        })
    }

    pub fn directory(&self) -> Result<&File, CgroupError> {
        self.directory.file()
    }

    pub fn close_idle_files(&mut self) {
        self.directory.close();
    }

    pub fn set_memory_and_pids(&self, limits: &ContainerLimits) -> Result<(), CgroupError> {
        self.pids_max.set(&limits.processes.to_string())?;
        self.memory_max.set(&limits.memory_bytes.to_string())
    }

    pub fn set_cpu(&self, limits: &ContainerLimits) -> Result<(), CgroupError> {
        self.cpu_max.set(&quota(limits.cpu_milli))?;
        self.cpu_weight.set(&weight(limits).to_string())
    }

    pub fn set_io(&self, limits: IoLimits, disk: &BlockDevice) -> Result<(), CgroupError> {
        let file = self.dir.join("io.max");
        if !file.exists() {
            return Err(CgroupError::ControllerMissing { path: self.dir.clone(), controller: "io".to_owned() });
        }
        tree::write(&file, &disk.v2_limits(limits))
    }

    /// Returns the file of the CPU limit and the value for "unlimited".
    pub fn cpu_limit(&self) -> (PathBuf, &'static str) {
        (self.dir.join("cpu.max"), "max")
    }

    pub fn cpu_us(&self) -> Result<u64, CgroupError> {
        self.cpu_stat.keyed("usage_usec")
    }

    pub fn throttled_us(&self) -> Result<u64, CgroupError> {
        Ok(self.cpu_stat.keyed("nr_throttled")? * PERIOD_US)
    }

    pub fn memory_bytes(&self) -> Result<u64, CgroupError> {
        self.memory_current.number()
    }

    pub fn memory_peak_bytes(&self) -> Option<u64> {
        self.memory_peak.as_ref()?.number().ok()
    }

    pub fn reset_memory_peak(&mut self) {
        // A peak that includes earlier containers would be wrong, and may be that of another tenant.
        self.memory_peak.take_if(|peak| if_it_works("resetting memory.peak", peak.set("0")).is_none());
    }

    pub fn memory_controller(&self) -> MemoryController {
        MemoryController::V2(self.dir.clone())
    }

    pub fn processes(&self) -> Result<u64, CgroupError> {
        self.pids_current.reading()?.number()
    }

    pub fn oom_kills(&self) -> Result<u64, CgroupError> {
        self.memory_events.keyed("oom_kill")
    }

    pub fn pids(&self) -> Result<Vec<u32>, CgroupError> {
        tree::pids(&self.dir)
    }

    /// Polls the state in a loop: the kernel delays notifications by up to 10 ms, but the state changes within 25 us.
    pub fn freeze(&self, frozen: bool, stop_waiting: &dyn Fn() -> bool) -> Result<(), CgroupError> {
        let (wanted, message) = (u64::from(frozen), if frozen { "frozen 1" } else { "frozen 0" });
        let events = self.events.reading()?;
        self.freezer.set(&wanted.to_string())?;
        super::wait_for_freezer(self.events.path(), message, || Ok(stop_waiting() || events.keyed("frozen")? == wanted))
    }

    pub fn is_frozen(&self) -> Result<bool, CgroupError> {
        Ok(self.freezer.reading()?.number()? != 0)
    }

    pub fn remove(self) -> Result<(), CgroupError> {
        tree::remove(&self.dir)
    }
}

/// Opens the file for writing too, where the kernel allows a reset.
fn open_peak(path: PathBuf) -> Option<ControlFile> {
    ControlPath::new(path.clone()).read_write().or_else(|_| ControlFile::reading(path)).ok()
}

/// One CPU corresponds to the default weight of 100. The kernel accepts 1 to 10,000.
fn weight(limits: &ContainerLimits) -> u64 {
    match limits.cpu_weight {
        0 => (limits.cpu_milli / 10).clamp(1, 10_000),
        weight => weight.clamp(1, 10_000),
    }
}
