//! Clusters, commands, images and requests for the tests, and checks for leftovers.

pub mod cli;
pub mod cluster_processes;
pub mod dev_cluster;
pub mod events;
pub mod host_load;
pub mod http;
pub mod images;
pub mod local_cluster;
pub mod machine_state;
pub mod registry;
pub mod replica_processes;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// One cluster at a time, because they share the machine's CPUs.
static MACHINE: Mutex<()> = Mutex::new(());

/// Locks the machine for one test, or prints why the test skips.
pub fn machine(needs: &[&str]) -> Option<MutexGuard<'static, ()>> {
    let missing = |program: &&&str| images::program(program).is_none();
    let reason = if !nix::unistd::geteuid().is_root() {
        "containers need root".to_owned()
    } else if let Some(program) = needs.iter().find(missing) {
        format!("{program} is not installed")
    } else {
        return Some(MACHINE.lock().unwrap_or_else(PoisonError::into_inner));
    };
    println!("skipped: {reason}");
    None
}
