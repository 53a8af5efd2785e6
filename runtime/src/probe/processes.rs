//! Namespaces, process control and seccomp.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use super::{Probed, Row, optional, required, yes};
use crate::kernel::{namespace, sys};

/// All namespaces except user namespaces, which are probed together with an id mapping.
fn namespaces() -> [(i32, Row); 6] {
    let row = |feature, needed_for| {
        required(feature, needed_for, "a kernel built with it (CONFIG_NAMESPACES); in a container, run it privileged")
    };
    [
        (libc::CLONE_NEWNS, row("mount namespaces", "own file systems")),
        (libc::CLONE_NEWPID, row("PID namespaces", "own process ids")),
        (libc::CLONE_NEWNET, row("network namespaces", "own addresses and ports")),
        (libc::CLONE_NEWIPC, row("IPC namespaces", "own shared memory and queues")),
        (libc::CLONE_NEWUTS, row("UTS namespaces", "own host name")),
        (libc::CLONE_NEWCGROUP, row("cgroup namespaces", "hiding other containers' names")),
    ]
}

pub fn rows() -> Vec<Probed> {
    let users = required(
        "user namespaces",
        "root in a container has no rights outside",
        "sysctl -w user.max_user_namespaces=65536; in a container, run it privileged",
    );
    let mut rows = vec![(users, yes(namespace::user_namespace(namespace::PROBE_FIRST_ID)))];
    rows.extend(namespaces().map(|(flag, row)| (row, yes(sys::try_clone(flag as u32 as u64, None)))));
    rows.push((
        required("seccomp filters", "restricting system calls", "a kernel built with CONFIG_SECCOMP_FILTER"),
        seccomp(),
    ));
    rows.push((
        required("pidfd", "noticing exits, and signals that never reach another process", "Linux 5.3 or newer"),
        yes(own_pidfd()),
    ));
    rows.push((
        optional(
            "unique pidfds (pidfs)",
            "recognizing running containers after a restart",
            "the start time identifies a process: starts take 15 us longer (available since Linux 6.9)",
        ),
        pidfs(),
    ));
    rows.push((
        optional(
            "joining all namespaces by pidfd",
            "executing programs in a running container",
            "`exec` does not work (available since Linux 5.8)",
        ),
        join(),
    ));
    rows.push((required("close_range", "keeping open files from containers", "Linux 5.11 or newer"), close_range()));
    rows.push((
        required(
            "lists of child processes",
            "finding a container's program",
            "a kernel built with CONFIG_PROC_CHILDREN",
        ),
        yes(std::fs::read("/proc/thread-self/children")),
    ));
    rows.push((
        optional(
            "pressure stall information",
            "reporting the node's pressure",
            "pressure is not reported (boot with psi=1)",
        ),
        yes(std::fs::read_to_string("/proc/pressure/cpu")),
    ));
    rows
}

fn seccomp() -> io::Result<String> {
    let actions = std::fs::read_to_string("/proc/sys/kernel/seccomp/actions_avail")?;
    match actions.split_whitespace().any(|action| action == "errno") {
        true => Ok("yes".to_owned()),
        false => Err(io::Error::other(format!("the action errno is missing, there is only {}", actions.trim()))),
    }
}

fn own_pidfd() -> io::Result<std::os::fd::OwnedFd> {
    Ok(rustix::process::pidfd_open(rustix::process::getpid(), rustix::process::PidfdFlags::empty())?)
}

fn pidfs() -> io::Result<String> {
    const PID_FS_MAGIC: i64 = 0x5049_4446;
    let system = rustix::fs::fstatfs(own_pidfd()?)?;
    if system.f_type == PID_FS_MAGIC {
        Ok("yes".to_owned())
    } else {
        Err(io::Error::other("all pidfds share one inode"))
    }
}

/// Joins the UTS namespace that this process is already in.
fn join() -> io::Result<String> {
    let own = own_pidfd()?;
    // SAFETY: plain call without effect.
    match unsafe { libc::syscall(libc::SYS_setns, own.as_fd().as_raw_fd(), libc::CLONE_NEWUTS) } {
        0 => Ok("yes".to_owned()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Marks numbers that no descriptor can have.
fn close_range() -> io::Result<String> {
    // SAFETY: no descriptor has such a number.
    match unsafe { libc::syscall(libc::SYS_close_range, u32::MAX - 1, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) } {
        0 => Ok("yes".to_owned()),
        _ => Err(io::Error::last_os_error()),
    }
}
