//! `bellows dev`: a cluster on one machine, in one process. Each agent has a folder, cgroup, subnet and user id range of its own; the
//! image store is shared.
//!
//! Reading order: [`run`], `requirements` (checks the machine), `plan` (each node's share), `cluster` (starts and stops everything),
//! `leftovers` (nodes of earlier starts), `demo`, `announce`.
//!
//! Replicas survive `kill -9` of this process. The next start with the same folder adopts them.

mod addresses;
mod agents;
mod announce;
mod cluster;
mod demo;
mod leftovers;
mod lock;
mod plan;
mod requirements;
mod signals;

use std::fs::DirBuilder;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bellows_runtime::Runtime;
use bellows_runtime::handle::Ipv4Subnet;
use bellows_types::ports::{CONTROLLER_PORT, DASHBOARD_PORT};
use clap::Args;

use crate::execution::require_root;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;
use crate::units;
use cluster::{DevCluster, DevConfig};
use lock::{FolderLock, LockError};
use plan::DevFolders;
use signals::DevSignals;

pub use requirements::{capacity, require_kernel};

/// Commands look here for a credential by default.
const DEFAULT_STATE: &str = "/var/lib/bellows/dev";
const DEFAULT_LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), CONTROLLER_PORT);
const DEFAULT_DASHBOARD: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), DASHBOARD_PORT);

/// After this time, a signal aborts the shutdown. Stopping all replicas takes a few seconds.
const ABORTABLE_AFTER: Duration = Duration::from_secs(20);

/// Start a cluster on this machine: a controller and agents, without configuration
///
/// Needs root. Ctrl-C stops everything and leaves only the state folder. Started again with the same folder, the cluster has the same
/// apps.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  sudo bellows dev                       three nodes
  sudo bellows dev --demo                with a demo app that scales with its load
  sudo bellows dev --nodes 5 --cpu 500m --memory 256Mi
  sudo bellows dev --state /tmp/second    a second cluster on the same machine

With --output json, one line on stdout when the cluster is ready:
  {\"ready\", \"pid\", \"state\", \"credential\", \"controller\", \"dashboard\", \"ingress\": [], \"nodes\": [], \"demo\"?, \"commands\": [{\"command\", \"does\"}]}")]
pub struct DevArgs {
    /// Number of nodes, each an agent with its own share of this machine
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=i64::from(plan::MAX_NODES)), value_name = "N")]
    nodes: u32,
    /// Number of controllers; those of an earlier start stay
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=7), value_name = "N")]
    controllers: u8,

    /// Add a demo app that scales from zero on its first request; `bellows demo-burst` sends it load
    #[arg(long)]
    demo: bool,
    /// Folder for the cluster's state
    #[arg(long, default_value = DEFAULT_STATE, value_name = "DIR")]
    state: PathBuf,
    /// CPU of each node [default: all CPUs, shared by the nodes]
    #[arg(long, value_parser = units::cpu_milli, value_name = "CPU")]
    cpu: Option<u64>,
    /// Memory of each node [default: 80% of the machine's memory, divided by the nodes]
    #[arg(long, value_parser = units::bytes, value_name = "SIZE")]
    memory: Option<u64>,
    /// Address for commands and agents [default: 127.0.0.1:7400, or a free port]
    #[arg(long, value_parser = units::listen_address, value_name = "ADDRESS")]
    listen: Option<SocketAddr>,
    /// Address for the dashboard and /metrics [default: 127.0.0.1:7480, or a free port]
    #[arg(long, value_parser = units::listen_address, value_name = "ADDRESS")]
    dashboard: Option<SocketAddr>,
    /// IP addresses for replicas, a /16 [default: 10.97.0.0/16, or a free one]
    #[arg(long, value_parser = plan::parse_range, value_name = "SUBNET")]
    range: Option<Ipv4Subnet>,
}

pub fn run(arguments: DevArgs, globals: &Globals) -> Result<(), Failure> {
    require_root("`bellows dev`")?;
    require_kernel(&Runtime::check(&arguments.state))?;
    let folders = create_folders(&arguments.state)?;
    let _lock = FolderLock::acquire(&folders.lock()).map_err(|error| not_locked(&error))?;
    let config = config(&arguments, folders)?;
    crate::execution::server(serve(config, globals))
}

fn config(arguments: &DevArgs, folders: DevFolders) -> Result<DevConfig, Failure> {
    let capacity = requirements::capacity(arguments.nodes, arguments.cpu, arguments.memory)?;
    let range = arguments.range.map_or_else(|| addresses::choose_range(&folders), Ok)?;
    addresses::save_range(&folders.range(), range)?;
    let nodes = (1..=arguments.nodes).map(|number| plan::node(&folders, number, capacity, range)).collect();
    let program = std::env::current_exe()
        .map_err(|error| Failure::failed(format!("cannot find the path of this executable: {error}")))?;
    let demo = arguments.demo;
    let listen = arguments.listen.unwrap_or_else(|| addresses::free_or(DEFAULT_LISTEN));
    let dashboard = arguments.dashboard.unwrap_or_else(|| addresses::free_or(DEFAULT_DASHBOARD));
    // A controller on this machine has precedence.
    let export_credential = arguments.state != Path::new(DEFAULT_STATE)
        || Path::new("/var/lib/bellows/controller/credential.json").exists();
    Ok(DevConfig {
        controllers: arguments.controllers,
        folders,
        nodes,
        program,
        demo,
        listen,
        dashboard,
        export_credential,
    })
}

/// Starts the cluster, waits for a signal or a failure, and stops it. After a failed start, stops what was started.
async fn serve(config: DevConfig, globals: &Globals) -> Result<(), Failure> {
    crate::logging::start_quiet();
    let mut signals = DevSignals::install()?;
    let mut cluster = DevCluster::default();
    let started = tokio::select! {
        started = cluster.start(&config, globals) => started.map(Some),
        () = signals.next() => Ok(None),
    };
    let served = match started {
        Ok(Some(ready)) => match announce::print(&ready, globals, config.export_credential) {
            Ok(()) => wait_for_end(&mut cluster, &mut signals).await,
            Err(failure) => Err(failure),
        },
        Ok(None) => Ok(()),
        Err(failure) => Err(failure),
    };
    served.and(stop(cluster, &config, &mut signals).await)
}

/// Completes the shutdown even if the user presses Ctrl-C again.
async fn stop(cluster: DevCluster, config: &DevConfig, signals: &mut DevSignals) -> Result<(), Failure> {
    let started = Instant::now();
    let stopped = cluster.stop(config);
    tokio::pin!(stopped);
    loop {
        tokio::select! {
            stopped = &mut stopped => return stopped,
            () = signals.next() => match started.elapsed() < ABORTABLE_AFTER {
                true => output::message!("stopping all replicas; this takes a few seconds"),
                false => return Err(stop_aborted(&config.folders)),
            },
        }
    }
}

async fn wait_for_end(cluster: &mut DevCluster, signals: &mut DevSignals) -> Result<(), Failure> {
    tokio::select! {
        () = signals.next() => Ok(()),
        reason = cluster.failure() => Err(Failure::failed(format!("a part of the cluster has failed: {reason}"))),
    }
}

fn stop_aborted(folders: &DevFolders) -> Failure {
    Failure::failed("the shutdown was aborted; replicas, cgroups or network interfaces may be left")
        .hint(format!("to remove them, run `bellows dev --state {}` and press Ctrl-C once", folders.root.display()))
}

fn not_locked(error: &LockError) -> Failure {
    let failure = Failure::from_error(error);
    match error {
        LockError::Locked { .. } => failure
            .hint("stop that one with Ctrl-C, or start a second cluster with `bellows dev --state FOLDER`; it finds free ports and addresses by itself"),
        LockError::Io { .. } => failure.hint("choose a folder that root can write with --state"),
    }
}

/// Creates the state folder with access for root only.
fn create_folders(state: &Path) -> Result<DevFolders, Failure> {
    let failed = |error: std::io::Error| {
        Failure::failed(format!("cannot create the folder {}: {error}", state.display()))
            .hint("choose another folder with --state")
    };
    let root = std::path::absolute(state).map_err(failed)?;
    DirBuilder::new().recursive(true).mode(0o700).create(&root).map_err(failed)?;
    let root = root.canonicalize().map_err(failed)?;
    Ok(DevFolders { root })
}
