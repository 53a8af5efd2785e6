//! `bellows install`: the executable, a systemd unit and its settings.

mod service;
pub mod uninstall;

use std::fs;
use std::path::{Path, PathBuf};

use bellows_image::files::replace_file;
use clap::{ArgMatches, Args, FromArgMatches};

use self::service::{EXECUTABLE, FLAGS_SETTING, ServiceRole, file_failure, require_systemd};
use super::agent::AgentArgs;
use super::agent_check;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::{execution, output};

const CONTROLLER_STATE: &str = "/var/lib/bellows/controller";

const AFTER: &str = "\
Copies this executable to /usr/local/bin, writes the unit and /etc/bellows-ROLE.env, and starts or restarts the service. With the Debian package it \
only writes the settings and starts it. For an agent it first runs `bellows agent --check`, and changes nothing if that fails. Run it from a newer executable to upgrade: settings that are not given stay, and replicas keep running.

Examples:
  bellows install controller -- --advertise 10.0.0.5
  bellows install agent --controller 10.0.0.5:7400 --token \"$TOKEN\" -- --label zone=a

JSON: {service, started}";

/// Install or upgrade a controller or an agent as a systemd service
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct InstallArgs {
    /// What this server runs
    role: ServiceRole,
    /// For an agent: a controller of the cluster
    #[arg(long, value_name = "HOST:PORT", value_parser = super::agent::controller)]
    controller: Option<String>,
    /// Token for the first start
    #[arg(long, env = "BELLOWS_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// Write the files below this folder, and start nothing
    #[arg(long, value_name = "FOLDER")]
    root: Option<PathBuf>,
    /// Further flags of `bellows controller` or `bellows agent`
    #[arg(last = true)]
    flags: Vec<String>,
}

/// `commands` checks the flags before anything is written.
pub fn run(arguments: InstallArgs, commands: clap::Command, globals: &Globals) -> Result<(), Failure> {
    parse_flags(arguments.role, arguments.flags.iter().map(String::as_str), commands.clone())?;
    let (role, service) = (arguments.role, arguments.role.service());
    let root = arguments.root.as_deref().unwrap_or(Path::new("/"));
    let starts = arguments.root.is_none();
    if starts {
        require_systemd(format!("let its init system run `bellows {}`", role.command()))?;
    }
    let settings = settings(&arguments, &role.read_settings(root)?)?;
    match role {
        ServiceRole::Agent if starts => check_server(&settings, commands)?,
        ServiceRole::Controller if starts => check_cluster(&settings, commands)?,
        _ => {}
    }
    write(&root.join(role.settings_path()), settings.as_bytes(), 0o600)?;
    if !role.is_packaged(root) {
        write(&root.join(EXECUTABLE), &fs::read("/proc/self/exe")?, 0o755)?;
        write(&root.join(role.unit_path()), role.unit().as_bytes(), 0o644)?;
    }
    if starts {
        role.systemctl(&["daemon-reload"])?;
        role.systemctl(&["enable", &service])?;
        role.systemctl(&["restart", &service])?;
    }
    let result = serde_json::json!({ "service": service, "started": starts });
    output::result(globals, &result, &format!("{service} is installed"))
}

fn parse_flags<'a>(
    role: ServiceRole,
    flags: impl Iterator<Item = &'a str>,
    commands: clap::Command,
) -> Result<ArgMatches, Failure> {
    // The unit sets these flags itself.
    let mut words = match role {
        ServiceRole::Controller => vec!["bellows", "controller", "--state", CONTROLLER_STATE],
        ServiceRole::Agent => vec!["bellows", "agent", "--state=/var/lib/bellows/agent", "--controller=localhost:7400"],
    };
    words.extend(flags);
    commands.try_get_matches_from(words).map_err(|error| Failure::from_clap(&error))
}

/// Returns the flags that the service will have, which may be those of an earlier installation.
fn service_flags(role: ServiceRole, settings: &str, commands: clap::Command) -> Result<ArgMatches, Failure> {
    let flags = settings.lines().rev().find_map(|line| line.strip_prefix(FLAGS_SETTING)).unwrap_or_default();
    // An administrator may have put the value in quotes, which systemd removes.
    let words = flags.split_whitespace().map(|word| word.trim_matches(['"', '\'']));
    let mut matches = parse_flags(role, words.filter(|word| !word.is_empty()), commands)?;
    Ok(matches.remove_subcommand().map_or(matches, |(_, own)| own))
}

/// The installed controller still runs, so it answers for a cluster with one controller too.
fn check_cluster(settings: &str, commands: clap::Command) -> Result<(), Failure> {
    service_flags(ServiceRole::Controller, settings, commands)?;
    execution::client(async {
        let checked = bellows_controller::check_running_cluster(Path::new(CONTROLLER_STATE)).await;
        checked.map_err(|error| Failure::failed(error.to_string()).context("nothing was installed"))
    })
}

fn check_server(settings: &str, commands: clap::Command) -> Result<(), Failure> {
    execution::require_root("`bellows install agent`")?;
    let matches = &service_flags(ServiceRole::Agent, settings, commands)?;
    let agent = AgentArgs::from_arg_matches(matches).map_err(|error| Failure::from_clap(&error))?;
    let features = bellows_runtime::check::run(&agent.check_config());
    agent_check::judge(&features).map_err(|failure| failure.context("nothing was installed"))
}

fn settings(arguments: &InstallArgs, before: &str) -> Result<String, Failure> {
    if let Some(word) = arguments
        .flags
        .iter()
        .chain(&arguments.token)
        .chain(&arguments.controller)
        .find(|word| word.contains(|c: char| c.is_whitespace() || "\"'\\".contains(c)))
    {
        return Err(Failure::usage(format!("systemd would split or unquote {word:?}"))
            .hint("use a value without spaces, quotes and backslashes"));
    }
    let flags = Some(arguments.flags.join(" ")).filter(|flags| !flags.is_empty());
    let mut lines: Vec<String> = before.lines().map(str::to_owned).collect();
    for (name, value) in
        [("BELLOWS_CONTROLLER=", &arguments.controller), ("BELLOWS_TOKEN=", &arguments.token), (FLAGS_SETTING, &flags)]
    {
        lines.retain(|line| value.is_none() || !line.starts_with(name));
        lines.extend(value.iter().map(|value| format!("{name}{value}")));
    }
    match (arguments.role, lines.iter().any(|line| line.starts_with("BELLOWS_CONTROLLER="))) {
        (ServiceRole::Agent, false) => Err(Failure::usage("an agent needs --controller and --token")
            .hint("`bellows token` on a controller shows both")),
        (ServiceRole::Controller, true) => Err(Failure::usage("--controller is for agents")
            .hint("a controller joins with `--token TOKEN -- --join HOST:PORT`")),
        _ => Ok(lines.join("\n") + "\n"),
    }
}

fn write(path: &Path, content: &[u8], mode: u32) -> Result<(), Failure> {
    let written = fs::create_dir_all(path.parent().unwrap_or(path)).and_then(|()| replace_file(path, content, mode));
    written.map_err(|error| file_failure("write", path, &error))
}
