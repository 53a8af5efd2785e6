//! Network and mount namespaces of threads, and user namespaces that only carry an id mapping.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

use super::sys::{CloneArgs, clone3_on_stack, raw, with_signals_blocked};

/// The first host id of a user namespace that only a probe uses. No process runs with it.
pub const PROBE_FIRST_ID: u32 = 0x3000_0000;

pub fn current_network() -> io::Result<OwnedFd> {
    Ok(File::open("/proc/thread-self/ns/net")?.into())
}

/// Runs `work` with the calling thread in `network`, then returns to `home`. Costs two system calls. Aborts the process if the thread cannot
/// return, because everything it does afterwards would happen in the wrong network.
pub fn run_in_network<T>(home: BorrowedFd<'_>, network: BorrowedFd<'_>, work: impl FnOnce() -> T) -> io::Result<T> {
    move_into_link_name_space(network, Some(LinkNameSpaceType::Network))?;
    let return_home = ReturnHome(home);
    let result = work();
    drop(return_home);
    Ok(result)
}

/// Returns a detached clone of the root mount of a mount namespace, without the mounts below it.
///
/// The kernel clones only mounts of the caller's own namespace, so a temporary thread enters it.
pub fn clone_root_of(mounts: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let clone = || {
        let home = File::open("/proc/thread-self/ns/mnt")?;
        // SAFETY: gives this thread a root and a working directory of its own. Descriptors stay shared.
        unsafe { unshare_unsafe(UnshareFlags::FS)? };
        move_into_link_name_space(mounts, Some(LinkNameSpaceType::Mount))?;
        let root = super::mount::clone_mount(rustix::fs::CWD, c"/");
        // `join` returns before the kernel has dropped the thread's namespaces, which would delay the unmount.
        move_into_link_name_space(home.as_fd(), Some(LinkNameSpaceType::Mount))?;
        root
    };
    on_own_thread("clone-root", clone)
}

/// Runs `work` on a temporary thread, whose namespaces and credentials it may change for good.
pub fn on_own_thread<T: Send>(name: &str, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn_scoped(scope, work)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Returns the PID namespace of a process (Linux 6.11).
pub fn pid_namespace_of(pidfd: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    const PIDFD_GET_PID_NAMESPACE: libc::Ioctl = 0xff05;
    namespace_of(pidfd, PIDFD_GET_PID_NAMESPACE)
}

/// Returns the mount namespace of a process (Linux 6.11).
pub fn mount_namespace_of(pidfd: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    const PIDFD_GET_MNT_NAMESPACE: libc::Ioctl = 0xff03;
    namespace_of(pidfd, PIDFD_GET_MNT_NAMESPACE)
}

fn namespace_of(pidfd: BorrowedFd<'_>, which: libc::Ioctl) -> io::Result<OwnedFd> {
    // SAFETY: plain call on an open descriptor; the result is a new descriptor or -1.
    match unsafe { libc::ioctl(pidfd.as_raw_fd(), which, 0) } {
        -1 => Err(io::Error::last_os_error()),
        // SAFETY: the kernel just created this descriptor for us.
        fd => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
    }
}

/// Runs `work` with another effective user id and unchanged capabilities (requires SECBIT_NO_SETUID_FIXUP). Aborts the process if it cannot switch
/// back.
pub fn as_user<T>(uid: u32, work: impl FnOnce() -> T) -> io::Result<T> {
    // SAFETY: plain call. The raw system call changes only this thread; the libc function would change all.
    let become_user = |uid: u32| unsafe { libc::syscall(libc::SYS_setresuid, -1, uid, -1) };
    if become_user(uid) != 0 {
        return Err(io::Error::last_os_error());
    }
    let result = work();
    // After a change of ids, `fs.suid_dumpable` decides whether other processes may read this one's memory. Forbid it in any case.
    // SAFETY: plain call.
    let forbid_dump = || unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0) };
    if become_user(0) != 0 || forbid_dump() != 0 {
        std::process::abort();
    }
    Ok(result)
}

struct ReturnHome<'a>(BorrowedFd<'a>);

impl Drop for ReturnHome<'_> {
    fn drop(&mut self) {
        if let Err(error) = move_into_link_name_space(self.0, Some(LinkNameSpaceType::Network)) {
            tracing::error!(%error, "cannot return to the host's network namespace: aborting the process");
            std::process::abort();
        }
    }
}

/// Creates a user namespace that maps ids 0..65536 inside to `first`.. outside.
pub fn user_namespace(first: u32) -> io::Result<OwnedFd> {
    let map = format!("0 {first} 65536");
    user_namespace_with_maps([&map, &map])
}

/// Creates a user namespace with these contents of `uid_map` and `gid_map`.
///
/// The child that owns the namespace exits before the maps are written: its `/proc` entry stays usable until it is reaped.
pub fn user_namespace_with_maps(maps: [&str; 2]) -> io::Result<OwnedFd> {
    let mut stack = [0_u128; CHILD_STACK_WORDS];
    let args = CloneArgs {
        // CLONE_VM avoids copying page tables, whose cost grows with this process. No exit signal is set, so that no other thread's wait for
        // any child can reap it.
        flags: (libc::CLONE_NEWUSER | libc::CLONE_FILES | libc::CLONE_VM | libc::CLONE_VFORK) as u64,
        stack: stack.as_mut_ptr() as u64,
        stack_size: size_of_val(&stack) as u64,
        ..CloneArgs::default()
    };
    // SAFETY: CLONE_VFORK returns only after the child has released the stack. `exit_child` makes one raw system call, and signals are blocked.
    let pid = with_signals_blocked(|| unsafe { clone3_on_stack(&args, exit_child, 0) });
    if pid < 0 {
        return Err(io::Error::from_raw_os_error(-pid as i32));
    }
    let namespace = write_maps(pid as libc::c_long, maps);
    // SAFETY: our own child, not yet reaped.
    unsafe { libc::waitpid(pid as i32, std::ptr::null_mut(), libc::__WALL) };
    namespace
}

/// In units of 16 bytes: 1 KiB is enough for one system call.
const CHILD_STACK_WORDS: usize = 64;

/// # Safety
/// See [`clone3_on_stack`].
unsafe extern "C" fn exit_child(_: usize) -> ! {
    loop {
        // SAFETY: ends the child.
        unsafe { raw(libc::SYS_exit_group, [0; 6]) };
    }
}

fn write_maps(pid: libc::c_long, maps: [&str; 2]) -> io::Result<OwnedFd> {
    for (file, map) in ["uid_map", "gid_map"].into_iter().zip(maps) {
        std::fs::write(format!("/proc/{pid}/{file}"), map)?;
    }
    Ok(File::open(format!("/proc/{pid}/ns/user"))?.into())
}
