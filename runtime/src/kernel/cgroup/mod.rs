//! Control groups in both versions: one hierarchy for each controller (v1, also beside an empty v2 hierarchy) and one for all (v2).
//!
//! Frequently used control files stay open: joining a cgroup through an open descriptor costs 3 us, by path 13 to 26 us.

mod container;
mod delegation;
pub mod devices;
pub mod disk;
mod error;
pub mod favordynmods;
mod lookup;
mod probe;
mod swap;
#[cfg(test)]
mod tests;
pub mod tree;
mod v1;
mod v2;
mod visible;

pub use container::{ContainerCgroup, JoinMethod};
pub use error::CgroupError;
pub use lookup::{base_of_group, group_of_process};
pub use probe::{clone_into, controller, device_list, freezer};
#[cfg(feature = "weakened-launcher")]
pub use v1::find as hierarchy_of;
pub use visible::{VisibleController, visible_controllers};

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// What all containers of the node together may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Thousandths of a CPU.
    pub cpu_milli: u64,
    pub memory_bytes: u64,
}

/// Freezing usually takes microseconds.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(1);

/// Spins until `is_reached` returns true. `path` and `wanted` are for the error message.
pub fn wait_for_freezer<E: From<CgroupError>>(
    path: &Path,
    wanted: &'static str,
    mut is_reached: impl FnMut() -> Result<bool, E>,
) -> Result<(), E> {
    let deadline = Instant::now() + FREEZE_TIMEOUT;
    while !is_reached()? {
        if Instant::now() > deadline {
            return Err(CgroupError::FreezeTimeout { path: path.to_owned(), wanted }.into());
        }
        std::thread::yield_now();
    }
    Ok(())
}

/// The node's cgroup (v2) or cgroups (v1). Those of containers are its children.
#[derive(Debug)]
pub enum NodeCgroup {
    V1(v1::NodeCgroupV1),
    V2(v2::NodeCgroupV2),
}

impl NodeCgroup {
    /// Finds the controllers below `root` (`/sys/fs/cgroup`) and creates the node's cgroup `parent`. On v2 it is created below `base` if given, else where
    /// this process has delegated access.
    pub fn prepare(
        root: &Path,
        parent: &str,
        capacity: Option<Capacity>,
        base: Option<&Path>,
    ) -> Result<Self, CgroupError> {
        if v2::is_mounted(root) {
            return Ok(Self::V2(v2::NodeCgroupV2::prepare(root, parent, capacity, base)?));
        }
        Ok(Self::V1(v1::NodeCgroupV1::prepare(root, parent, capacity)?))
    }

    /// Creates the cgroup of a container, or takes over an existing one.
    pub fn group(&self, name: &str) -> Result<ContainerCgroup, CgroupError> {
        match self {
            Self::V1(node) => Ok(ContainerCgroup::from_v1(node.group(name)?)),
            Self::V2(node) => Ok(ContainerCgroup::from_v2(node.group(name)?)),
        }
    }

    /// Names of all existing container cgroups.
    pub fn names(&self) -> Result<Vec<String>, CgroupError> {
        match self {
            Self::V1(node) => node.names(),
            Self::V2(node) => tree::children(node.dir()),
        }
    }

    /// Moves a launcher to where its children inherit the v1 device rules.
    pub fn add_launcher(&self, pid: u32) -> Result<(), CgroupError> {
        match self {
            Self::V1(node) => node.add_launcher(pid),
            Self::V2(_) => Ok(()),
        }
    }

    /// CPU time used by all containers since the cgroup was created.
    pub fn cpu_us(&self) -> Result<u64, CgroupError> {
        match self {
            Self::V1(node) => node.cpu_us(),
            Self::V2(node) => node.cpu_us(),
        }
    }

    /// Returns the memory of all containers. Caches count as free, as in the machine's `MemAvailable`.
    pub fn memory_bytes(&self) -> Result<u64, CgroupError> {
        match self {
            Self::V1(node) => node.memory_bytes(),
            Self::V2(node) => node.memory_bytes(),
        }
    }

    /// Removes the node's cgroup and the empty parents that were created for it.
    pub fn remove(&self) -> Result<(), CgroupError> {
        match self {
            Self::V1(node) => node.remove(),
            Self::V2(node) => node.remove(),
        }
    }

    /// Removes the node's cgroup unless it contains a container's. Returns whether it is gone.
    pub fn remove_if_unused(&self) -> Result<bool, CgroupError> {
        match self.names() {
            Ok(names) if names.is_empty() => self.remove().map(|()| true),
            Ok(_) => Ok(false),
            Err(CgroupError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(true),
            Err(error) => Err(error),
        }
    }
}
