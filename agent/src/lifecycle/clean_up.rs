//! Removes what a stopped agent has left running on its server.

use std::path::Path;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use bellows_runtime::handle::{AdoptedContainer, Error as RuntimeError, Runtime, RuntimeConfig};

use super::agent::StartError;
use crate::config::AgentConfig;
use crate::data_plane::Survivors;
use crate::node::subnet;
use crate::state_dir::StateDir;

/// Time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(10);

/// Ends the ingress processes that a stopped agent has left, and returns their number. Their requests may take as long as a replica's end.
///
/// Fails while an agent uses the state directory.
pub fn stop_ingress(state: &Path) -> Result<usize, StartError> {
    if !state.exists() {
        return Ok(0);
    }
    let state_dir = StateDir::open(state)?;
    Ok(Survivors::find(&state_dir)?.stop(GRACE))
}

/// Ends the ingress and all replicas, and removes their cgroups, network interfaces and firewall rules. Files stay. Returns the number of ended replicas.
///
/// Fails while an agent uses the state directory.
pub fn clean_up(config: AgentConfig) -> Result<usize, StartError> {
    if !config.state.exists() {
        return Ok(0);
    }
    let state_dir = StateDir::open(&config.state)?;
    Survivors::find(&state_dir)?.stop(Duration::ZERO);
    if !state_dir.runtime().exists() {
        return Ok(0);
    }
    let subnet = subnet::choose(&state_dir, config.subnet, None)?;
    let config = RuntimeConfig {
        capacity: config.capacity,
        uid_base: config.uid_base,
        ..RuntimeConfig::new(state_dir.runtime(), config.cgroup_parent, subnet, config.launcher)
    };
    Runtime::start(config)
        .and_then(end_containers)
        .map_err(|source| StartError::Runtime { operation: "shut down", source: Box::new(source) })
}

fn end_containers(runtime: Runtime) -> Result<usize, RuntimeError> {
    let running = runtime.adopt()?.into_iter().filter_map(|container| match container {
        AdoptedContainer::Running(container) => Some(container.id),
        AdoptedContainer::Ended(_) | AdoptedContainer::Unmanaged(_) => None,
    });
    let running: Vec<_> = running.collect();
    let signal_all = |signal| {
        running.iter().try_for_each(|id| match runtime.signal(id, signal) {
            Err(RuntimeError::HasEnded(_)) => Ok(()),
            other => other,
        })
    };
    signal_all(nix::libc::SIGTERM)?;
    let (sender, ended) = sync_channel(1);
    std::thread::scope(|scope| {
        scope.spawn(|| sender.send(running.iter().try_for_each(|id| runtime.await_end(id))).is_ok());
        ended.recv_timeout(GRACE).unwrap_or_else(|_| signal_all(nix::libc::SIGKILL))
    })?;
    runtime.shutdown().map(|()| running.len())
}
