//! Computes the ordered set-up steps of a container from its specification. The launcher performs them afterwards.
//!
//! Three processes perform the steps: the launcher (on the host), the container's first process (in all its namespaces, sharing the
//! launcher's memory), and the program's process just before it executes the program. Everything a step needs is computed here,
//! because nothing can be allocated after the clone.

mod compute;
#[cfg(test)]
mod tests;

pub use self::compute::{copy_steps, exec_steps, plan};

use std::borrow::Cow;
use std::ffi::{CStr, CString, OsStr};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::kernel::cgroup::VisibleController;
use crate::launch::LaunchPhase;
use crate::mount_spec::AttachMode;
use crate::oci::BundleStep;
use crate::spec::ResourceLimit;

/// Steps of the launcher, in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostStep {
    /// Makes the writable layer: a file system of limited size. First, because later steps write into it or mount over it, and dropping it undoes them.
    WritableLayer { size_bytes: u64 },
    /// Writes a file of `/etc` into the writable layer before the overlay exists. This saves a bind mount for each file.
    EtcFile { name: &'static CStr, content: Vec<u8> },
    /// Makes the overlay of image, device layer and writable layer. After the files of `/etc`: no name may be added to an upper layer
    /// underneath an existing overlay. A root that was made in advance has these files already, empty and never read, so writing their
    /// content underneath is allowed.
    Overlay,
    /// Opens the container's output pipes in the overlay. Before the clone, because the child inherits them.
    Pipes,
    /// Enters the network slot, makes `/sys` there (a sysfs shows the network namespace of its maker and cannot be made inside the
    /// container), clones the first process, and returns to the host's network.
    Clone,
    /// Maps ids inside to ids outside. Only the parent may write the maps, and only after the clone.
    MapIds,
    /// Raises hard resource limits and writes sysctls, which the container's root may not do.
    ApplySettings,
    /// Joins the cgroups, so that everything that follows is accounted and limited. Runs while the child mounts; the child waits for it
    /// before it starts the program.
    JoinCgroups,
    /// Mounts the container's `/proc` on the overlay before the overlay is attached. Needed for a bare mount namespace: the kernel
    /// lets the child mount a proc only where a complete one is visible.
    MountProc,
}

/// Steps of the container's first process, in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChildStep {
    /// Makes the process die with the launcher, which it waits for. The kernel clears this setting at [`Self::BecomeRoot`]. From then on
    /// the process is in the container's cgroups, where the runtime finds it.
    DieWithLauncher,
    /// Attaches the overlay in the launcher's small mount tree and enters it. The mount namespace is a private copy of the launcher's.
    AttachRoot,
    /// Mounts a file system in the new root. Before pivot_root: a new `/proc` is allowed only where a complete one is visible.
    Mount {
        kind: &'static CStr,
        target: &'static CStr,
        flags: u64,
        data: Cow<'static, CStr>,
    },
    /// Attaches the `/sys` that the launcher made.
    AttachSys,
    /// Covers a file that reveals data of the host with `/dev/null`, as other OCI runtimes do. Before [`Self::UnmountHost`], which it does not
    /// need, and before capabilities are dropped.
    HideFile(&'static CStr),
    /// Covers a directory with an empty read-only one.
    HideDirectory(&'static CStr),
    /// Makes a part of a file system read-only.
    MakeReadOnly(&'static CStr),
    /// Makes the overlay the root. The launcher's tree is then mounted on top of it.
    PivotRoot,
    /// Unmounts the launcher's tree. From here on no path leads to the host.
    UnmountHost,
    /// Replaces [`Self::PivotRoot`] and [`Self::UnmountHost`] in a bare mount namespace. There is no host tree to unmount, and waiting for an
    /// unmount would be the longest of all steps. The escape tests also use it to show what those two steps protect against.
    ChangeRoot,
    Hostname(CString),
    /// Waits until ids are mapped and cgroups joined. The steps before need neither, so launcher and child work in parallel.
    AwaitLauncher,
    /// Makes a cgroup namespace. After joining the cgroups, so that its root is the container's own group.
    CgroupNamespace,
    /// Mounts the container's own cgroups below `/sys/fs/cgroup`, read-only, so that programs find their limits. After the cgroup namespace, which hides
    /// the host's cgroups. Without controllers, mounts cgroup v2.
    MountCgroups(Vec<VisibleController>),
    /// Becomes root of the user namespace. Until ids are mapped, the process has the overflow id.
    BecomeRoot,
    /// Gives `/dev/pts` and `/dev/shm` to root. The owner of the first depends on whether ids were already mapped when it was mounted, which is a
    /// race. The second was mounted with a group of the host, and at a date that would differ between containers.
    ChownMounts,
    /// Attaches a volume or a folder. As root of the container and in its root, so that links in the image cannot lead to the host.
    AttachTree(i32, CString),
    /// Attaches the one file of a tree. The file keeps its name in that tree, because programs such as cron ignore a file without a link.
    AttachFile(i32, CString),
    /// Makes an attached tree read-only. After all mounts, whose mount points may have to be created in it.
    MakeTreeReadOnly(i32, CString),
    /// Creates the working directory if it is missing, and gives it to the program's user and group. After the mounts, which it may lie in, and as
    /// root, because the user may not be allowed to.
    CreateWorkingDir {
        path: CString,
        owner: [u32; 2],
    },
    /// Sets a resource limit, soft and hard. Before capabilities are dropped: only root may raise some limits.
    SetLimit {
        resource: u32,
        /// Soft and hard.
        value: u64,
    },
    /// Makes the root file system read-only, after everything that writes to it.
    MakeRootReadOnly,
    /// Covers `/proc/1/fd` with the directory of the output pipes, because programs write to the log through it. The real one must stay closed:
    /// the init holds the host's log files and the record. After [`Self::MakeRootReadOnly`], whose effect this mount inherits.
    ExposeOutputs,
    /// Connects the standard streams and marks all other descriptors close-on-exec.
    ConnectStdio,
    /// Drops every capability that is not in the mask, from the bounding set too. After all mounts, which need CAP_SYS_ADMIN.
    /// Three of them stay until the process executes a program.
    Capabilities(u64),
    /// Sets no_new_privs. After the capabilities and before the filter, which needs it.
    NoNewPrivileges,
    /// Installs the system call filter. Last, because it denies most of the calls above.
    InstallFilter,
    /// Starts the program as process 2. It runs before the init is executed.
    StartProgram,
    /// Starts the program as process 1 of a PID namespace of its own, in which the init is invisible. Needs capabilities, so these are dropped
    /// afterwards here, and by the program's process for itself.
    StartProgramAsInit,
    /// Tells the launcher that an idle container has started.
    SkipProgram,
    /// Executes the init in this process, unless the program has already ended and there is nothing left for an init to do.
    BecomeInit,
    /// A step that only OCI bundles need.
    Bundle(BundleStep),
    /// Continues with the program's steps in this process, because the program of an OCI bundle has no init above it.
    BecomeProgram,
}

const HOSTS: &CStr = c"hosts";
const HOSTNAME: &CStr = c"hostname";
const RESOLV_CONF: &CStr = c"resolv.conf";
/// Files of `/etc` that every container gets.
pub const ETC_FILES: [&CStr; 3] = [HOSTS, HOSTNAME, RESOLV_CONF];

impl HostStep {
    /// Returns the phase whose end this step is recorded as.
    pub fn phase(&self) -> LaunchPhase {
        match self {
            Self::WritableLayer { .. } | Self::EtcFile { .. } => LaunchPhase::WritableLayerReady,
            Self::Overlay => LaunchPhase::OverlayMounted,
            Self::Pipes => LaunchPhase::PipesReady,
            Self::Clone => LaunchPhase::Cloned,
            Self::MapIds | Self::ApplySettings => LaunchPhase::IdsMapped,
            Self::JoinCgroups => LaunchPhase::CgroupsJoined,
            Self::MountProc => LaunchPhase::ProcMounted,
        }
    }
}

impl ChildStep {
    /// Returns the phase whose end this step is recorded as.
    pub fn phase(&self) -> LaunchPhase {
        match self {
            Self::DieWithLauncher => LaunchPhase::ChildStarted,
            Self::AttachRoot => LaunchPhase::RootAttached,
            Self::Mount { kind, .. } if *kind == c"proc" => LaunchPhase::ProcMounted,
            Self::Mount { .. } => LaunchPhase::DevMounted,
            Self::AttachSys => LaunchPhase::SysAttached,
            Self::HideFile(_) | Self::HideDirectory(_) => LaunchPhase::PathsHidden,
            Self::MakeReadOnly(_) => LaunchPhase::PathsProtected,
            Self::PivotRoot | Self::ChangeRoot => LaunchPhase::RootChanged,
            Self::UnmountHost | Self::Hostname(_) => LaunchPhase::HostUnmounted,
            Self::AwaitLauncher => LaunchPhase::Resumed,
            Self::CgroupNamespace | Self::BecomeRoot | Self::ChownMounts => LaunchPhase::LimitsSet,
            Self::MountCgroups(_) | Self::AttachTree(..) | Self::SetLimit { .. } => LaunchPhase::LimitsSet,
            Self::AttachFile(..) | Self::MakeTreeReadOnly(..) | Self::CreateWorkingDir { .. } => LaunchPhase::LimitsSet,
            Self::ConnectStdio | Self::MakeRootReadOnly | Self::ExposeOutputs => LaunchPhase::StdioConnected,
            Self::Capabilities(_) | Self::NoNewPrivileges => LaunchPhase::CapabilitiesDropped,
            Self::InstallFilter
            | Self::SkipProgram
            | Self::StartProgram
            | Self::StartProgramAsInit
            | Self::BecomeInit => LaunchPhase::FilterInstalled,
            // The process that launches a bundle records no phases.
            Self::Bundle(_) | Self::BecomeProgram => LaunchPhase::LimitsSet,
        }
    }
}

/// Steps of the program's process, in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProgramStep {
    /// Starts a session, so that signals to the program's group do not reach the init.
    StartSession,
    /// Closes everything but the standard streams. Before any path of the container is followed: an open descriptor makes the host's
    /// files reachable through `/proc/self/fd`, even one marked close-on-exec (CVE-2024-21626).
    CloseOtherFds,
    /// Leaves a descriptor open. Used by the escape tests only, to show what closing them protects against.
    LeakFd(i32),
    /// Sets a resource limit of the program. The launcher has raised the hard limit as far as needed.
    SetLimit(ResourceLimit),
    /// Sets supplementary groups, then group, then user: each needs privileges that the next one gives up.
    Groups(Vec<u32>),
    Group(u32),
    User(u32),
    /// Changes to the working directory. As the user, so that a directory without access is an error.
    WorkingDir(Vec<CString>),
    /// Allows all CPUs again. Late, because launcher, child and this process hand over to each other on one CPU, and waking another
    /// CPU costs as much as three of these steps.
    ResetAffinity,
    /// Resets signals: nothing blocked, nothing ignored.
    ResetSignals,
    /// Executes the first candidate that exists.
    Execute {
        candidates: Vec<CString>,
        args: Vec<CString>,
        env: Vec<CString>,
    },
    /// A step of the first process that a program which is its own init performs for itself.
    Child(ChildStep),
    /// A step that only OCI bundles need.
    Bundle(BundleStep),
}

/// Steps of a process that executes a program in a running container, which it has joined already.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnterStep {
    /// Connects the standard streams and closes everything else at once. Close-on-exec is not enough, because a working directory can be
    /// named through a descriptor.
    ConnectStdio,
    /// Makes the terminal the controlling one. After the session is started, which must not have one yet.
    SetTerminal,
    /// A step of the container's first process.
    Child(ChildStep),
    /// A step of the container's program.
    Program(ProgramStep),
    /// Changes to the working directory without creating it: a missing one is a mistake of the caller.
    WorkingDir(CString),
    /// Makes the process die with its supervisor. After the change of user, at which the kernel clears this setting.
    DieWithSupervisor,
}

/// All steps of one launch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchPlan {
    pub host: Vec<HostStep>,
    pub child: Vec<ChildStep>,
    pub program: Vec<ProgramStep>,
}

impl LaunchPlan {
    /// Returns the program's working directory.
    pub fn working_dir(&self) -> &Path {
        let dirs = self.program.iter().find_map(|step| match step {
            ProgramStep::WorkingDir(dirs) => dirs.last(),
            _ => None,
        });
        dirs.map_or(Path::new("/"), |dir| Path::new(OsStr::from_bytes(dir.as_bytes())))
    }
}

/// What the node adds to the specification.
#[derive(Debug, Clone)]
pub struct NodeParameters {
    pub address: Ipv4Addr,
    /// For resolv.conf.
    pub nameservers: Vec<IpAddr>,
    pub search_domain: String,
    /// Descriptors of detached trees, with their paths in the container.
    pub mounts: Vec<(i32, (PathBuf, AttachMode))>,
    /// Those of [`HIDDEN_FILES`], [`HIDDEN_DIRECTORIES`] and [`READ_ONLY`] that exist on this kernel.
    pub present: Vec<&'static CStr>,
    /// See [`ChildStep::MountCgroups`].
    pub visible_controllers: Vec<VisibleController>,
    /// Whether the kernel has IPv6. Containers can use it on their loopback device only.
    pub has_ipv6: bool,
    /// Whether [`ChildStep::ExposeOutputs`] is possible. SELinux may forbid it.
    pub can_expose_outputs: bool,
    /// The launcher's own limit, which containers cannot exceed.
    pub max_open_files: u64,
    /// Whether the launcher's mount namespace holds only an empty directory.
    pub bare: bool,
}

/// Files that OCI runtimes hide by default.
pub const HIDDEN_FILES: [&CStr; 8] = [
    c"proc/interrupts",
    c"proc/kcore",
    c"proc/keys",
    c"proc/latency_stats",
    c"proc/timer_list",
    c"proc/timer_stats",
    c"proc/sched_debug",
    c"proc/kallsyms",
];
/// Directories that OCI runtimes hide by default.
pub const HIDDEN_DIRECTORIES: [&CStr; 5] =
    [c"proc/acpi", c"proc/asound", c"proc/scsi", c"sys/firmware", c"sys/devices/virtual/powercap"];
/// Paths that OCI runtimes make read-only by default.
pub const READ_ONLY: [&CStr; 5] = [c"proc/bus", c"proc/fs", c"proc/irq", c"proc/sys", c"proc/sysrq-trigger"];
