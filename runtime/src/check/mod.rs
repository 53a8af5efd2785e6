//! Finds out whether a server can run replicas, by running some.
//!
//! The probes name a missing part of the kernel. They cannot tell whether the parts work together, so a runtime of the
//! check's own then starts small containers. It shares no network, cgroup or folder with a running agent.

mod folders;
mod isolated_runtime;
mod trials;

use std::error::Error;
use std::path::PathBuf;

use nix::sys::signal::{SigSet, SigmaskHow, Signal};

use self::isolated_runtime::IsolatedRuntime;
use crate::handle::LauncherCommand;
use crate::probe::{self, Feature};

/// What the agent on this server would use.
#[derive(Debug, Clone)]
pub struct CheckConfig {
    /// The folder for records, logs and volumes. It need not exist.
    pub state: PathBuf,
    /// The folder for images. It need not exist.
    pub images: PathBuf,
    /// As in [`crate::RuntimeConfig`].
    pub uid_base: u32,
    pub launcher: LauncherCommand,
}

type CheckResult<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// Returns all features. Those that need a container are left out if no container can start.
///
/// Ctrl-C and SIGTERM take effect when the containers are removed, unless the process has other threads that accept them.
pub fn run(config: &CheckConfig) -> Vec<Feature> {
    let ending: SigSet = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP].into_iter().collect();
    let earlier_mask = ending.thread_swap_mask(SigmaskHow::SIG_BLOCK);

    let mut features = probe::features(&config.images);
    if features.iter().all(|feature| feature.found.is_ok() || !feature.required) {
        // The runtime needs namespaces of its own, which end with this thread.
        let tried = std::thread::scope(|scope| scope.spawn(|| try_containers(config)).join());
        let tried = tried.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        features.extend(tried.into_iter().map(probe::with_selinux_named));
    }

    if let Err(error) = earlier_mask.and_then(|mask| mask.thread_set_mask()) {
        tracing::warn!(%error, "cannot restore the signal mask after the check");
    }
    features
}

fn try_containers(config: &CheckConfig) -> Vec<Feature> {
    let node = match IsolatedRuntime::start(config) {
        Ok(node) => node,
        Err(error) => return vec![trials::START.result(Err(error))],
    };
    let mut features = trials::run_all(&node);
    features.push(trials::REMOVAL.result(node.remove()));
    features
}
