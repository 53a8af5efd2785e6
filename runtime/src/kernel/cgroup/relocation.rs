//! Moves containers out of the cgroup of the agent's systemd service, to the same paths below the root.
//!
//! The units of earlier releases have `DelegateSubgroup=`, so their containers are below the service's cgroup, which has controllers enabled
//! for them. No process can enter such a cgroup. systemd needs that to start the agent: without that setting, and since version 258 also with it.
//!
//! The containers keep running. Memory that they have allocated stays charged to their removed cgroups.

use std::fs;
use std::path::Path;

use super::{CgroupError, delegation, tree};

/// What the runtime sets on the cgroups of nodes and containers. The next agent attaches the device filter.
const SETTINGS: [&str; 8] = [
    "cpu.max",
    "cpu.weight",
    "memory.max",
    "memory.swap.max",
    "memory.oom.group",
    "pids.max",
    "io.max",
    "cgroup.freeze",
];

/// Moves the containers beside the calling process's cgroup, and returns how many processes that were. Does nothing unless systemd has
/// delegated its parent, as for a command in `ExecStopPost=`. It can be repeated after an interruption.
pub fn leave_service(root: &Path) -> Result<usize, CgroupError> {
    let service = delegation::base(root);
    if service == root || enabled_controllers(&service)?.is_empty() {
        return Ok(0);
    }
    let mut moved = 0;
    for name in tree::children(&service)? {
        // The cgroups that systemd makes for processes have no controllers for children.
        if !enabled_controllers(&service.join(&name))?.is_empty() {
            delegation::enable(root, root)?;
            moved += move_tree(&service.join(&name), &root.join(&name), root)?;
        }
    }
    let disabled: Vec<String> = enabled_controllers(&service)?.iter().map(|name| format!("-{name}")).collect();
    tree::write(&service.join("cgroup.subtree_control"), &disabled.join(" "))?;
    Ok(moved)
}

fn move_tree(from: &Path, to: &Path, root: &Path) -> Result<usize, CgroupError> {
    tree::create(to)?;
    for name in SETTINGS {
        if tree::exists(&from.join(name))? {
            read(&from.join(name))?.lines().try_for_each(|value| tree::write(&to.join(name), value))?;
        }
    }
    let mut moved = delegation::move_processes(from, to)?;
    for name in tree::children(from)? {
        delegation::enable(to, root)?;
        moved += move_tree(&from.join(&name), &to.join(&name), root)?;
    }
    tree::remove(from)?;
    Ok(moved)
}

fn enabled_controllers(dir: &Path) -> Result<Vec<String>, CgroupError> {
    Ok(read(&dir.join("cgroup.subtree_control"))?.split_whitespace().map(str::to_owned).collect())
}

fn read(path: &Path) -> Result<String, CgroupError> {
    fs::read_to_string(path).map_err(|source| CgroupError::Read { path: path.to_owned(), source })
}
