//! The container specification: plain values, validated by [`ContainerSpec::check`].

use std::fmt;
use std::path::PathBuf;

use bellows_linux::{ULIMITS, capabilities, is_container_sysctl, syscalls};
use serde::{Deserialize, Serialize};

use crate::mount_spec::ContainerMount;
use crate::names;

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum SpecError {
    #[error("container id {0:?} must be 1 to 64 characters of a-z, 0-9, '.' and '-', and begin with a letter or digit")]
    Id(String),
    #[error("host name {0:?} must be 1 to 63 characters of a-z, A-Z, 0-9, '.' and '-'")]
    Hostname(String),
    #[error("container {0} has no program: `args` is empty")]
    NoProgram(ContainerId),
    #[error("{what} {path:?} of container {id} must be an absolute path")]
    NotAbsolute { id: ContainerId, what: &'static str, path: PathBuf },
    #[error("{what} of container {id} contains a NUL byte")]
    Nul { id: ContainerId, what: &'static str },
    #[error("environment entry {entry:?} of container {id} is not NAME=value")]
    Environment { id: ContainerId, entry: String },
    #[error("limit {what} of container {id} is {given}, but must be at least {least}")]
    TooSmall {
        id: ContainerId,
        what: &'static str,
        given: u64,
        /// The smallest value with which a container can start.
        least: u64,
    },
    #[error("container {id} requests {what} {number}, which is never granted: remove it from the specification")]
    NeverGiven { id: ContainerId, what: &'static str, number: u32 },
    #[error(
        "container {id} denies system call {number} ({name}), which its init process needs: remove it from the denied calls"
    )]
    Needed { id: ContainerId, name: &'static str, number: u32 },
    #[error(
        "sysctl {name:?} of container {id} cannot be set for a container: use one of net.*, kernel.shm*, kernel.msg*, kernel.sem or fs.mqueue.*"
    )]
    Sysctl { id: ContainerId, name: String },
    #[error("the soft limit {soft} of ulimit {name} of container {id} is above its hard limit {hard}")]
    SoftAboveHard { id: ContainerId, name: &'static str, soft: u64, hard: u64 },
    #[error("user or group id {given} of container {id} is outside 0..=65535")]
    OutsideRange { id: ContainerId, given: u32 },
}

/// Container id: `[a-z0-9][a-z0-9.-]{0,63}`. Used in file and cgroup names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ContainerId(String);

impl ContainerId {
    pub fn new(text: impl Into<String>) -> Result<Self, SpecError> {
        let text = text.into();
        let letter = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
        let good = (1..=64).contains(&text.len())
            && text.bytes().all(|b| letter(b) || b == b'.' || b == b'-')
            && text.bytes().next().is_some_and(letter);
        if good { Ok(Self(text)) } else { Err(SpecError::Id(text)) }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ContainerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for ContainerId {
    type Error = SpecError;
    fn try_from(text: String) -> Result<Self, SpecError> {
        Self::new(text)
    }
}

impl From<ContainerId> for String {
    fn from(id: ContainerId) -> Self {
        id.0
    }
}

/// User and groups of the program: ids inside the container's user namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
}

/// Limits of disk input and output per second. 0 means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IoLimits {
    pub read_bytes: u64,
    pub write_bytes: u64,
    pub read_operations: u64,
    pub write_operations: u64,
}

/// An address range, with TCP and UDP ports. Without ports it stands for all traffic.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EgressTarget {
    pub first: std::net::Ipv4Addr,
    pub prefix: u8,
    pub ports: Vec<u16>,
}

/// A resource limit (ulimit) of the container's programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceLimit {
    /// RLIMIT_*.
    pub resource: u32,
    pub soft: u64,
    pub hard: u64,
}

impl ResourceLimit {
    /// Returns the RLIMIT_* number for a name such as `nofile`.
    pub fn resource(name: &str) -> Option<u32> {
        ULIMITS.into_iter().find(|(known, _)| *known == name).map(|(_, resource)| resource)
    }

    pub fn name(&self) -> &'static str {
        ULIMITS.into_iter().find(|(_, resource)| *resource == self.resource).map_or("unknown", |(name, _)| name)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerLimits {
    /// Thousandths of a CPU, or [`Self::UNLIMITED_CPU`].
    pub cpu_milli: u64,
    /// Share of the CPU under contention: 1 to 10,000, usually 100. 0 derives it from `cpu_milli`, one CPU being 100.
    pub cpu_weight: u64,
    /// Includes page cache, tmpfs and kernel memory charged to the container.
    pub memory_bytes: u64,
    /// Memory that the node has promised to it. Above that, its usage always tells caches from other memory.
    #[serde(default)]
    pub reserved_bytes: u64,
    /// Processes and threads, including the init.
    pub processes: u64,
    /// Size of the writable layer, which is kept in memory and charged to the container unless [`ContainerSpec::scratch_on_disk`] is set.
    pub scratch_bytes: u64,
    /// Log size: both files of the rotation together.
    pub log_bytes: u64,
    /// RLIMIT_NOFILE of each process.
    pub open_files: u64,
    /// Applies to the disk that holds the node's state directory.
    pub io: IoLimits,
}

impl Default for ContainerLimits {
    fn default() -> Self {
        Self {
            cpu_milli: 1000,
            cpu_weight: 0,
            memory_bytes: 256 << 20,
            reserved_bytes: 0,
            processes: 256,
            scratch_bytes: 64 << 20,
            log_bytes: 4 << 20,
            open_files: 65_536,
            io: IoLimits::default(),
        }
    }
}

impl ContainerLimits {
    /// Stands for "no CPU limit" in `cpu_milli`. It needs a `cpu_weight`.
    pub const UNLIMITED_CPU: u64 = u64::MAX;

    /// Rejects limits with which a container cannot start. `id` is the container that they are for.
    pub fn check(&self, id: &ContainerId) -> Result<(), SpecError> {
        let least = [
            // The kernel's smallest quota is 1 ms in a period of 100 ms.
            ("cpu_milli", self.cpu_milli, 10),
            // Without a limit there is nothing to derive the weight from.
            ("cpu_weight", self.cpu_weight, u64::from(self.cpu_milli == Self::UNLIMITED_CPU)),
            // With less memory the set-up itself is killed.
            ("memory_bytes", self.memory_bytes, 1 << 20),
            // The init and the program.
            ("processes", self.processes, 2),
            // The three files of /etc and the directories above them.
            ("scratch_bytes", self.scratch_bytes, 64 << 10),
            // Two files of at least one page.
            ("log_bytes", self.log_bytes, 8 << 10),
            // The launcher moves the init's descriptors to numbers from 64 on before it executes the init.
            ("open_files", self.open_files, 72),
        ];
        match least.into_iter().find(|(_, given, least)| given < least) {
            Some((what, given, least)) => Err(SpecError::TooSmall { id: id.clone(), what, given, least }),
            None => Ok(()),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// Unique within one runtime until the container is forgotten.
    pub id: ContainerId,
    /// A network slot used by one tenant is never given to another.
    pub tenant: String,
    pub hostname: String,
    /// Further names in `/etc/hosts`. Without an address, a name means the container itself.
    pub extra_hosts: Vec<(String, Option<std::net::IpAddr>)>,
    /// The unpacked, read-only root file system of the image, with the image's own owners.
    pub root: PathBuf,
    /// Program and arguments. A program without a slash is searched for in `PATH` of `env`.
    pub args: Vec<String>,
    /// `NAME=value` entries. `PATH` and `HOSTNAME` are added when missing.
    pub env: Vec<String>,
    /// Created when missing.
    pub working_dir: PathBuf,
    pub user: User,
    pub limits: ContainerLimits,
    /// Numbers of capabilities removed from the default set.
    pub drop_capabilities: Vec<u8>,
    /// Numbers of system calls removed from the default filter.
    pub deny_calls: Vec<u32>,
    /// Numbers of capabilities beyond the default set. Only those of [`capabilities::GRANTABLE`] are accepted.
    pub add_capabilities: Vec<u8>,
    /// Numbers of system calls beyond the default filter. Only those of [`syscalls::GRANTABLE`] are accepted.
    pub add_calls: Vec<u32>,
    /// Allows connections to addresses beyond the node. Incoming connections from there are blocked in any case.
    pub egress: bool,
    /// Destinations that are allowed without `egress`.
    pub egress_to: Vec<EgressTarget>,
    /// Attached in this order.
    #[serde(skip)]
    pub mounts: Vec<ContainerMount>,
    /// Makes the root file system read-only. `/dev/shm` stays writable.
    pub read_only: bool,
    /// Size of `/dev/shm`, which is charged to the container. 0: that of the writable layer, or 64 MiB if that is on disk.
    pub shm_bytes: u64,
    pub ulimits: Vec<ResourceLimit>,
    /// Names and values of kernel settings in the container's own namespaces, for example `net.core.somaxconn`.
    pub sysctls: Vec<(String, String)>,
    /// Whether process 1 is Bellows' own init, which reaps processes and forwards signals. Otherwise the program is process 1: it must do that
    /// itself, and signals that it does not handle have no effect.
    pub init: bool,
    /// Signal for a graceful stop: 15 unless the image names another one.
    pub stop_signal: i32,
    /// Keeps the writable layer on the disk of the state directory, where it takes only the space that is used. The node must meet the
    /// requirements of volumes.
    #[serde(default)]
    pub scratch_on_disk: bool,
    /// With `scratch_on_disk`, a file from [`crate::volume::format_layer`] that keeps the writable layer beyond the
    /// container. One container uses it at a time, always with the same image.
    #[serde(default)]
    pub stored_layer: Option<PathBuf>,
    /// Runs only the init, for programs that [`crate::Runtime::execute`] starts. It exits with 0 on the stop signal and ignores other signals.
    /// The launch ignores `args` and `init`.
    #[serde(default)]
    pub idle: bool,
    /// The `oom_score_adj` of all its processes. A program that is executed in a running container gets that container's.
    pub oom_score: i16,
}

impl ContainerSpec {
    /// The smallest writable layer on disk. A file system needs room for its own records.
    pub const MIN_DISK_SCRATCH_BYTES: u64 = 1 << 20;

    /// Returns a specification with default limits and privileges.
    pub fn new(id: ContainerId, root: impl Into<PathBuf>, args: &[&str]) -> Self {
        let hostname = id.as_str().chars().take(63).collect();
        Self {
            id,
            tenant: String::new(),
            hostname,
            extra_hosts: Vec::new(),
            root: root.into(),
            args: args.iter().map(|a| (*a).to_owned()).collect(),
            env: Vec::new(),
            working_dir: PathBuf::from("/"),
            user: User::default(),
            limits: ContainerLimits::default(),
            drop_capabilities: Vec::new(),
            deny_calls: Vec::new(),
            add_capabilities: Vec::new(),
            add_calls: Vec::new(),
            egress: false,
            egress_to: Vec::new(),
            mounts: Vec::new(),
            read_only: false,
            shm_bytes: 0,
            ulimits: Vec::new(),
            sysctls: Vec::new(),
            init: true,
            stop_signal: 15,
            scratch_on_disk: false,
            stored_layer: None,
            idle: false,
            oom_score: crate::kernel::process::CONTAINER_OOM_SCORE,
        }
    }

    /// Validates everything that does not need the kernel.
    pub fn check(&self) -> Result<(), SpecError> {
        self.check_names()?;
        self.check_strings()?;
        self.check_user()?;
        self.check_more()?;
        self.check_settings()?;
        self.check_disk_scratch()?;
        self.limits.check(&self.id)
    }

    /// Returns whether process 1 is Bellows' own init.
    pub(crate) fn has_init(&self) -> bool {
        self.init || self.idle
    }

    fn check_disk_scratch(&self) -> Result<(), SpecError> {
        let given = self.limits.scratch_bytes;
        let least = Self::MIN_DISK_SCRATCH_BYTES;
        if self.scratch_on_disk && given < least {
            return Err(SpecError::TooSmall { id: self.id.clone(), what: "scratch_bytes", given, least });
        }
        Ok(())
    }

    fn check_names(&self) -> Result<(), SpecError> {
        let letter = |b: u8| b.is_ascii_alphanumeric() || b == b'.' || b == b'-';
        if !(1..=63).contains(&self.hostname.len()) || !self.hostname.bytes().all(letter) {
            return Err(SpecError::Hostname(self.hostname.clone()));
        }
        for (what, path) in [("root", &self.root), ("working directory", &self.working_dir)] {
            if !path.is_absolute() {
                return Err(SpecError::NotAbsolute { id: self.id.clone(), what, path: path.clone() });
            }
        }
        if self.idle { Ok(()) } else { self.check_program() }
    }

    pub(crate) fn check_program(&self) -> Result<(), SpecError> {
        if self.args.first().is_none_or(String::is_empty) {
            return Err(SpecError::NoProgram(self.id.clone()));
        }
        Ok(())
    }

    fn check_strings(&self) -> Result<(), SpecError> {
        let nul = |what| SpecError::Nul { id: self.id.clone(), what };
        if self.args.iter().any(|a| a.contains('\0')) {
            return Err(nul("an argument"));
        }
        if self.env.iter().any(|e| e.contains('\0')) {
            return Err(nul("an environment entry"));
        }
        if self.working_dir.as_os_str().as_encoded_bytes().contains(&0) {
            return Err(nul("the working directory"));
        }
        match self.env.iter().find(|e| e.find('=').is_none_or(|at| at == 0)) {
            Some(entry) => Err(SpecError::Environment { id: self.id.clone(), entry: entry.clone() }),
            None => Ok(()),
        }
    }

    fn check_user(&self) -> Result<(), SpecError> {
        let ids = [self.user.uid, self.user.gid];
        match ids.iter().chain(&self.user.groups).find(|id| **id > 65_535) {
            Some(given) => Err(SpecError::OutsideRange { id: self.id.clone(), given: *given }),
            None => Ok(()),
        }
    }

    /// Enforced whatever the caller's privileges and the administrator's settings are.
    fn check_more(&self) -> Result<(), SpecError> {
        let never = |what, number| SpecError::NeverGiven { id: self.id.clone(), what, number };
        let capability = |number: &&u8| !capabilities::GRANTABLE.iter().any(|(_, more)| more == *number);
        if let Some(number) = self.add_capabilities.iter().find(capability) {
            return Err(never("capability", (*number).into()));
        }
        let call = |number: &&u32| !syscalls::GRANTABLE.iter().any(|name| names::number(name) == Some(**number));
        if let Some(number) = self.add_calls.iter().find(call) {
            return Err(never("system call", *number));
        }
        let required = |number: &u32| {
            let name = syscalls::REQUIRED.into_iter().find(|name| names::number(name) == Some(*number))?;
            Some((name, *number))
        };
        match self.deny_calls.iter().find_map(required) {
            Some((name, number)) => Err(SpecError::Needed { id: self.id.clone(), name, number }),
            None => Ok(()),
        }
    }

    fn check_settings(&self) -> Result<(), SpecError> {
        if let Some((name, _)) = self.sysctls.iter().find(|(name, _)| !is_container_sysctl(name)) {
            return Err(SpecError::Sysctl { id: self.id.clone(), name: name.clone() });
        }
        match self.ulimits.iter().find(|limit| limit.soft > limit.hard) {
            Some(limit) => Err(SpecError::SoftAboveHard {
                id: self.id.clone(),
                name: limit.name(),
                soft: limit.soft,
                hard: limit.hard,
            }),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec() -> ContainerSpec {
        let id = ContainerId::new("web.7-1").expect("a good id");
        ContainerSpec::new(id, "/images/x", &["/bin/app"])
    }

    #[test]
    fn ids_are_validated() {
        for good in ["a", "0", "web-1.2", &"x".repeat(64)] {
            assert!(ContainerId::new(good).is_ok(), "{good}");
        }
        for bad in ["", ".", "-a", "..", "A", "a/b", "a b", &"x".repeat(65)] {
            assert_eq!(ContainerId::new(bad), Err(SpecError::Id(bad.to_owned())));
        }
    }

    #[test]
    fn a_minimal_specification_is_valid() {
        assert_eq!(spec().check(), Ok(()));
    }

    #[test]
    fn each_error_names_its_field() {
        type Change = fn(&mut ContainerSpec);
        let cases: [(&str, Change); 14] = [
            ("sysctl \"vm.swappiness\"", |s| s.sysctls = vec![("vm.swappiness".into(), "1".into())]),
            ("ulimit nofile", |s| s.ulimits = vec![ResourceLimit { resource: libc::RLIMIT_NOFILE, soft: 2, hard: 1 }]),
            ("capability 21", |s| s.add_capabilities = vec![19, 21]),
            ("system call 165", |s| s.add_calls = vec![165]),
            ("exit_group", |s| s.deny_calls = vec![libc::SYS_getpid as u32, libc::SYS_exit_group as u32]),
            ("host name", |s| s.hostname = "a_b".into()),
            ("has no program", |s| s.args.clear()),
            ("root", |s| s.root = "images".into()),
            ("working directory", |s| s.working_dir = "x".into()),
            ("an argument", |s| s.args.push("a\0b".into())),
            ("is not NAME=value", |s| s.env.push("=x".into())),
            ("outside 0..=65535", |s| s.user.groups.push(65_536)),
            ("memory_bytes", |s| s.limits.memory_bytes = 1),
            ("processes", |s| s.limits.processes = 1),
        ];
        for (want, change) in cases {
            let mut s = spec();
            change(&mut s);
            let output = s.check().expect_err(want).to_string();
            assert!(output.contains(want), "{output} does not name {want}");
        }
    }
}
