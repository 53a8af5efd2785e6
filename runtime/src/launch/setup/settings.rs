//! Settings that only the host may change for a container: hard resource limits and sysctls.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::fs::{Mode, OFlags};
use rustix::thread::{ThreadNameSpaceType, move_into_thread_name_spaces};

use super::{FirstProcess, failure};
use crate::kernel::namespace;
use crate::launch::wire::StepFailure;
use crate::spec::{ContainerSpec, ResourceLimit};

const STACK_SIZE: usize = 64 << 10;

/// Applies the settings of `spec` to the container of `process`, which waits meanwhile. `root_id` is the host id of the container's root and
/// `proc` the host's `/proc`.
pub fn apply(
    spec: &ContainerSpec,
    process: &FirstProcess,
    root_id: u32,
    proc: BorrowedFd<'_>,
) -> Result<(), StepFailure> {
    raise_hard_limits(process.pid, &spec.ulimits)?;
    if spec.sysctls.is_empty() {
        return Ok(());
    }
    // A thread of its own enters the namespaces, so that the launcher need not come back from them.
    std::thread::scope(|scope| {
        let write = || write_sysctls(&spec.sysctls, process.pidfd.as_fd(), root_id, proc);
        let thread = std::thread::Builder::new().stack_size(STACK_SIZE).spawn_scoped(scope, write);
        let thread = thread.map_err(|error| failure("start a thread that sets sysctls".to_owned(), &error))?;
        let panicked = || failure("set sysctls".to_owned(), &io::Error::other("the thread panicked"));
        thread.join().unwrap_or_else(|_| Err(panicked()))
    })
}

/// Allows a process to set its limits as high as `limits` demands. Its soft limits stay, which may matter to the init.
pub fn raise_hard_limits(pid: u32, limits: &[ResourceLimit]) -> Result<(), StepFailure> {
    limits.iter().try_for_each(|limit| {
        raise_hard_limit(pid, limit)
            .map_err(|error| failure(format!("raise the ulimit {} to {}", limit.name(), limit.hard), &error))
    })
}

fn raise_hard_limit(pid: u32, limit: &ResourceLimit) -> io::Result<()> {
    // The process has inherited this one's limits. To read them needs no privilege.
    let mut current = libc::rlimit64 { rlim_cur: 0, rlim_max: 0 };
    prlimit(0, limit.resource, None, Some(&mut current))?;
    if current.rlim_max >= limit.hard {
        return Ok(());
    }
    prlimit(pid, limit.resource, Some(&libc::rlimit64 { rlim_max: limit.hard, ..current }), None)
}

fn prlimit(pid: u32, resource: u32, new: Option<&libc::rlimit64>, old: Option<&mut libc::rlimit64>) -> io::Result<()> {
    let new = new.map_or(std::ptr::null(), std::ptr::from_ref);
    let old = old.map_or(std::ptr::null_mut(), std::ptr::from_mut);
    // SAFETY: both pointers are null or come from references.
    match unsafe { libc::syscall(libc::SYS_prlimit64, pid, resource, new, old) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn write_sysctls(
    sysctls: &[(String, String)],
    container: BorrowedFd<'_>,
    root_id: u32,
    proc: BorrowedFd<'_>,
) -> Result<(), StepFailure> {
    let namespaces = ThreadNameSpaceType::NETWORK | ThreadNameSpaceType::INTER_PROCESS_COMMUNICATION;
    move_into_thread_name_spaces(container, namespaces)
        .map_err(|error| failure("enter the container's namespaces to set sysctls".to_owned(), &error.into()))?;
    sysctls.iter().try_for_each(|(name, value)| {
        let written = match write_sysctl(name, value, proc) {
            // Newer kernels, also later releases of 6.1, give the settings of an IPC namespace to the container's root.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                namespace::as_user(root_id, || write_sysctl(name, value, proc)).flatten()
            }
            other => other,
        };
        written.map_err(|error| failure(format!("set the sysctl {name} to {value:?}"), &error))
    })
}

fn write_sysctl(name: &str, value: &str, proc: BorrowedFd<'_>) -> io::Result<()> {
    let path = format!("sys/{}", name.replace('.', "/"));
    let file = rustix::fs::openat(proc, path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
    rustix::io::write(file, value.as_bytes())?;
    Ok(())
}
