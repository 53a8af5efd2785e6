//! Replaces the launcher's root directory by a nearly empty one, which each container's mount namespace starts with.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{CWD, Mode};
use rustix::mount::{
    MountAttrFlags, MountPropagationFlags, MoveMountFlags, UnmountFlags, mount_change, move_mount, unmount,
};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::overlay::{self, LAYER_DIRS};
use crate::kernel::mount::{self, FsOption};
use crate::kernel::namespace;

pub fn unshare_mounts() -> io::Result<()> {
    // SAFETY: a new mount namespace does not invalidate anything that this process holds.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS)? };
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    Ok(())
}

/// Tries what launches from [`enter_empty_root`] need beside detached layers: a `/proc` that is made from outside its PID namespace, and
/// mounting on a detached mount.
pub fn try_empty_root() -> io::Result<()> {
    let own = rustix::process::pidfd_open(rustix::process::getpid(), rustix::process::PidfdFlags::empty())?;
    let proc = mount::proc_of(namespace::pid_namespace_of(own.as_fd())?.as_fd())?;
    mount::clone_without_origin(proc.as_fd()).map(drop)
}

/// Tries the mount of [`crate::steps::ChildStep::ExposeOutputs`] on the calling thread's own descriptors, and undoes it. Call it after
/// [`unshare_mounts`].
pub fn try_covering_own_fds() -> io::Result<()> {
    const OWN_FDS: &str = "/proc/thread-self/fd";
    attach(&empty_directory()?, OWN_FDS)?;
    Ok(unmount(OWN_FDS, UnmountFlags::DETACH)?)
}

/// Mounts an overlay over `image` in the way that needs no optional feature. Changes the root of the calling thread for good.
pub fn try_overlay_in_small_root(image: BorrowedFd<'_>) -> io::Result<()> {
    let failed = |action: &'static str| move |error: io::Error| io::Error::other(format!("cannot {action}: {error}"));
    unshare_mounts().and_then(|()| enter_small_root()).map_err(failed("change the root directory"))?;
    overlay::try_attached(image).map_err(failed("mount an overlay"))
}

/// Makes an empty, read-only directory the root and unmounts the host's tree. Returns the host's `/proc`.
pub fn enter_empty_root() -> io::Result<OwnedFd> {
    let proc = mount::clone_mount(CWD, c"/proc")?;
    attach(&empty_directory()?, "/proc")?;
    rustix::process::chdir("/proc")?;
    pivot()?;
    Ok(proc)
}

/// Makes a tmpfs with `proc`, `mnt`, `empty` and [`LAYER_DIRS`] the root and unmounts the host's tree, for kernels that do not support
/// [`enter_empty_root`]. `empty` covers directories that are hidden from containers. All containers share it, because a file system for
/// each would cost a tenth of a launch. As a consequence, containers can block each other by `flock` on that directory, which only affects
/// programs that lock it.
pub fn enter_small_root() -> io::Result<OwnedFd> {
    let proc = mount::clone_mount(CWD, c"/proc")?;
    let root = mount::create_detached(
        "tmpfs",
        &[FsOption::Text("mode", "0755"), FsOption::Text("size", "64k")],
        MountAttrFlags::empty(),
    )?;
    let empty = empty_directory()?;
    for dir in ["proc", "mnt", "empty"].into_iter().chain(LAYER_DIRS) {
        rustix::fs::mkdirat(&root, dir, Mode::from_raw_mode(0o755))?;
    }
    attach(&root, "/proc")?;
    rustix::process::chdir("/proc")?;
    attach(&proc, "proc")?;
    attach(&empty, "empty")?;
    pivot()?;
    Ok(proc)
}

fn attach(tree: &OwnedFd, target: &str) -> io::Result<()> {
    Ok(move_mount(tree.as_fd(), "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

/// Makes the working directory the root and unmounts the old one.
fn pivot() -> io::Result<()> {
    rustix::process::pivot_root(".", ".")?;
    unmount(".", UnmountFlags::DETACH)?;
    Ok(rustix::process::chdir("/")?)
}

/// Makes a directory that is empty and stays empty.
fn empty_directory() -> io::Result<OwnedFd> {
    mount::create_detached(
        "tmpfs",
        &[FsOption::Text("mode", "0555"), FsOption::Text("size", "4k"), FsOption::Text("nr_inodes", "1")],
        MountAttrFlags::MOUNT_ATTR_RDONLY
            | MountAttrFlags::MOUNT_ATTR_NOSUID
            | MountAttrFlags::MOUNT_ATTR_NODEV
            | MountAttrFlags::MOUNT_ATTR_NOEXEC,
    )
}
