//! File systems and mounts.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::fs::StatVfsMountFlags;
use rustix::mount::{FsOpenFlags, MountAttrFlags, fsopen};

use super::{Probed, optional, required, yes};
use crate::kernel::mount::{self, FsOption};
use crate::kernel::namespace::{self, PROBE_FIRST_ID, on_own_thread};
use crate::launch::{try_detached_layers, try_empty_root, try_overlay_in_small_root};

/// Mounted in every container.
const FILE_SYSTEMS: [&str; 6] = ["overlay", "tmpfs", "proc", "sysfs", "devpts", "mqueue"];

pub fn rows(images: &Path) -> Vec<Probed> {
    let folder = images.ancestors().find(|ancestor| ancestor.is_dir()).unwrap_or(Path::new("/"));
    let mut rows = parts_of_a_root(folder);

    // Without its parts the overlay would fail too, and its remedy would mislead.
    if rows.iter().all(|(_, found)| found.is_ok()) {
        rows.push((
            required(
                "overlay on id-mapped layers",
                "the container's root file system",
                "Linux 5.19 or newer (Ubuntu 22.04: install linux-generic-hwe-22.04), and a root that is no initramfs",
            ),
            yes(plain_overlay(folder)),
        ));
    }

    rows.push((
        optional(
            "overlay over detached mounts (lowerdir+)",
            "keeping images mounted, and preparing root file systems",
            "each start mounts its layers itself, which takes longer (available since Linux 6.15)",
        ),
        yes(try_detached_layers()),
    ));
    rows.push((
        optional(
            "/proc of another PID namespace (pidns=)",
            "starting containers in an empty mount namespace",
            "each container unmounts its launcher's file systems: starts take 50 us longer (available since Linux 6.18)",
        ),
        yes(try_empty_root()),
    ));
    rows
}

fn parts_of_a_root(images: &Path) -> Vec<Probed> {
    vec![
        (
            required(
                "mount API (fsopen, fsmount, move_mount)",
                "mounts that only the container sees",
                "Linux 5.2 or newer; in a container, run it privileged",
            ),
            yes(tmpfs()),
        ),
        (
            required(
                "file systems overlay, tmpfs, proc, sysfs, devpts, mqueue",
                "the container's root file system",
                "modprobe overlay; a kernel built with CONFIG_OVERLAY_FS, CONFIG_POSIX_MQUEUE, CONFIG_UNIX98_PTYS",
            ),
            file_systems(),
        ),
        (
            required(
                "id-mapped mounts on the file system with the images",
                "sharing an unpacked image between containers",
                "put the images on ext4, xfs or btrfs (--store), with Linux 5.15 or newer",
            ),
            idmapped_images(images).map(|_| file_system_of(images)),
        ),
        (
            required(
                "executing programs on the file system with the images",
                "the programs of containers",
                "mount that file system without noexec, or put the images on another one (--store)",
            ),
            yes(allows_execution(images)),
        ),
    ]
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

fn file_system_of(folder: &Path) -> String {
    mount::file_system_type(folder).unwrap_or_else(|| "unknown".to_owned())
}

/// Returns a detached mount of the folder, with shifted owners.
fn idmapped_images(folder: &Path) -> io::Result<OwnedFd> {
    let userns = namespace::user_namespace(PROBE_FIRST_ID)?;
    let tree = mount::clone_host_tree(folder, false)?;
    match mount::set_idmap(tree.as_fd(), userns.as_fd()) {
        Ok(()) => Ok(tree),
        Err(error) => Err(io::Error::other(format!("{} is on {}: {error}", folder.display(), file_system_of(folder)))),
    }
}

fn allows_execution(folder: &Path) -> io::Result<()> {
    if rustix::fs::statvfs(folder)?.f_flag.contains(StatVfsMountFlags::NOEXEC) {
        return Err(io::Error::other(format!("{} is mounted with noexec", folder.display())));
    }
    Ok(())
}

fn plain_overlay(folder: &Path) -> io::Result<()> {
    let image = idmapped_images(folder)?;
    on_own_thread("probe", || try_overlay_in_small_root(image.as_fd()))
}
