//! File systems and mounts.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::mount::{FsOpenFlags, MountAttrFlags, fsopen};

use super::{Probed, optional, required, yes};
use crate::kernel::mount::{self, FsOption};
use crate::kernel::namespace;
use crate::launch::{detached_layers, device_layer};

/// Mounted in every container.
const FILE_SYSTEMS: [&str; 6] = ["overlay", "tmpfs", "proc", "sysfs", "devpts", "mqueue"];

pub fn rows(images: &Path) -> Vec<Probed> {
    vec![
        (
            required(
                "mount API (fsopen, fsmount, move_mount)",
                "mounts that only the container sees",
                "Linux 5.12 or newer; in a container, run it privileged",
            ),
            yes(tmpfs()),
        ),
        (
            required(
                "file systems overlay, tmpfs, proc, sysfs, devpts, mqueue",
                "the container's root file system",
                "modprobe overlay; a kernel built with CONFIG_OVERLAY_FS, CONFIG_POSIX_MQUEUE, CONFIG_DEVPTS_FS",
            ),
            file_systems(),
        ),
        (
            required(
                "id-mapped mounts on the file system with the images",
                "sharing an unpacked image between containers",
                "Linux 5.12 or newer; put the images on ext4, xfs or btrfs (--store)",
            ),
            idmapped_images(images),
        ),
        (
            optional(
                "id-mapped tmpfs",
                "sharing the device nodes between containers",
                "each container gets its own device nodes: starts take 0.1 ms longer (available since Linux 6.3)",
            ),
            yes(idmapped_tmpfs()),
        ),
        (
            optional(
                "overlay over detached mounts (lowerdir+)",
                "building root file systems without attaching their layers",
                "layers are briefly attached in the launcher's mount namespace: starts take 0.2 ms longer (available since Linux 6.15)",
            ),
            yes(detached_layers()),
        ),
        (
            optional(
                "cloning detached mounts",
                "sharing device nodes and /sys between containers",
                "each slot has its own, which costs 50 us and 20 KiB (available since Linux 6.15)",
            ),
            tmpfs().and_then(|tree| yes(mount::clone_mount(tree.as_fd(), c""))),
        ),
        (
            optional(
                "/proc of another PID namespace (pidns=)",
                "starting containers in an empty mount namespace",
                "each container unmounts its launcher's file systems: starts take 50 us longer (available since Linux 6.17)",
            ),
            yes(proc_of_other_namespace()),
        ),
    ]
}

fn proc_of_other_namespace() -> io::Result<OwnedFd> {
    let own = rustix::process::pidfd_open(rustix::process::getpid(), rustix::process::PidfdFlags::empty())?;
    mount::proc_of(namespace::pid_namespace_of(own.as_fd())?.as_fd())
}

fn tmpfs() -> io::Result<OwnedFd> {
    mount::create_detached("tmpfs", &[FsOption::Text("size", "64k")], MountAttrFlags::empty())
}

/// Opening a file system type also loads its module.
fn file_systems() -> io::Result<String> {
    FILE_SYSTEMS.iter().try_for_each(|name| match fsopen(*name, FsOpenFlags::FSOPEN_CLOEXEC) {
        Ok(_) => Ok(()),
        Err(error) => Err(io::Error::other(format!("{name}: {error}"))),
    })?;
    Ok("yes".to_owned())
}

fn idmapped_tmpfs() -> io::Result<OwnedFd> {
    let userns = namespace::user_namespace(0x3000_0000)?;
    let tree = device_layer()?;
    mount::set_idmap(tree.as_fd(), userns.as_fd())?;
    Ok(tree)
}

fn idmapped_images(images: &Path) -> io::Result<String> {
    let folder = images.ancestors().find(|ancestor| ancestor.is_dir()).unwrap_or(Path::new("/"));
    let kind = mount::file_system_type(folder).unwrap_or_else(|| "unknown".to_owned());
    let path = CString::new(folder.as_os_str().as_bytes())?;
    let userns = namespace::user_namespace(0x3000_0000)?;
    let tree = mount::clone_mount(rustix::fs::CWD, &path)?;
    match mount::set_idmap(tree.as_fd(), userns.as_fd()) {
        Ok(()) => Ok(kind),
        Err(error) => Err(io::Error::other(format!("{} is on {kind}: {error}", folder.display()))),
    }
}
