//! Joins a running container: all namespaces at once by its pidfd, the cgroups by descriptors that were opened before.
//!
//! The joining process is a fork of the launcher. It cannot be dumped, and its memory belongs to the host's user namespace. So no process
//! inside can trace it or read its `/proc` entry, whatever capabilities it has there. It keeps only the descriptors that it was given.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};

use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

/// The namespaces of a container.
const ALL: i32 = libc::CLONE_NEWUSER
    | libc::CLONE_NEWNS
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWNET
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUTS
    | libc::CLONE_NEWCGROUP;

/// Enters every namespace of the process behind `pidfd` except the kinds in `shared`, and becomes root there. Root and working directory
/// become the container's; only later children are in its PID namespace. This process must have one thread.
pub fn namespaces(pidfd: BorrowedFd<'_>, shared: i32) -> io::Result<()> {
    // SAFETY: this process has one thread and uses no earlier path, id or memory map afterwards.
    unsafe {
        checked(libc::syscall(libc::SYS_setns, pidfd.as_raw_fd(), ALL & !shared))?;
        checked(libc::syscall(libc::SYS_setresgid, 0, 0, 0))?;
        checked(libc::syscall(libc::SYS_setgroups, 0, std::ptr::null::<libc::gid_t>()))?;
        checked(libc::syscall(libc::SYS_setresuid, 0, 0, 0))?;
        // A change of ids resets this to the administrator's default (fs.suid_dumpable).
        checked(libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0).into())?;
        libc::umask(0o022);
    }
    Ok(())
}

/// Returns a pidfd of the program behind a container's init: the init's first child. `proc` is the host's `/proc`.
pub fn program_of(proc: BorrowedFd<'_>, init: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let read = |path: String| {
        let file = rustix::fs::openat(proc, path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
        io::read_to_string(File::from(file))
    };
    let ended = || io::Error::other("it has exited");
    let info = read(format!("self/fdinfo/{}", init.as_raw_fd()))?;
    let pid = info.lines().find_map(|line| line.strip_prefix("Pid:")).ok_or_else(ended)?.trim();
    let children = read(format!("{pid}/task/{pid}/children"))?;
    let program = children.split_whitespace().next().and_then(|pid| Pid::from_raw(pid.parse().ok()?));
    Ok(pidfd_open(program.ok_or_else(ended)?, PidfdFlags::empty())?)
}

/// The files that add a process to the container's cgroups. Opened on the host's side, because the kernel checks the opener's permissions.
#[derive(Debug)]
pub struct CgroupProcsFiles(Vec<File>);

impl CgroupProcsFiles {
    /// Takes `cgroup.procs` files, or the directory of one v2 group.
    pub fn new(fds: Vec<OwnedFd>, is_directory: bool) -> io::Result<Self> {
        if !is_directory {
            return Ok(Self(fds.into_iter().map(File::from).collect()));
        }
        let open = |dir: OwnedFd| {
            rustix::fs::openat(&dir, c"cgroup.procs", OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty()).map(File::from)
        };
        Ok(Self(fds.into_iter().map(open).collect::<Result<_, _>>()?))
    }

    /// Adds a process, by its pid on the host, to all cgroups.
    pub fn add(&self, pid: i32) -> io::Result<()> {
        let text = pid.to_string();
        self.0.iter().try_for_each(|mut procs| procs.write_all(text.as_bytes()))
    }
}

/// Closes every descriptor that is not in `keep`.
pub fn close_all_but(keep: &[RawFd]) -> io::Result<()> {
    let mut keep: Vec<u32> = keep.iter().filter_map(|fd| u32::try_from(*fd).ok()).collect();
    keep.sort_unstable();
    let mut first = 0;
    for fd in keep {
        if fd > first {
            close_range(first, fd - 1)?;
        }
        first = fd + 1;
    }
    close_range(first, u32::MAX)
}

fn close_range(first: u32, last: u32) -> io::Result<()> {
    // SAFETY: this process uses only the kept descriptors from now on. Owners of the others are neither used nor dropped.
    checked(unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) })
}

fn checked(result: libc::c_long) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
