//! Configuration of a runtime.

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use crate::kernel::cgroup::Capacity;
pub use crate::net::{Ipv4Subnet, SubnetError};

/// The command of a launcher process: a program that calls `launch::launcher_main`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LauncherCommand {
    /// The executable, usually the running one.
    pub program: PathBuf,
    /// Arguments that make the program call `launcher_main`.
    pub args: Vec<OsString>,
}

impl LauncherCommand {
    /// The first argument with which an executable must call [`crate::launch::launcher_main`].
    pub const SUBCOMMAND: &str = "runtime-launcher";

    /// Uses the running executable, even after an upgrade has replaced the file: each version understands only its own
    /// launchers.
    pub fn of_this_executable() -> Self {
        Self { program: "/proc/self/exe".into(), args: vec![Self::SUBCOMMAND.into()] }
    }
}

/// How many slots (address, cgroups, id range) are kept ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolSizes {
    /// Slots made in advance and refilled in the background.
    pub ready: usize,
    /// Slots kept after use. Above this number, those are removed that no launch has needed for one `spell`.
    pub keep: usize,
    /// Length of the observation period for unused slots.
    pub spell: Duration,
}

impl Default for PoolSizes {
    fn default() -> Self {
        Self { ready: 32, keep: 32, spell: Duration::from_secs(30) }
    }
}

#[derive(Debug, Clone)]
pub struct RuntimeConfig {
    /// Directory for data that outlives this process: logs and container records.
    pub state: PathBuf,
    /// Path of the cgroup made in every hierarchy, such as `bellows/node-1`.
    pub cgroup_parent: String,
    /// Limits of that cgroup. `None`: the whole machine.
    pub capacity: Option<Capacity>,
    /// Addresses for containers.
    pub subnet: Ipv4Subnet,
    /// First host id of the containers' id ranges: 65,536 ids each, with one id between two ranges.
    pub uid_base: u32,
    /// Command that starts a launcher.
    pub launcher: LauncherCommand,
    /// Number of launcher processes. One for each CPU is useful, more are not.
    pub launchers: usize,
    pub pool: PoolSizes,
    /// Written to `/etc/resolv.conf` of containers with egress. All others get an empty file.
    pub nameservers: Vec<IpAddr>,
    /// The virtual addresses of apps, see [`crate::CallSockets`]. Its name server replaces `nameservers`.
    pub app_range: Option<Ipv4Subnet>,
}

impl RuntimeConfig {
    /// Returns a configuration with default values.
    pub fn new(state: PathBuf, cgroup_parent: String, subnet: Ipv4Subnet, launcher: LauncherCommand) -> Self {
        Self {
            state,
            cgroup_parent,
            capacity: None,
            subnet,
            uid_base: 0x1000_0000,
            launcher,
            launchers: std::thread::available_parallelism().map_or(1, usize::from).min(4),
            pool: PoolSizes::default(),
            nameservers: Vec::new(),
            app_range: None,
        }
    }
}
