//! Where this process may create v2 cgroups, and how child cgroups get controllers.
//!
//! Controllers are enabled level by level, and a cgroup that enables them for its children cannot contain processes itself (except the machine's root).
//! So the agent never lives in a parent of its containers' cgroups. There are three cases:
//! - The agent runs anywhere, usually in the cgroup of its service. Containers have their own tree at the root.
//! - systemd delegated a cgroup and started the agent in a leaf below it (`DelegateSubgroup=`). Containers get other cgroups beside that leaf.
//!   The agent's own unit avoids that: systemd 258 and newer cannot restart such a service while containers run.
//! - The agent runs at the root of a container's cgroup namespace. All processes there are moved into a leaf.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::{CgroupError, tree};

const REQUIRED: [&str; 3] = ["cpu", "memory", "pids"];
/// Enabled if available.
const OPTIONAL: [&str; 1] = ["io"];
/// The leaf for processes found at the root of a namespace.
const LEAF: &str = "system";

/// Returns the cgroup under which containers' cgroups are created: the delegated parent of this process' leaf, or the root.
pub fn base(root: &Path) -> PathBuf {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = own.lines().find_map(|line| line.strip_prefix("0::/")).map(|below| root.join(below));
    let parent = own.as_deref().and_then(Path::parent).filter(|parent| parent.starts_with(root));
    parent.filter(|parent| is_delegated(parent)).map_or_else(|| root.to_owned(), Path::to_owned)
}

/// systemd marks delegated cgroups with an extended attribute.
fn is_delegated(dir: &Path) -> bool {
    let mut value = [0_u8; 8];
    ["trusted.delegate", "user.delegate"]
        .iter()
        .any(|name| rustix::fs::getxattr(dir, *name, &mut value).is_ok_and(|length| value.get(..length) == Some(b"1")))
}

/// Enables controllers for the children of `dir`. If `dir` is the root of a namespace, its processes are moved into a leaf first.
pub fn enable(dir: &Path, root: &Path) -> Result<(), CgroupError> {
    let (file, wanted) = (dir.join("cgroup.subtree_control"), controllers(dir)?);
    match tree::write(&file, &wanted) {
        Err(CgroupError::Write { source, .. }) if source.raw_os_error() == Some(libc::EBUSY) => {
            if dir != root {
                return Err(CgroupError::Occupied { path: dir.to_owned(), pids: tree::raw_pids(dir)? });
            }
            tree::create(&dir.join(LEAF))?;
            move_processes(dir, &dir.join(LEAF))?;
            tree::write(&file, &wanted)
        }
        other => other,
    }
}

/// Returns the value for `cgroup.subtree_control`.
fn controllers(dir: &Path) -> Result<String, CgroupError> {
    let path = dir.join("cgroup.controllers");
    let text = fs::read_to_string(&path).map_err(|source| CgroupError::Read { path, source })?;
    let available: Vec<&str> = text.split_whitespace().collect();
    if let Some(missing) = REQUIRED.iter().find(|name| !available.contains(*name)) {
        return Err(CgroupError::ControllerMissing { path: dir.to_owned(), controller: (*missing).to_owned() });
    }
    let all = REQUIRED.iter().chain(&OPTIONAL).filter(|name| available.contains(*name));
    Ok(all.map(|name| format!("+{name}")).collect::<Vec<_>>().join(" "))
}

/// Repeats until no process is left, because processes fork meanwhile.
fn move_processes(dir: &Path, to: &Path) -> Result<(), CgroupError> {
    const MAX_PASSES: u32 = 100;
    let procs = to.join("cgroup.procs");
    for _ in 0..MAX_PASSES {
        let pids = tree::pids(dir)?;
        if pids.is_empty() {
            break;
        }
        for pid in pids {
            match tree::write(&procs, &pid.to_string()) {
                Err(CgroupError::Write { source, .. }) if has_exited(&source) => {}
                other => other?,
            }
        }
    }
    match tree::raw_pids(dir)? {
        left if left.is_empty() => Ok(()),
        pids => Err(CgroupError::Occupied { path: dir.to_owned(), pids }),
    }
}

fn has_exited(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::ESRCH)
}
