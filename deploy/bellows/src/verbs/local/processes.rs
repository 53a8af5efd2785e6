//! `bellows local exec`, `kill`, `restart` and `down`.

use std::ffi::OsString;

use bellows_local::processes::ProcessSelector;
use bellows_local::{Cluster, ClusterName, cluster, enter};
use bellows_types::error_chain;
use clap::{Args, ValueEnum};
use rustix::process::Signal;
use serde_json::json;

use super::failure;
use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;
use crate::output;

/// Run a program in a host's network and cgroup
#[derive(Args, Debug)]
#[command(after_help = "\
The program has this machine's files and processes, and the host's network and resource limits. Replicas are only reachable from their \
own host, at the addresses that `bellows replicas` shows.

Examples:
  bellows local exec n1 -- wget -qO- http://10.96.0.1:8080/
  bellows local exec n1 -- ping -c 3 10.98.0.2
  bellows local exec n2 -- sh -c 'while :; do :; done'     use up n2's CPU")]
pub struct LocalExecArgs {
    /// The host
    host: String,

    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true, value_name = "PROGRAM")]
    program: Vec<OsString>,
}

/// Replaces this process with the program.
pub fn exec(arguments: LocalExecArgs, cluster: &Cluster) -> Result<(), Failure> {
    let plan = &cluster.plan;
    let host = plan.host(&arguments.host).map_err(|error| failure(error.into()))?;
    enter::enter(&plan.name, &host.name).map_err(|error| failure(error.into()))?;
    let error = enter::become_program(&arguments.program);
    let kind = match &error {
        enter::Error::Execute { source, .. } if source.kind() == std::io::ErrorKind::NotFound => FailureKind::NotFound,
        _ => FailureKind::Failed,
    };
    Err(Failure::new(kind, error_chain(&error)))
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum KillTarget {
    /// The agent; its replicas and its ingress keep running
    Agent,
    /// The controller
    Controller,
    /// The agent's launcher processes; it starts new ones
    Launchers,
    /// The agent's ingress; it starts a new one
    Ingress,
    /// All processes on the host, including replicas
    All,
}

/// Kill processes of a host
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  bellows local kill n1 -9                      simulate a power failure of n1
  bellows local kill n1 -9 --what agent         keep its replicas; `bellows local restart n1` adopts them
  bellows local kill m1 -9; bellows local restart m1

JSON: {host, killed}")]
pub struct KillArgs {
    /// The host
    host: String,

    /// Which processes to kill
    #[arg(long, value_enum, default_value = "all")]
    what: KillTarget,

    /// Send SIGKILL instead of SIGTERM
    #[arg(short = '9', long = "hard")]
    hard: bool,
}

pub fn kill(arguments: KillArgs, cluster: &Cluster, globals: &Globals) -> Result<(), Failure> {
    let what = match arguments.what {
        KillTarget::Agent => ProcessSelector::Agent,
        KillTarget::Controller => ProcessSelector::Controller,
        KillTarget::Launchers => ProcessSelector::Launchers,
        KillTarget::Ingress => ProcessSelector::Ingress,
        KillTarget::All => ProcessSelector::All,
    };
    let signal = if arguments.hard { Signal::KILL } else { Signal::TERM };
    let killed = cluster.kill(&arguments.host, what, signal).map_err(failure)?;
    match globals.json() {
        true => output::json(&json!({ "host": arguments.host, "killed": killed })),
        false => output::line(&format!("killed {killed} processes on {}", arguments.host)),
    }
}

/// Restart a host's controller or agent
#[derive(Args, Debug)]
#[command(after_help = "\
Returns when the new process is ready. Replicas keep running, and the new agent adopts them.

Examples:
  bellows local restart n1
  bellows local restart m1

JSON: {host, pid}")]
pub struct RestartArgs {
    /// The host
    host: String,
}

pub fn restart(arguments: RestartArgs, cluster: &Cluster, globals: &Globals) -> Result<(), Failure> {
    let host = arguments.host;
    let exited = || Failure::failed(format!("{host} exited right after its start"));
    let pid = cluster.restart(&host).map_err(failure)?.ok_or_else(exited)?;
    match globals.json() {
        true => output::json(&json!({ "host": host, "pid": pid })),
        false => output::line(&format!("{host} restarted as process {pid}")),
    }
}

/// Remove a local cluster and all its state
#[derive(Args, Debug)]
#[command(after_help = "\
Also removes a cluster whose creation was interrupted or whose state is damaged. Deletes its folder below /var/lib/bellows/local with \
all apps and logs.

Examples:
  bellows local down
  bellows local down --name other

JSON: {name}")]
pub struct DownArgs {}

pub fn down(name: &ClusterName, globals: &Globals) -> Result<(), Failure> {
    cluster::end(name).map_err(failure)?;
    match globals.json() {
        true => output::json(&json!({ "name": name })),
        false => output::line(&format!("local cluster {name} removed")),
    }
}
