//! The descriptor-based mount API. "Detached" file systems and mounts are not attached to any mount namespace until a container attaches them.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, OpenTreeFlags, fsconfig_create, fsconfig_set_fd,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount, open_tree,
};

#[derive(Debug)]
pub enum FsOption<'a> {
    Text(&'a str, &'a str),
    Flag(&'a str),
    /// The value is a file descriptor.
    Fd(&'a str, BorrowedFd<'a>),
}

/// Creates a detached file system.
pub fn create_detached(kind: &str, settings: &[FsOption<'_>], attributes: MountAttrFlags) -> io::Result<OwnedFd> {
    let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    let configured = settings.iter().try_for_each(|setting| match setting {
        FsOption::Text(key, value) => fsconfig_set_string(context.as_fd(), *key, *value),
        FsOption::Flag(key) => fsconfig_set_flag(context.as_fd(), *key),
        FsOption::Fd(key, fd) => fsconfig_set_fd(context.as_fd(), *key, fd),
    });
    configured
        .and_then(|()| fsconfig_create(context.as_fd()))
        .map_err(|e| with_kernel_message(context.as_fd(), e.into()))?;
    Ok(fsmount(context.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, attributes)?)
}

/// Creates a detached, read-only sysfs that shows the calling thread's network namespace.
pub fn sysfs() -> io::Result<OwnedFd> {
    let safe = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    create_detached("sysfs", &[], safe | MountAttrFlags::MOUNT_ATTR_RDONLY)
}

/// Creates a detached procfs for another PID namespace (Linux 6.18).
pub fn proc_of(namespace: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let safe = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    create_detached("proc", &[FsOption::Fd("pidns", namespace)], safe)
}

/// Adds the message that the kernel wrote to the file system context, if any, to a bare error number.
fn with_kernel_message(context: BorrowedFd<'_>, error: io::Error) -> io::Error {
    let mut text = [0_u8; 512];
    match rustix::io::read(context, &mut text) {
        Ok(n) if n > 2 => {
            let message = String::from_utf8_lossy(&text[2..n]).trim().to_owned();
            io::Error::new(error.kind(), format!("{error}: {message}"))
        }
        _ => error,
    }
}

/// Returns the type of the file system at `path`, from its nearest mount point.
pub fn file_system_type(path: &Path) -> Option<String> {
    let path = path.canonicalize().ok()?;
    let table = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let mounts = table.lines().filter_map(|line| {
        let (before, after) = line.split_once(" - ")?;
        Some((before.split(' ').nth(4)?, after.split(' ').next()?))
    });
    // Of two mounts at one path the later one is visible, and `max_by_key` returns the last maximum.
    let candidates = mounts.filter(|(mount_point, _)| path.starts_with(mount_point));
    candidates.max_by_key(|(mount_point, _)| mount_point.len()).map(|(_, kind)| kind.to_owned())
}

/// Clones the mount at `path`, without the mounts below it, as a detached mount.
pub fn clone_mount(dir: BorrowedFd<'_>, path: &CStr) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    Ok(open_tree(dir, path, flags)?)
}

/// Clones a detached mount that was cloned in another mount namespace, and uses it up (Linux 6.15).
///
/// The kernel lets only that namespace mount on it or clone it. As a part of a new tree, it has no such origin.
pub fn clone_without_origin(mount: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let tree = create_detached("tmpfs", &[], MountAttrFlags::empty())?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    move_mount(mount, c"", &tree, c"", flags)?;
    clone_mount(mount, c"")
}

/// `struct mount_attr` of mount_setattr.
#[repr(C)]
struct MountAttr {
    set: u64,
    clear: u64,
    propagation: u64,
    userns: u64,
}

/// Makes a detached mount id-mapped by `userns`, and read-only.
pub fn set_idmap(tree: BorrowedFd<'_>, userns: BorrowedFd<'_>) -> io::Result<()> {
    let set = libc::MOUNT_ATTR_IDMAP | libc::MOUNT_ATTR_RDONLY;
    change(tree, MountAttr { set, clear: 0, propagation: 0, userns: userns.as_raw_fd() as u64 })
}

/// Clears the read-only attribute of a detached mount.
pub fn make_writable(tree: BorrowedFd<'_>) -> io::Result<()> {
    change(tree, MountAttr { set: 0, clear: libc::MOUNT_ATTR_RDONLY, propagation: 0, userns: 0 })
}

fn change(tree: BorrowedFd<'_>, attr: MountAttr) -> io::Result<()> {
    // SAFETY: the path is a C string and attr has the size that is given.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attr,
            size_of::<MountAttr>(),
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Changes for [`set_attributes`].
#[derive(Debug, Clone, Copy, Default)]
pub struct MountAttributes<'a> {
    /// MOUNT_ATTR_* to set.
    pub set: u64,
    /// MOUNT_ATTR_* to clear.
    pub clear: u64,
    /// MS_SHARED, MS_PRIVATE, ... or 0.
    pub propagation: u64,
    /// Makes the mount id-mapped by this user namespace.
    pub userns: Option<BorrowedFd<'a>>,
}

/// Clones the host's mount at `path` as a detached mount. `recursive` includes the mounts below it.
pub fn clone_host_tree(path: &std::path::Path, recursive: bool) -> io::Result<OwnedFd> {
    let recurse = if recursive { OpenTreeFlags::AT_RECURSIVE } else { OpenTreeFlags::empty() };
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    Ok(open_tree(rustix::fs::CWD, path, flags | recurse)?)
}

/// Changes a detached mount, and with `recursive` all mounts below it.
pub fn set_attributes(tree: BorrowedFd<'_>, recursive: bool, change: MountAttributes<'_>) -> io::Result<()> {
    let idmap = if change.userns.is_some() { libc::MOUNT_ATTR_IDMAP } else { 0 };
    let attr = MountAttr {
        set: change.set | idmap,
        clear: change.clear,
        propagation: change.propagation,
        userns: change.userns.map_or(0, |userns| userns.as_raw_fd() as u64),
    };
    let flags = libc::AT_EMPTY_PATH | if recursive { libc::AT_RECURSIVE } else { 0 };
    // SAFETY: the path is a C string and attr has the size that is given.
    let result = unsafe {
        let size = size_of::<MountAttr>();
        libc::syscall(libc::SYS_mount_setattr, tree.as_raw_fd(), c"".as_ptr(), flags, &raw const attr, size)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
