//! The OCI runtime specification. A bundle's `config.json` becomes a list of launch steps, which the same code performs as for replicas.
//!
//! Reading order: [`config`] (parsing and validation), `plan` (from configuration to steps, pure), `steps` (steps that only bundles need), `create` (the
//! launching process), [`state`] (files kept between two commands), [`verbs`] (the commands).
//!
//! Not supported, and refused by name: cgroups managed by systemd, AppArmor and SELinux labels, checkpoints, rootless containers. There is no daemon:
//! each command is a process of its own.

mod capabilities;
pub mod cgroup;
pub mod config;
mod create;
pub(crate) mod describe;
mod error;
mod filesystem;
mod helper_thread;
mod hooks;
mod mounts;
mod names;
mod network;
mod plan;
mod process;
mod resources;
mod seal;
mod seccomp;
pub mod state;
mod steps;
mod trees;
pub mod verbs;

pub use error::OciError;
pub use names::signal;
pub use seal::{SealedExecutable, move_to_sealed, sealed_copy};
pub use steps::{BundleStep, ChildHook, Target};

use crate::kernel::{apparmor, selinux};

/// Returns whether engines on this host put AppArmor or SELinux labels into bundles, which this runtime refuses.
pub fn host_has_security_module() -> bool {
    apparmor::is_enabled() || selinux::is_enabled()
}
