//! `bellows local`: a cluster of several hosts on this machine, implemented by the crate `bellows-local`.

mod faults;
mod hosts;
mod processes;
mod provider;
mod status;
mod up;

use std::path::PathBuf;

use bellows_local::names::NameError;
use bellows_local::{Cluster, ClusterName, Error};
use bellows_types::error_chain;
use clap::{Args, Subcommand};

use crate::execution::require_root;
use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;

const AFTER: &str = "\
Each host is a network namespace and a cgroup with its own size, in which a controller or an agent runs as a process of its own. Use it \
to test power failures and network faults. Needs root and `nft`. `bellows local down` removes everything.

Examples:
  bellows local up --agents 5                        a controller (m1) and five agents (n1 to n5)
  bellows local up --host big:cpu=4,memory=8GiB,zone=a --host small:cpu=500m,memory=256MiB,zone=b
  bellows local status
  bellows local cut n1 m1                            cut the network between n1 and the controller
  bellows local slow n2 --rate 1mbit --loss 5%
  bellows local heal
  bellows local kill n3 -9; bellows local restart n3
  bellows local exec n1 -- wget -qO- http://10.96.0.1:8080/
  bellows local down";

/// Run a cluster of several hosts on this machine, to test failures
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct LocalArgs {
    /// Name of the local cluster, if there are several
    #[arg(long, global = true, value_name = "NAME", default_value = "local", value_parser = cluster_name)]
    name: ClusterName,

    #[command(subcommand)]
    command: LocalCommand,
}

#[derive(Subcommand, Debug)]
enum LocalCommand {
    Up(up::UpArgs),
    Down(processes::DownArgs),
    Status(status::LocalStatusArgs),
    Exec(processes::LocalExecArgs),
    Cut(faults::CutArgs),
    Heal(faults::HealArgs),
    Slow(faults::SlowArgs),
    Kill(processes::KillArgs),
    Restart(processes::RestartArgs),
    Provider(provider::ProviderArgs),
}

fn cluster_name(text: &str) -> Result<ClusterName, NameError> {
    text.parse()
}

pub fn run(arguments: LocalArgs, globals: &Globals) -> Result<(), Failure> {
    require_root("`bellows local`")?;
    let name = arguments.name;
    match arguments.command {
        LocalCommand::Up(arguments) => up::run(arguments, name, globals),
        LocalCommand::Provider(arguments) => provider::run(arguments),
        LocalCommand::Down(_) => processes::down(&name, globals),
        LocalCommand::Status(_) => status::run(&open(&name)?, globals),
        LocalCommand::Exec(arguments) => processes::exec(arguments, &open(&name)?),
        LocalCommand::Cut(arguments) => faults::cut(arguments, &open(&name)?, globals),
        LocalCommand::Heal(arguments) => faults::heal(arguments, &open(&name)?, globals),
        LocalCommand::Slow(arguments) => faults::slow(arguments, &open(&name)?, globals),
        LocalCommand::Kill(arguments) => processes::kill(arguments, &open(&name)?, globals),
        LocalCommand::Restart(arguments) => processes::restart(arguments, &open(&name)?, globals),
    }
}

fn open(name: &ClusterName) -> Result<Cluster, Failure> {
    Cluster::open(name, &program()?).map_err(failure)
}

/// Returns the path of this executable, which also runs on the hosts.
fn program() -> Result<PathBuf, Failure> {
    std::env::current_exe()
        .map_err(|error| Failure::failed(format!("cannot find the path of this executable: {error}")))
}

fn failure(error: Error) -> Failure {
    let kind = match &error {
        Error::Unknown { .. } | Error::Host(_) => FailureKind::NotFound,
        Error::SameHost(_) => FailureKind::Usage,
        _ => FailureKind::Failed,
    };
    let failure = Failure::new(kind, error_chain(&error));
    match error {
        Error::Exists(name) => {
            failure.hint(format!("remove it with `bellows local down --name {name}`, or choose another --name"))
        }
        Error::Unknown { all, .. } if all.is_empty() => failure.hint("`bellows local up` creates one"),
        Error::Unknown { .. } => failure.hint("select a cluster with --name, or create one with `bellows local up`"),
        Error::Host(_) => failure.hint("`bellows local status` lists the hosts"),
        Error::NoNft => failure.hint("install the package nftables"),
        Error::State(error) if error.is_not_found() => {
            failure.hint("the cluster was not removed completely; run `bellows local down`")
        }
        Error::StillRunning { .. } => failure.hint("`bellows local kill HOST -9` kills them"),
        _ => failure,
    }
}
