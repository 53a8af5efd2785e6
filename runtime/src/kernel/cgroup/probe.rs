//! Finds out by trying what the mounted cgroup controllers support.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use super::{delegation, devices, tree, v1};
use crate::kernel::sys;

/// Returns the cgroup version that offers this controller, named as in v2.
pub fn controller(root: &Path, name: &str) -> io::Result<String> {
    if let Ok(available) = fs::read_to_string(root.join("cgroup.controllers")) {
        let found = available.split_whitespace().any(|one| one == name);
        return if found { Ok("v2".to_owned()) } else { Err(missing(format!("v2 offers {}", available.trim()))) };
    }
    let name = if name == "io" { "blkio" } else { name };
    hierarchy(root, name)
}

/// With v2 every cgroup can be frozen.
pub fn freezer(root: &Path) -> io::Result<String> {
    if is_v2(root) { Ok("v2".to_owned()) } else { hierarchy(root, "freezer") }
}

/// Device rules are a v1 controller, or a BPF program with v2.
pub fn device_list(root: &Path) -> io::Result<String> {
    if is_v2(root) { devices::DeviceProgram::load().map(|_| "BPF".to_owned()) } else { hierarchy(root, "devices") }
}

/// Clones a process into a cgroup.
pub fn clone_into(root: &Path) -> io::Result<String> {
    let group = TemporaryCgroup::create(root)?;
    let dir = File::open(&group.0)?;
    sys::try_clone(0, Some(dir.as_fd())).map(|()| "yes".to_owned())
}

fn is_v2(root: &Path) -> bool {
    root.join("cgroup.controllers").exists()
}

fn hierarchy(root: &Path, name: &str) -> io::Result<String> {
    match v1::find(root, name).map_err(io::Error::other)? {
        Some(_) => Ok("v1".to_owned()),
        None => Err(missing(format!("not mounted below {}", root.display()))),
    }
}

fn missing(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, what)
}

/// A v2 cgroup that is removed on drop.
struct TemporaryCgroup(PathBuf);

impl TemporaryCgroup {
    fn create(root: &Path) -> io::Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        if !is_v2(root) {
            return Err(missing("cgroup v2 is not mounted".to_owned()));
        }
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = delegation::base(root).join(format!("bellows-check-{}-{number}", std::process::id()));
        fs::create_dir(&path)?;
        Ok(Self(path))
    }
}

impl Drop for TemporaryCgroup {
    fn drop(&mut self) {
        if let Err(error) = tree::remove(&self.0) {
            tracing::warn!(error = &error as &dyn std::error::Error, "cannot remove the cgroup of a feature check");
        }
    }
}
