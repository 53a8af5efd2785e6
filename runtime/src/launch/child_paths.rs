//! The child's steps that create paths and mounts after it has entered the container's root. The rules of [`super::child`] apply.
//!
//! The child still has descriptors of the host, so paths of the app are never resolved through the links in `/proc` (CVE-2024-21626).

use std::ffi::CStr;

use super::child::{at, call};
use crate::kernel::cgroup::VisibleController;
use crate::mount_spec::SINGLE_FILE;

const HERE: usize = libc::AT_FDCWD as isize as usize;
const MISSING: isize = -(libc::ENOENT as isize);
const TOO_LONG: isize = -(libc::ENAMETOOLONG as isize);
/// Limits for links whose target is missing. Each one takes room on the child's small stack.
const MAX_DANGLING_LINKS: u32 = 8;
const MAX_LINK_BYTES: usize = 1024;

/// What to create where a path is missing.
#[derive(Clone, Copy)]
struct MissingPath {
    is_directory: bool,
    /// User and group. `None` for root.
    owner: Option<[u32; 2]>,
    links_left: u32,
}

impl MissingPath {
    const DIRECTORY: Self = Self { is_directory: true, owner: None, links_left: MAX_DANGLING_LINKS };

    /// Returns a descriptor of the path. Creates its missing parts, also behind symbolic links.
    fn open_or_create(self, path: &CStr) -> isize {
        match open(HERE, at(path)) {
            MISSING => self.walk(HERE, path.to_bytes()),
            found => found,
        }
    }

    fn walk(self, start: usize, path: &[u8]) -> isize {
        let mut current = open(start, at(if path.first() == Some(&b'/') { c"/" } else { c"." }));
        let mut names = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).peekable();
        while current >= 0
            && let Some(name) = names.next()
        {
            let is_directory = self.is_directory || names.peek().is_some();
            let next = Self { is_directory, ..self }.enter(current as usize, name);
            close(current);
            current = next;
        }
        current
    }

    fn enter(self, parent: usize, name: &[u8]) -> isize {
        let mut terminated = [0_u8; 256];
        if name.len() >= terminated.len() {
            return TOO_LONG;
        }
        terminated.iter_mut().zip(name).for_each(|(to, from)| *to = *from);
        let name = terminated.as_ptr() as usize;
        let found = open(parent, name);
        if found != MISSING {
            return found;
        }
        let mut link = [0_u8; MAX_LINK_BYTES];
        let length = call(libc::SYS_readlinkat, [parent, name, link.as_mut_ptr() as usize, link.len(), 0, 0]);
        match (link.get(..length as usize), self.links_left.checked_sub(1)) {
            (None, _) => self.create(parent, name),
            (Some(target), Some(links_left)) if target.len() < MAX_LINK_BYTES => {
                Self { links_left, ..self }.walk(parent, target)
            }
            (Some(_), _) => TOO_LONG,
        }
    }

    fn create(self, parent: usize, name: usize) -> isize {
        let mut result = match self.is_directory {
            true => call(libc::SYS_mkdirat, [parent, name, 0o755, 0, 0, 0]),
            false => call(libc::SYS_mknodat, [parent, name, (libc::S_IFREG | 0o644) as usize, 0, 0, 0]),
        };
        if let (0, Some([uid, gid])) = (result, self.owner) {
            let flags = libc::AT_SYMLINK_NOFOLLOW as usize;
            result = call(libc::SYS_fchownat, [parent, name, uid as usize, gid as usize, flags, 0]);
        }
        // Another container may create the same path in a shared volume.
        if result == 0 || result == -(libc::EEXIST as isize) { open(parent, name) } else { result }
    }
}

fn open(parent: usize, path: usize) -> isize {
    // `struct open_how`: flags, mode and resolve.
    let how = [(libc::O_PATH | libc::O_CLOEXEC) as u64, 0, libc::RESOLVE_NO_MAGICLINKS];
    call(libc::SYS_openat2, [parent, path, &raw const how as usize, size_of_val(&how), 0, 0])
}

fn close(fd: isize) {
    call(libc::SYS_close, [fd as usize, 0, 0, 0, 0, 0]);
}

/// The descriptor is closed with all others before the program runs.
pub fn create_working_dir(path: &CStr, owner: [u32; 2]) -> isize {
    let opened = MissingPath { owner: Some(owner), ..MissingPath::DIRECTORY }.open_or_create(path);
    // The program's process reports these when it changes to the path. By then it may follow the links in `/proc`.
    let is_reported_later = [libc::ELOOP, libc::ENOTDIR, libc::EACCES].iter().any(|errno| opened == -(*errno as isize));
    if is_reported_later { 0 } else { opened.min(0) }
}

pub fn attach_tree(tree: i32, target: &CStr) -> isize {
    attach(tree as usize, target, MissingPath::DIRECTORY)
}

/// Before Linux 6.15 only a part of an attached mount can be cloned, so the tree covers another directory for a moment.
pub fn attach_file(tree: i32, target: &CStr) -> isize {
    const TEMPORARY: &CStr = c"/dev/mqueue";
    let attached = attach_tree(tree, TEMPORARY);
    if attached < 0 {
        return attached;
    }
    let flags = (libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC) as usize;
    let file = call(libc::SYS_open_tree, [tree as usize, at(SINGLE_FILE), flags, 0, 0, 0]);
    if file < 0 {
        return file;
    }
    let result = match call(libc::SYS_umount2, [at(TEMPORARY), libc::MNT_DETACH as usize, 0, 0, 0, 0]) {
        0 => attach(file as usize, target, MissingPath { is_directory: false, ..MissingPath::DIRECTORY }),
        error => error,
    };
    close(file);
    result
}

fn attach(tree: usize, target: &CStr, missing: MissingPath) -> isize {
    /// MOVE_MOUNT_F_EMPTY_PATH and MOVE_MOUNT_T_EMPTY_PATH.
    const BY_DESCRIPTORS: usize = 0x44;
    let place = missing.open_or_create(target);
    if place < 0 {
        return place;
    }
    let result = call(libc::SYS_move_mount, [tree, at(c""), place as usize, at(c""), BY_DESCRIPTORS, 0]);
    close(place);
    result
}

/// Mounts below the tree stay as they are.
pub fn make_read_only(tree: i32) -> isize {
    let attributes = [libc::MOUNT_ATTR_RDONLY, 0, 0, 0];
    let flags = libc::AT_EMPTY_PATH as usize;
    call(
        libc::SYS_mount_setattr,
        [tree as usize, at(c""), flags, &raw const attributes as usize, size_of_val(&attributes), 0],
    )
}

/// The kernel shows the container's own cgroup as the root.
pub fn mount_cgroups(controllers: &[VisibleController]) -> isize {
    const CGROUPS: &CStr = c"sys/fs/cgroup";
    const SAFE: libc::c_ulong = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
    let mount = |kind: &CStr, target: &CStr, flags: libc::c_ulong, data: &CStr| {
        call(libc::SYS_mount, [at(kind), at(target), at(kind), (SAFE | flags) as usize, at(data), 0])
    };
    if controllers.is_empty() {
        return mount(c"cgroup2", CGROUPS, libc::MS_RDONLY, c"");
    }
    for covered in controllers.iter().filter(|controller| controller.directory.is_none()) {
        let result = mount(c"cgroup", CGROUPS, libc::MS_RDONLY, &covered.hierarchy);
        // The administrator may have closed the agent's cgroup to other users. Containers must still start.
        if result < 0 && result != -(libc::EACCES as isize) {
            return result;
        }
    }
    let mut result = mount(c"tmpfs", CGROUPS, 0, c"mode=755,size=4k,nr_inodes=8");
    for VisibleController { directory, hierarchy } in controllers {
        let Some(directory) = directory else { continue };
        if result == 0 {
            result = call(libc::SYS_mkdirat, [HERE, at(directory), 0o755, 0, 0, 0]);
        }
        if result == 0 {
            result = mount(c"cgroup", directory, libc::MS_RDONLY, hierarchy);
        }
    }
    match result {
        0 => mount(c"tmpfs", CGROUPS, libc::MS_REMOUNT | libc::MS_BIND | libc::MS_RDONLY, c""),
        error => error,
    }
}
