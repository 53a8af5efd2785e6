//! Removes nodes that an earlier `dev` with this folder had and this one lacks. Agents adopt the others.

use bellows_agent::StartError;
use bellows_runtime::handle::LauncherCommand;
use bellows_runtime::{Runtime, RuntimeConfig};
use bellows_types::error_chain;

use super::plan::NodePlan;
use crate::failure::Failure;

/// Stops everything that runs on the node and removes its folder.
pub fn remove_node(plan: &NodePlan) -> Result<(), Failure> {
    let failed = |error: String| {
        Failure::failed(format!("cannot remove {} of an earlier start: {error}", plan.name)).hint(format!(
            "start with as many --nodes as before, or reboot the machine and delete {}",
            plan.state.display()
        ))
    };
    stop_all(plan).map_err(|error| failed(error_chain(&error)))?;
    std::fs::remove_dir_all(&plan.state).map_err(|error| failed(error.to_string()))
}

/// Stops everything that runs on a node without an agent.
pub fn stop_all(plan: &NodePlan) -> Result<(), StartError> {
    bellows_agent::stop_ingress(&plan.state)?;
    let stop = |runtime: Runtime| runtime.adopt().and_then(|_| runtime.shutdown());
    let stopped = Runtime::start(runtime_config(plan)).and_then(stop);
    stopped.map_err(|source| StartError::Runtime { operation: "shut down", source: Box::new(source) })
}

fn runtime_config(plan: &NodePlan) -> RuntimeConfig {
    // The agent uses the same folder for its runtime.
    let state = plan.state.join("runtime");
    let mut config = RuntimeConfig::new(state, plan.cgroup.clone(), plan.subnet, LauncherCommand::of_this_executable());
    config.capacity = Some(plan.capacity);
    config.uid_base = plan.uid_base;
    config
}
