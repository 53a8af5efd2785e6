//! Creates, configures, freezes and removes the cgroups of a bundle's container.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use oci_spec::runtime::Linux;
use serde::{Deserialize, Serialize};

use super::resources::{self, CgroupWrite};
use super::{OciError, filesystem};
use crate::kernel::cgroup::devices::{DeviceProgram, DeviceRule};
use crate::kernel::cgroup::{CgroupError, tree, wait_for_freezer};

const ROOT: &str = "/sys/fs/cgroup";
/// With cgroup v1, a container always gets a group of these controllers. It gets others if its configuration sets something there.
const ALWAYS: [&str; 7] = ["cpu", "cpuacct", "memory", "pids", "freezer", "devices", "blkio"];
/// Controllers that are enabled for new groups with cgroup v2.
const ENABLED: [&str; 7] = ["cpu", "cpuset", "io", "memory", "pids", "hugetlb", "rdma"];

/// The cgroup directories of one container. Stored between commands.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerCgroups {
    /// True with cgroup v2.
    pub is_v2: bool,
    /// Name of each hierarchy below `/sys/fs/cgroup` (empty with v2) and the container's directory in it.
    pub dirs: Vec<(String, PathBuf)>,
    /// Device rules with cgroup v2, which has no files for them.
    #[serde(skip)]
    pub devices: Vec<DeviceRule>,
}

impl ContainerCgroups {
    /// Computes the directories and the values to write. Creates nothing.
    pub fn plan(id: &str, linux: &Linux) -> Result<(Self, Vec<CgroupWrite>), OciError> {
        let below = below(id, linux)?;
        let is_v2 = Path::new(ROOT).join("cgroup.controllers").exists();
        let requested = linux.resources().as_ref();
        if is_v2 {
            let writes = requested.map(resources::v2_values).transpose()?.unwrap_or_default();
            let dirs = vec![(String::new(), Path::new(ROOT).join(below))];
            let devices = requested.map(resources::device_rules).transpose()?.unwrap_or_default();
            return Ok((Self { is_v2, dirs, devices }, writes));
        }
        let writes = requested.map(resources::v1_values).transpose()?.unwrap_or_default();
        let wanted =
            |controller: &str| ALWAYS.contains(&controller) || writes.iter().any(|w| w.controller == controller);
        let root = Path::new(ROOT);
        let mut dirs = Vec::new();
        for name in tree::children(root)? {
            if name.split(',').any(wanted) {
                let dir = root.join(&name).join(&below);
                dirs.push((name, dir));
            }
        }
        let has =
            |write: &CgroupWrite| dirs.iter().any(|(name, _)| name.split(',').any(|part| part == write.controller));
        match writes.iter().find(|write| !has(write)) {
            Some(write) => Err(OciError::refused(
                format!("linux.resources ({})", write.file),
                format!("the cgroup controller {} is not mounted below {ROOT}", write.controller),
            )),
            None => Ok((Self { is_v2, dirs, devices: Vec::new() }, writes)),
        }
    }

    pub fn host(&self) -> filesystem::HostCgroups {
        filesystem::HostCgroups { is_v2: self.is_v2, cgroups: self.dirs.clone() }
    }

    /// Creates missing directories and writes all limits. Removes them again after a failure.
    pub fn make(&self, writes: &[CgroupWrite]) -> Result<(), OciError> {
        let all = self.dirs.iter().try_for_each(|(name, dir)| self.make_one(name, dir));
        let made = all.and_then(|()| self.write(writes)).and_then(|()| self.list_devices());
        if let Err(error) = made {
            return match self.remove() {
                Ok(()) => Err(error),
                Err(undo) => {
                    tracing::error!(%undo, "cannot remove a cgroup after a failed launch");
                    Err(error)
                }
            };
        }
        Ok(())
    }

    fn list_devices(&self) -> Result<(), OciError> {
        let (false, Some((_, dir))) = (self.devices.is_empty(), self.dirs.first()) else { return Ok(()) };
        let attached =
            DeviceProgram::load_rules(&self.devices).and_then(|program| program.attach(File::open(dir)?.as_fd()));
        attached.map_err(OciError::kernel("load the device rules as a BPF program"))
    }

    fn make_one(&self, tree: &str, dir: &Path) -> Result<(), OciError> {
        if let Ok(true) = tree::create(dir) {
            return prepare(tree, dir);
        }
        let mut path = PathBuf::from(ROOT);
        let below = dir.strip_prefix(ROOT).unwrap_or(dir);
        for part in below.components() {
            if self.is_v2 {
                enable(&path);
            }
            path.push(part);
            if !path.exists() {
                tree::create(&path)?;
                prepare(tree, &path)?;
            }
        }
        Ok(())
    }

    pub fn write(&self, writes: &[CgroupWrite]) -> Result<(), OciError> {
        for same in writes.chunk_by(|one, next| (one.controller, &one.file) == (next.controller, &next.file)) {
            if let Some(dir) = self.dir(same[0].controller) {
                let file = tree::ControlFile::writing(dir.join(&same[0].file))?;
                same.iter().try_for_each(|write| file.set(&write.value))?;
            }
        }
        Ok(())
    }

    /// Returns the directory with a controller's files.
    pub fn dir(&self, controller: &str) -> Option<&Path> {
        let of = |(name, _): &&(String, PathBuf)| self.is_v2 || name.split(',').any(|part| part == controller);
        self.dirs.iter().find(of).map(|(_, dir)| dir.as_path())
    }

    /// Moves a process into all groups.
    pub fn join(&self, pid: u32) -> Result<(), OciError> {
        let pid = pid.to_string();
        self.dirs.iter().try_for_each(|(_, dir)| Ok(tree::write(&dir.join("cgroup.procs"), &pid)?))
    }

    /// Returns all processes, including those in groups that the container created below its own.
    pub fn pids(&self) -> Result<Vec<u32>, OciError> {
        let Some(dir) = self.dir("pids").or_else(|| self.dir("devices")) else { return Ok(Vec::new()) };
        let mut pids = Vec::new();
        collect(dir, &mut pids)?;
        Ok(pids)
    }

    /// Removes the group that counts processes. Returns false if it still has some. Cheaper than listing them.
    pub fn remove_if_empty(&self) -> bool {
        let counting = self.dir("pids").or_else(|| self.dir("devices"));
        counting.is_none_or(|dir| std::fs::remove_dir(dir).is_ok())
    }

    /// Freezes or thaws all processes and waits until that is done.
    pub fn freeze(&self, frozen: bool) -> Result<(), OciError> {
        let none = || OciError::refused("cgroups", "the cgroup freezer is missing: the container cannot be paused");
        let dir = self.dir("freezer").ok_or_else(none)?;
        let (file, value, state, want) = match (self.is_v2, frozen) {
            (true, true) => ("cgroup.freeze", "1", "cgroup.events", "frozen 1"),
            (true, false) => ("cgroup.freeze", "0", "cgroup.events", "frozen 0"),
            (false, true) => ("freezer.state", "FROZEN", "freezer.state", "FROZEN"),
            (false, false) => ("freezer.state", "THAWED", "freezer.state", "THAWED"),
        };
        tree::write(&dir.join(file), value)?;
        let state = dir.join(state);
        let stopped = wait_for_freezer(&state, want, || Ok(read(&state)?.lines().any(|line| line == want)));
        // If some process cannot be frozen, all continue.
        if frozen { stopped.or_else(|error| self.freeze(false).and(Err(error))) } else { stopped }
    }

    pub fn is_frozen(&self) -> bool {
        let Some(dir) = self.dir("freezer") else { return false };
        let (state, want) = if self.is_v2 { ("cgroup.events", "frozen 1") } else { ("freezer.state", "FROZEN") };
        read(&dir.join(state)).is_ok_and(|text| text.lines().any(|line| line == want))
    }

    /// Removes the groups and all groups below. Remaining processes must be exiting.
    pub fn remove(&self) -> Result<(), OciError> {
        self.dirs.iter().try_for_each(|(_, dir)| remove(dir))
    }
}

/// Copies CPUs and memory nodes from the parent into a new cpuset group. With cgroup v1 they are empty at first, and no process can join.
fn prepare(tree: &str, dir: &Path) -> Result<(), OciError> {
    if !tree.split(',').any(|controller| controller == "cpuset") {
        return Ok(());
    }
    for file in ["cpuset.cpus", "cpuset.mems"] {
        let above = read(&dir.parent().unwrap_or(dir).join(file))?;
        tree::write(&dir.join(file), above.trim())?;
    }
    Ok(())
}

fn read(path: &Path) -> Result<String, OciError> {
    std::fs::read_to_string(path).map_err(OciError::file("read", path))
}

fn remove(dir: &Path) -> Result<(), OciError> {
    if let Err(error) = std::fs::remove_dir(dir)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        match tree::children(dir) {
            Ok(below) => below.iter().try_for_each(|name| remove(&dir.join(name)))?,
            Err(CgroupError::Read { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error.into()),
        }
        tree::remove(dir)?;
    }
    Ok(())
}

fn collect(dir: &Path, pids: &mut Vec<u32>) -> Result<(), OciError> {
    match tree::pids(dir) {
        Ok(own) => pids.extend(own),
        Err(CgroupError::Read { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error.into()),
    }
    for name in tree::children(dir)? {
        collect(&dir.join(name), pids)?;
    }
    Ok(())
}

/// Enables all controllers for groups below. One that cannot be enabled, because the group has processes, fails later when a limit is written.
fn enable(dir: &Path) {
    let have = std::fs::read_to_string(dir.join("cgroup.controllers")).unwrap_or_default();
    for controller in have.split_whitespace().filter(|name| ENABLED.contains(name)) {
        if let Err(error) = tree::write(&dir.join("cgroup.subtree_control"), &format!("+{controller}")) {
            tracing::debug!(%error, "cannot enable a cgroup controller");
        }
    }
}

/// Returns the container's path from the root of each hierarchy. Refuses systemd's form `slice:prefix:name`, for which systemd would create the groups.
fn below(id: &str, linux: &Linux) -> Result<PathBuf, OciError> {
    let Some(path) = linux.cgroups_path().as_ref().filter(|path| !path.as_os_str().is_empty()) else {
        return Ok(Path::new("bellows-oci").join(id));
    };
    let text = path.to_string_lossy();
    if !text.contains('/') && text.matches(':').count() == 2 {
        let reason =
            format!("{text:?} needs systemd, which is not supported: use cgroupfs (podman: --cgroup-manager=cgroupfs)");
        return Err(OciError::refused("linux.cgroupsPath", reason));
    }
    let parts = super::mounts::inside(path);
    if parts.is_empty() {
        return Err(OciError::refused("linux.cgroupsPath", "must not be the root cgroup"));
    }
    use std::os::unix::ffi::OsStrExt;
    Ok(parts.iter().map(|part| std::ffi::OsStr::from_bytes(part)).collect())
}
