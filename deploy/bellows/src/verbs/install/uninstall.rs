//! `bellows uninstall`.

use std::path::Path;

use clap::{Args, FromArgMatches, ValueEnum};

use super::service::{EXECUTABLE, FLAGS_SETTING, ServiceRole, file_failure, require_systemd};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;
use crate::verbs::agent::{self, AgentArgs};

const AFTER: &str = "\
Stops and disables the service, and removes the unit and the executable that `bellows install` has written. An agent's replicas get SIGTERM \
and 10 seconds to exit, so drain the node first. The settings and the state folder, with keys and volumes, stay.

Example:
  bellows drain n3 --wait && bellows uninstall agent && bellows node rm n3

JSON: {service, ended_replicas, kept: [PATH]}";

/// Remove the systemd service of a controller or an agent
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct UninstallArgs {
    /// What this server no longer runs
    role: ServiceRole,
}

pub fn run(UninstallArgs { role }: UninstallArgs, globals: &Globals) -> Result<(), Failure> {
    require_systemd("stop the process; for an agent, then run `bellows agent --clean-up` with its flags".to_owned())?;
    let (root, service) = (Path::new("/"), role.service());
    let has_own_unit = |role: &ServiceRole| root.join(role.unit_path()).exists();
    if !has_own_unit(&role) && !role.is_packaged(root) {
        return Err(Failure::not_found(format!("{service} is not installed")));
    }
    let settings = role.read_settings(root)?;
    let agent = (role == ServiceRole::Agent).then(|| agent_arguments(&settings)).transpose()?;
    role.systemctl(&["disable", "--now", &service])?;
    let ended = agent.map_or(Ok(0), agent::clean_up)?;
    if has_own_unit(&role) {
        remove(&root.join(role.unit_path()))?;
        if !ServiceRole::value_variants().iter().any(has_own_unit) {
            remove(&root.join(EXECUTABLE))?;
        }
        role.systemctl(&["daemon-reload"])?;
    }
    let kept = [format!("/{}", role.settings_path()), format!("/var/lib/bellows/{}", role.command())];
    let result = serde_json::json!({ "service": service, "ended_replicas": ended, "kept": kept });
    output::result(globals, &result, &format!("{service} is removed; {} are kept", kept.join(" and ")))
}

/// Parses the flags with which the service ran. They determine its cgroup and its subnet.
fn agent_arguments(settings: &str) -> Result<AgentArgs, Failure> {
    let flags = settings.lines().rev().find_map(|line| line.strip_prefix(FLAGS_SETTING)).unwrap_or_default();
    let words = ["agent", "--clean-up"].into_iter().chain(flags.trim().trim_matches(['"', '\'']).split_whitespace());
    AgentArgs::augment_args(clap::Command::new("agent"))
        .try_get_matches_from(words)
        .and_then(|matches| AgentArgs::from_arg_matches(&matches))
        .map_err(|error| Failure::from_clap(&error).context(&format!("/{}", ServiceRole::Agent.settings_path())))
}

fn remove(path: &Path) -> Result<(), Failure> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(file_failure("remove", path, &error)),
        _ => Ok(()),
    }
}
