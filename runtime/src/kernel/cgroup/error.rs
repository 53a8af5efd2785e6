use std::io;
use std::path::PathBuf;

use super::FREEZE_TIMEOUT;

/// A failed cgroup operation, with the file or directory concerned.
#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    #[error(
        "the cgroup controllers for CPU, memory, processes, freezing and devices are not all mounted at {0}; mount cgroup2 there"
    )]
    NotMounted(PathBuf),
    /// Only cgroups without processes can enable controllers for their children.
    #[error(
        "cgroup {path} contains processes ({pids:?}), so its child cgroups cannot have limits: move them into a cgroup of their own (mkdir {path}/system, then write each number to its cgroup.procs), or choose another cgroup"
    )]
    Occupied {
        path: PathBuf,
        /// 0 for processes outside this PID namespace.
        pids: Vec<u32>,
    },
    #[error(
        "cgroup {path} has no {controller} controller; a systemd service needs Delegate=yes, a container needs the host's controllers"
    )]
    ControllerMissing { path: PathBuf, controller: String },
    #[error("cannot create cgroup {path}")]
    Create {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot remove cgroup {path}")]
    Remove {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot load the BPF program that keeps containers from using the host's devices")]
    LoadDevices(#[source] io::Error),
    #[error("cannot attach the device filter to cgroup {path}")]
    Devices {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot limit block I/O: no disk found under {folder}")]
    NoDisk {
        /// The runtime's state directory.
        folder: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The kernel cannot freeze a process that is traced or waits for a disk.
    #[error("a process cannot be frozen, because it is traced or waits for I/O: {path} did not become {wanted} within {} s", FREEZE_TIMEOUT.as_secs())]
    FreezeTimeout { path: PathBuf, wanted: &'static str },
    #[error("cannot read {path}")]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot write {value:?} to {path}")]
    Write {
        path: PathBuf,
        value: String,
        #[source]
        source: io::Error,
    },
}
