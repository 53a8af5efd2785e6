//! `bellows install`: the executable, a systemd unit and its settings.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use bellows_image::files::replace_file;
use clap::{Args, ValueEnum};

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;

const AFTER: &str = "\
Copies this executable to /usr/local/bin, writes the unit and /etc/bellows-ROLE.env, and starts or restarts the service. With the Debian package it \
only writes the settings and starts it. Run it from a newer executable to upgrade: settings that are not given stay, and replicas keep running.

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

#[derive(ValueEnum, Clone, Copy, Debug)]
enum ServiceRole {
    Controller,
    Agent,
}

/// `commands` checks the flags before anything is written.
pub fn run(arguments: InstallArgs, commands: clap::Command, globals: &Globals) -> Result<(), Failure> {
    let (start, unit): (&[&str], _) = match arguments.role {
        ServiceRole::Controller => {
            (&["bellows", "controller", "--state=."], include_str!("../../../systemd/bellows-controller.service"))
        }
        ServiceRole::Agent => {
            (&["bellows", "agent", "--state=.", "--check"], include_str!("../../../systemd/bellows-agent.service"))
        }
    };
    let checked =
        commands.try_get_matches_from(start.iter().copied().chain(arguments.flags.iter().map(String::as_str)));
    checked.map_err(|error| Failure::usage(error.to_string().trim().trim_start_matches("error: ")))?;
    let (service, root, started) =
        (start[..2].join("-"), arguments.root.as_deref().unwrap_or(Path::new("/")), arguments.root.is_none());
    if started && !Path::new("/run/systemd/system").exists() {
        return Err(Failure::failed("this server does not run systemd")
            .hint(format!("let its init system run `bellows {}`", start[1])));
    }
    let path = root.join(format!("etc/{service}.env"));
    write(
        &path,
        settings(&arguments, &if path.exists() { fs::read_to_string(&path)? } else { String::new() })?.as_bytes(),
        0o600,
    )?;
    if !root.join(format!("usr/lib/systemd/system/{service}.service")).exists() {
        write(&root.join("usr/local/bin/bellows"), &fs::read("/proc/self/exe")?, 0o755)?;
        write(&root.join(format!("etc/systemd/system/{service}.service")), unit.as_bytes(), 0o644)?;
    }
    for step in [&["daemon-reload"][..], &["enable", "--quiet", &service], &["restart", &service]] {
        if started && !Command::new("systemctl").args(step).status()?.success() {
            return Err(Failure::failed(format!("`systemctl {}` failed", step.join(" ")))
                .hint(format!("see `journalctl -u {service}`")));
        }
    }
    output::result(
        globals,
        &serde_json::json!({ "service": service, "started": started }),
        &format!("{service} is installed"),
    )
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
    for (name, value) in [
        ("BELLOWS_CONTROLLER=", &arguments.controller),
        ("BELLOWS_TOKEN=", &arguments.token),
        ("BELLOWS_FLAGS=", &flags),
    ] {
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
    written.map_err(|error| Failure::failed(format!("cannot write {}: {error}", path.display())).hint("run it as root"))
}
