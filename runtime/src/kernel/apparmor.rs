//! Keeps the host's AppArmor profiles from attaching to the programs of containers.
//!
//! When an unconfined process executes a program, AppArmor attaches the profile for that path, also if the path is in
//! an image. It searches only the policy namespace of the process. Containers therefore run in a namespace without
//! profiles, under its built-in profile `unconfined`, which every program inherits.
//!
//! Unlike a loaded profile, a namespace needs no `apparmor_parser`, and `aa-remove-unknown` does not remove it.

use std::{fs, io};

use rustix::fs::Mode;
use rustix::io::Errno;
use rustix::mount::MountAttrFlags;

use super::mount;

/// All agents of a machine share it. It stays until the next boot.
const NAMESPACE: &str = "bellows";

/// Returns the profile of containers, as the host sees it.
pub fn profile() -> String {
    format!(":{NAMESPACE}:unconfined")
}

pub fn is_enabled() -> bool {
    fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(|state| state.starts_with(b"Y"))
}

/// Gives the calling thread, and the processes that it starts, the profile of containers.
pub fn enter_profile() -> io::Result<()> {
    let failed = |action: &str, error: io::Error| io::Error::new(error.kind(), format!("cannot {action}: {error}"));
    create_namespace().map_err(|error| failed("create a policy namespace", error))?;
    let changed = fs::write("/proc/thread-self/attr/apparmor/current", format!("changeprofile {}", profile()));
    changed.map_err(|error| failed("change the profile", error))
}

fn create_namespace() -> io::Result<()> {
    // Not every host has it mounted.
    let security = mount::create_detached("securityfs", &[], MountAttrFlags::empty())?;
    let path = format!("apparmor/policy/namespaces/{NAMESPACE}");
    match rustix::fs::mkdirat(&security, path, Mode::from_raw_mode(0o755)) {
        Ok(()) | Err(Errno::EXIST) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
