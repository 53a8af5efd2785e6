//! The device layer: a read-only tree with `/dev` and the mount points of every container. It is the top lower layer of each overlay.
//!
//! Device nodes work through an overlay that the host has mounted, so a container needs neither its own `/dev` mount nor mknod.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags, chmodat, chownat, fsetxattr, makedev,
    mkdirat, mknodat, openat, symlinkat, utimensat,
};
use rustix::io::Errno;
use rustix::mount::MountAttrFlags;

use crate::kernel::mount::{self, FsOption};

const DIRECTORIES: [(&str, u32); 9] = [
    ("proc", 0o555),
    ("sys", 0o555),
    ("dev", 0o755),
    ("dev/pts", 0o755),
    ("dev/shm", 0o1777),
    ("dev/mqueue", 0o1777),
    ("dev/bellows", 0o755),
    ("dev/bellows/fd", 0o755),
    ("etc", 0o755),
];
/// Directories that hide the image's: the first two are mount points, and `/dev` is the same for every image.
const OPAQUE: [&str; 3] = ["proc", "sys", "dev"];
const NODES: [(&str, u32, u32); 6] = [
    ("dev/null", 1, 3),
    ("dev/zero", 1, 5),
    ("dev/full", 1, 7),
    ("dev/random", 1, 8),
    ("dev/urandom", 1, 9),
    ("dev/tty", 5, 0),
];
const LINKS: [(&str, &str); 6] = [
    ("/dev/null", "dev/bellows/fd/0"),
    ("/proc/self/fd", "dev/fd"),
    ("/proc/self/fd/0", "dev/stdin"),
    ("/proc/self/fd/1", "dev/stdout"),
    ("/proc/self/fd/2", "dev/stderr"),
    ("pts/ptmx", "dev/ptmx"),
];

/// The busy mark: an app holds it open for writing while it works. The shared tree has a single named pipe, but each overlay connects only
/// its own readers and writers. Each init holds the reading end open, so opening the mark never blocks.
const MARK: &str = "dev/bellows/busy";

/// The pipes for standard output and standard error, which each overlay has for itself like the busy mark. They have names so that their directory
/// can cover `/proc/1/fd`. Every user of the container may write to them.
pub const OUTPUTS: [&str; 2] = ["dev/bellows/fd/1", "dev/bellows/fd/2"];

/// Makes the tree, detached.
pub fn layer() -> io::Result<OwnedFd> {
    let tree = mount::create_detached(
        "tmpfs",
        &[FsOption::Text("mode", "0755"), FsOption::Text("size", "64k")],
        MountAttrFlags::empty(),
    )?;
    fill(tree.as_fd())?;
    Ok(tree)
}

/// Creates all entries in `dir`. Existing directories are kept. The result does not depend on the umask.
pub fn fill(dir: BorrowedFd<'_>) -> io::Result<()> {
    let chmod = |path: &str, mode: u32| chmodat(dir, path, Mode::from_raw_mode(mode), AtFlags::empty());
    for (path, mode) in DIRECTORIES {
        match mkdirat(dir, path, Mode::from_raw_mode(mode)) {
            Err(error) if error != Errno::EXIST => return Err(error.into()),
            _ => chmod(path, mode)?,
        }
    }
    for path in OPAQUE {
        let directory = openat(dir, path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        fsetxattr(directory, "trusted.overlay.opaque", b"y", XattrFlags::empty())?;
    }
    for (path, major, minor) in NODES {
        mknodat(dir, path, FileType::CharacterDevice, Mode::from_raw_mode(0o666), makedev(major, minor))?;
        chmod(path, 0o666)?;
    }
    for (path, mode) in [(MARK, 0o666), (OUTPUTS[0], 0o622), (OUTPUTS[1], 0o622)] {
        mknodat(dir, path, FileType::Fifo, Mode::from_raw_mode(mode), 0)?;
        chmod(path, mode)?;
    }
    for (to, path) in LINKS {
        symlinkat(to, dir, path)?;
    }
    // Last, because creating an entry changes the date of its directory.
    paths().try_for_each(|path| Ok(utimensat(dir, path, &ALWAYS, AtFlags::SYMLINK_NOFOLLOW)?))
}

/// Checks that a container has replaced none of the entries that a launch opens or mounts on.
///
/// A launch follows these paths before it has entered the root and dropped its privileges, so none may be a link.
pub fn check_intact(root: BorrowedFd<'_>) -> io::Result<()> {
    // Parents come before their entries.
    let directories =
        DIRECTORIES.into_iter().filter(|(path, _)| *path != "etc").map(|(path, _)| (path, FileType::Directory, 0));
    let pipes = OUTPUTS.map(|path| (path, FileType::Fifo, 0));
    let null = ("dev/null", FileType::CharacterDevice, makedev(1, 3));
    for (path, kind, device) in directories.chain(pipes).chain([null]) {
        match rustix::fs::statat(root, path, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(found) if FileType::from_raw_mode(found.st_mode) == kind && found.st_rdev == device => {}
            Ok(_) | Err(Errno::NOENT) => return Err(io::Error::other(format!("/{path} was removed or replaced"))),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Returns the paths of everything that [`fill`] creates.
fn paths() -> impl Iterator<Item = &'static str> {
    let directories = DIRECTORIES.into_iter().map(|(path, _)| path);
    let nodes = NODES.into_iter().map(|(path, ..)| path);
    directories.chain(nodes).chain([MARK]).chain(OUTPUTS).chain(LINKS.into_iter().map(|(_, path)| path))
}

/// The date of generated files: the same on every node and at any time.
pub const ALWAYS: Timestamps = date(0, 0);

/// Returns timestamps with the same time of last access and last modification.
pub const fn date(seconds: i64, nanoseconds: i64) -> Timestamps {
    let at = Timespec { tv_sec: seconds, tv_nsec: nanoseconds };
    Timestamps { last_access: at, last_modification: at }
}

/// Makes `owner` the user and group of everything that [`fill`] created.
pub fn set_owner(dir: BorrowedFd<'_>, owner: u32) -> io::Result<()> {
    let (user, group) = (Some(Uid::from_raw(owner)), Some(Gid::from_raw(owner)));
    paths().try_for_each(|path| {
        chownat(dir, path, user, group, AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(())
    })
}

/// Returns a clone of the shared tree with shifted owners. Needs [`super::LayerMode::Detached`].
pub fn shifted(shared: BorrowedFd<'_>, userns: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let copy = mount::clone_mount(shared, c"")?;
    mount::set_idmap(copy.as_fd(), userns)?;
    Ok(copy)
}
