//! cgroup v1: each controller has its own hierarchy, with a directory for the node and below it one for each container.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use super::disk::BlockDevice;
use super::swap::MemoryController;
use super::tree::{self, ControlFile, ControlPath};
use super::{Capacity, CgroupError, devices};
use crate::spec::{ContainerLimits, IoLimits};

/// Controllers in which each container has its own directory. `devices` has one for the node, because all containers share its rules.
const PER_CONTAINER: [&str; 5] = ["pids", "cpu", "cpuacct", "memory", "freezer"];
const REQUIRED: [&str; 4] = ["pids", "cpu", "memory", "freezer"];
const PERIOD_US: u64 = 100_000;
/// The kernel refuses smaller quotas.
const MIN_QUOTA_US: u64 = 1000;

#[derive(Debug)]
pub struct NodeCgroupV1 {
    /// Root of each controller's hierarchy. Controllers mounted together share one.
    roots: BTreeMap<&'static str, PathBuf>,
    dirs: BTreeMap<&'static str, PathBuf>,
    /// Root of the hierarchy of device rules.
    devices: PathBuf,
    /// Root of the block I/O hierarchy. Only containers with an I/O limit have a directory there.
    blkio: Option<PathBuf>,
    /// The node's directory, relative to each root.
    below: String,
}

impl NodeCgroupV1 {
    pub fn prepare(root: &Path, parent: &str, capacity: Option<Capacity>) -> Result<Self, CgroupError> {
        let roots = mounted(root)?;
        let devices = find(root, "devices")?.ok_or_else(|| CgroupError::NotMounted(root.to_owned()))?;
        let blkio = find(root, "blkio")?;
        let mut node = Self { roots, dirs: BTreeMap::new(), devices, blkio, below: parent.to_owned() };
        match node.create(capacity) {
            Ok(()) => Ok(node),
            Err(error) => {
                node.hierarchies().into_iter().for_each(|root| tree::undo(root, parent));
                Err(error)
            }
        }
    }

    fn create(&mut self, capacity: Option<Capacity>) -> Result<(), CgroupError> {
        for (controller, root) in &self.roots {
            self.dirs.insert(*controller, tree::create_all(root, &self.below)?);
        }
        if let Some(capacity) = capacity {
            self.limit(capacity)?;
        }
        // New cgroups inherit it, and each can change its own. Without swap, a memory limit bounds real memory.
        tree::write_if_exists(&self.dir("memory").join("memory.swappiness"), "0")?;
        allow_devices(&tree::create_all(&self.devices, &self.below)?)
    }

    fn hierarchies(&self) -> Vec<&PathBuf> {
        let blkio = self.blkio_dir().and(self.blkio.as_ref());
        let mut roots: Vec<&PathBuf> = self.roots.values().chain([&self.devices]).chain(blkio).collect();
        roots.dedup();
        roots
    }

    fn limit(&self, capacity: Capacity) -> Result<(), CgroupError> {
        let quota = capacity.cpu_milli * PERIOD_US / 1000;
        tree::write(&self.dir("cpu").join("cpu.cfs_quota_us"), &quota.to_string())?;
        tree::write(&self.dir("memory").join("memory.limit_in_bytes"), &capacity.memory_bytes.to_string())
    }

    pub fn dir(&self, controller: &str) -> &Path {
        self.dirs.get(controller).map_or(Path::new(""), PathBuf::as_path)
    }

    pub fn add_launcher(&self, pid: u32) -> Result<(), CgroupError> {
        tree::write(&self.devices.join(&self.below).join("cgroup.procs"), &pid.to_string())
    }

    pub fn group(&self, name: &str) -> Result<ContainerCgroupV1, CgroupError> {
        let mut dirs: Vec<PathBuf> = self.dirs.values().map(|dir| dir.join(name)).collect();
        dirs.dedup();
        let blkio = self.blkio.as_ref().map(|root| Blkio::new(root, &self.below, name));
        ContainerCgroupV1::create(dirs, blkio, |controller| self.dirs.get(controller).map(|dir| dir.join(name)))
    }

    /// The node's directory in the block I/O hierarchy, if it exists.
    fn blkio_dir(&self) -> Option<PathBuf> {
        self.blkio.as_ref().map(|root| root.join(&self.below)).filter(|dir| dir.exists())
    }

    /// Names of containers with a directory in any hierarchy. After a crash, a container may have directories in only some of them.
    pub fn names(&self) -> Result<Vec<String>, CgroupError> {
        let mut names = BTreeSet::new();
        for dir in self.dirs.values().chain(&self.blkio_dir()) {
            names.extend(tree::children(dir)?);
        }
        Ok(names.into_iter().collect())
    }

    pub fn cpu_us(&self) -> Result<u64, CgroupError> {
        match self.dirs.get("cpuacct") {
            Some(dir) => Ok(ControlFile::reading(dir.join("cpuacct.usage"))?.number()? / 1000),
            None => Ok(0),
        }
    }

    /// Leaves out all of the kernel's own memory, because v1 does not tell its caches from the rest.
    pub fn memory_bytes(&self) -> Result<u64, CgroupError> {
        let stat = ControlFile::reading(self.dir("memory").join("memory.stat"))?;
        stat.keyed_sum(&["total_active_anon", "total_inactive_anon", "total_unevictable"])
    }

    pub fn remove(&self) -> Result<(), CgroupError> {
        self.hierarchies().into_iter().try_for_each(|root| tree::remove_all(root, &self.below))
    }
}

/// Returns where the controllers for containers are mounted.
fn mounted(root: &Path) -> Result<BTreeMap<&'static str, PathBuf>, CgroupError> {
    let mut roots = BTreeMap::new();
    for name in PER_CONTAINER {
        if let Some(found) = find(root, name)? {
            roots.insert(name, found);
        }
    }
    if REQUIRED.iter().all(|name| roots.contains_key(name)) {
        Ok(roots)
    } else {
        Err(CgroupError::NotMounted(root.to_owned()))
    }
}

/// Finds the hierarchy of `controller`, mounted alone or together with others under a name such as `cpu,cpuacct`.
pub fn find(root: &Path, controller: &str) -> Result<Option<PathBuf>, CgroupError> {
    let alone = root.join(controller);
    if is_hierarchy(&alone)? {
        return match std::fs::canonicalize(&alone) {
            Ok(found) => Ok(Some(found)),
            Err(source) => Err(CgroupError::Read { path: alone, source }),
        };
    }
    let names = if tree::exists(root)? { tree::children(root)? } else { Vec::new() };
    let joined = names.into_iter().find(|name| name.split(',').any(|part| part == controller));
    match joined.map(|name| root.join(name)) {
        Some(path) if is_hierarchy(&path)? => Ok(Some(path)),
        _ => Ok(None),
    }
}

fn is_hierarchy(path: &Path) -> Result<bool, CgroupError> {
    tree::exists(&path.join("cgroup.procs"))
}

fn allow_devices(dir: &Path) -> Result<(), CgroupError> {
    tree::write(&dir.join("devices.deny"), "a")?;
    devices::ALLOWED.iter().try_for_each(|rule| tree::write(&dir.join("devices.allow"), &rule.to_string()))
}

/// 1024 shares correspond to one CPU or to the default weight of 100. The kernel's minimum is 2.
fn shares(limits: &ContainerLimits) -> u64 {
    match limits.cpu_weight {
        0 => (limits.cpu_milli.saturating_mul(1024) / 1000).max(2),
        weight => (weight * 1024 / 100).max(2),
    }
}

/// A container's directory in the block I/O hierarchy, created with its first I/O limit.
#[derive(Debug)]
struct Blkio {
    root: PathBuf,
    /// The node's directory, relative to the root.
    below: String,
    dir: PathBuf,
    procs: OnceLock<ControlFile>,
}

impl Blkio {
    fn new(root: &Path, below: &str, name: &str) -> Self {
        let dir = root.join(below).join(name);
        Self { root: root.to_owned(), below: below.to_owned(), dir, procs: OnceLock::new() }
    }

    /// Opens `cgroup.procs`, creating the directory if needed.
    fn procs(&self) -> Result<&ControlFile, CgroupError> {
        if let Some(procs) = self.procs.get() {
            return Ok(procs);
        }
        tree::create_all(&self.root, &self.below)?;
        tree::create(&self.dir)?;
        let opened = open_procs(&self.dir)?;
        Ok(self.procs.get_or_init(|| opened))
    }
}

fn open_procs(dir: &Path) -> Result<ControlFile, CgroupError> {
    ControlFile::writing(dir.join("cgroup.procs"))
}

/// A container's directories, with the files for launches and measurements kept open.
#[derive(Debug)]
pub struct ContainerCgroupV1 {
    pub is_new: bool,
    dirs: Vec<PathBuf>,
    procs: Vec<ControlFile>,
    pids_max: ControlPath,
    cpu_quota: ControlPath,
    cpu_shares: ControlPath,
    cpu_stat: ControlPath,
    memory_limit: ControlPath,
    memory_usage: ControlFile,
    memory_peak: ControlFile,
    memory_dir: PathBuf,
    oom_control: ControlFile,
    pids_current: ControlPath,
    cpu_usage: Option<ControlFile>,
    freezer: ControlPath,
    blkio: Option<Blkio>,
}

/// Returns whether all directories are new. After an error, removes those that it has created: the kernel refuses a memory cgroup while
/// the node is out of memory, and the others would keep the node's cgroup from being removed.
fn create_dirs(dirs: &[PathBuf]) -> Result<bool, CgroupError> {
    let mut created = Vec::new();
    for dir in dirs {
        match tree::create(dir) {
            Ok(is_new) => created.extend(is_new.then_some(dir)),
            Err(error) => {
                if let Err(left) = created.into_iter().try_for_each(|dir| tree::remove(dir)) {
                    tracing::warn!(error = &left as &dyn std::error::Error, "cannot remove an unused cgroup");
                }
                return Err(error);
            }
        }
    }
    Ok(created.len() == dirs.len())
}

impl ContainerCgroupV1 {
    fn create(
        dirs: Vec<PathBuf>,
        blkio: Option<Blkio>,
        of: impl Fn(&str) -> Option<PathBuf>,
    ) -> Result<Self, CgroupError> {
        let is_new = create_dirs(&dirs)?;
        let procs = dirs.iter().map(|dir| open_procs(dir)).collect::<Result<_, _>>()?;
        // An existing directory means that an earlier process set I/O limits.
        if let Some(blkio) = blkio.as_ref().filter(|blkio| blkio.dir.exists()) {
            blkio.procs()?;
        }
        let file = |controller: &str, name: &str| of(controller).unwrap_or_default().join(name);
        let cpu_usage = of("cpuacct").map(|dir| ControlFile::reading(dir.join("cpuacct.usage"))).transpose()?;
        Ok(Self {
            is_new,
            procs,
            pids_max: ControlPath::new(file("pids", "pids.max")),
            cpu_quota: ControlPath::new(file("cpu", "cpu.cfs_quota_us")),
            cpu_shares: ControlPath::new(file("cpu", "cpu.shares")),
            cpu_stat: ControlPath::new(file("cpu", "cpu.stat")),
            memory_limit: ControlPath::new(file("memory", "memory.limit_in_bytes")),
            memory_peak: ControlFile::lazy(file("memory", "memory.max_usage_in_bytes"), true),
            memory_dir: of("memory").unwrap_or_default(),
            memory_usage: ControlFile::lazy(file("memory", "memory.usage_in_bytes"), false),
            oom_control: ControlFile::reading(file("memory", "memory.oom_control"))?,
            pids_current: ControlPath::new(file("pids", "pids.current")),
            freezer: ControlPath::new(file("freezer", "freezer.state")),
            cpu_usage,
            dirs,
            blkio,
        })
    }

    /// The `cgroup.procs` files that a new process has to be written to.
    pub fn procs_files(&self) -> Result<Vec<&File>, CgroupError> {
        let blkio = self.blkio.as_ref().and_then(|blkio| blkio.procs.get());
        self.procs.iter().chain(blkio).map(ControlFile::file).collect()
    }

    pub fn close_idle_files(&mut self) {
        let blkio = self.blkio.as_mut().and_then(|blkio| blkio.procs.get_mut());
        self.procs.iter_mut().chain(blkio).chain([&mut self.memory_peak]).for_each(ControlFile::close);
    }

    pub fn has_no_io_limit(&self) -> bool {
        self.blkio.as_ref().is_none_or(|blkio| blkio.procs.get().is_none())
    }

    pub fn set_memory_and_pids(&self, limits: &ContainerLimits) -> Result<(), CgroupError> {
        self.pids_max.set(&limits.processes.to_string())?;
        self.memory_limit.set(&limits.memory_bytes.to_string())
    }

    pub fn set_cpu(&self, limits: &ContainerLimits) -> Result<(), CgroupError> {
        match limits.cpu_milli {
            ContainerLimits::UNLIMITED_CPU => self.cpu_quota.set("-1")?,
            cpu_milli => self.set_quota(cpu_milli * PERIOD_US / 1000)?,
        }
        self.cpu_shares.set(&shares(limits).to_string())
    }

    fn set_quota(&self, quota: u64) -> Result<(), CgroupError> {
        match self.cpu_quota.set(&quota.to_string()) {
            // The node has less. Without a quota of its own, the container can use all that the node has.
            Err(CgroupError::Write { source, .. })
                if source.raw_os_error() == Some(libc::EINVAL) && quota >= MIN_QUOTA_US =>
            {
                self.cpu_quota.set("-1")
            }
            other => other,
        }
    }

    pub fn set_io(&self, limits: IoLimits, disk: &BlockDevice) -> Result<(), CgroupError> {
        let Some(blkio) = &self.blkio else {
            return Err(CgroupError::ControllerMissing { path: self.dirs[0].clone(), controller: "blkio".to_owned() });
        };
        blkio.procs()?;
        disk.v1_limits(limits).iter().try_for_each(|(file, line)| tree::write(&blkio.dir.join(file), line))
    }

    /// Returns the file of the CPU limit and the value for "unlimited".
    pub fn cpu_limit(&self) -> (PathBuf, &'static str) {
        let mut files = self.dirs.iter().map(|dir| dir.join("cpu.cfs_quota_us"));
        (files.find(|file| file.exists()).unwrap_or_default(), "-1")
    }

    pub fn cpu_us(&self) -> Result<u64, CgroupError> {
        self.cpu_usage.as_ref().map_or(Ok(0), |file| Ok(file.number()? / 1000))
    }

    pub fn throttled_us(&self) -> Result<u64, CgroupError> {
        Ok(self.cpu_stat.reading()?.keyed("nr_throttled")? * PERIOD_US)
    }

    pub fn memory_bytes(&self) -> Result<u64, CgroupError> {
        self.memory_usage.number()
    }

    pub fn memory_peak_bytes(&self) -> Option<u64> {
        self.memory_peak.number().ok()
    }

    pub fn reset_memory_peak(&self) {
        // On failure the peak includes earlier containers, which is acceptable.
        let _ = self.memory_peak.set("0");
    }

    pub fn memory_controller(&self) -> MemoryController {
        MemoryController::V1(self.memory_dir.clone())
    }

    pub fn processes(&self) -> Result<u64, CgroupError> {
        self.pids_current.reading()?.number()
    }

    pub fn oom_kills(&self) -> Result<u64, CgroupError> {
        self.oom_control.keyed("oom_kill")
    }

    pub fn pids(&self) -> Result<Vec<u32>, CgroupError> {
        tree::pids(&self.dirs[0])
    }

    /// The state passes through FREEZING while tasks are on their way into the freezer; reading it moves it on.
    pub fn freeze(&self, frozen: bool, stop_waiting: &dyn Fn() -> bool) -> Result<(), CgroupError> {
        let wanted = if frozen { "FROZEN" } else { "THAWED" };
        let state = self.freezer.read_write()?;
        state.set(wanted)?;
        super::wait_for_freezer(self.freezer.path(), wanted, || Ok(stop_waiting() || state.text()?.trim() == wanted))
    }

    pub fn is_frozen(&self) -> Result<bool, CgroupError> {
        Ok(self.freezer.reading()?.text()?.trim() != "THAWED")
    }

    pub fn remove(self) -> Result<(), CgroupError> {
        let Self { dirs, blkio, .. } = self;
        let blkio = blkio.filter(|blkio| blkio.procs.get().is_some()).map(|blkio| blkio.dir);
        dirs.iter().chain(&blkio).try_for_each(|dir| tree::remove(dir))
    }
}
