//! `bellows local up`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bellows_cli::requests;
use bellows_local::cluster;
use bellows_local::plan::{Plan, candidate_ranges, parse_range};
use bellows_local::{Cluster, ClusterName, Error, HostRole};
use bellows_runtime::Runtime;
use bellows_types::error_chain;
use clap::Args;
use ipnet::Ipv4Net;
use serde_json::json;

use super::{failure, hosts, program};
use crate::connection::Connection;
use crate::dev::require_kernel;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Table};
use crate::signals::ShutdownSignals;
use crate::{execution, logging, units};

const AFTER: &str = "\
Waits until all nodes are up. After a failure or Ctrl-C, everything is removed. The cluster runs in the background until \
`bellows local down`.

Examples:
  bellows local up
  bellows local up --agents 5 --cpu 500m --memory 512MiB
  bellows local up --name other --host big:cpu=4,memory=8GiB,zone=a --host small:cpu=1,memory=512MiB,zone=b

JSON: {name, range, controller, dashboard, credential, took_ms, hosts: [{host, role, address, cpu_milli, memory_bytes, labels}]}";

/// Limit for the first reports of all nodes.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Create a local cluster: a controller and agents, each on its own host
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct UpArgs {
    /// Number of controllers, named m1, m2, ...
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=7), value_name = "N")]
    controllers: u8,

    /// Number of agents, named n1, n2, ... [default: 3, or 0 with --host]
    #[arg(long, value_name = "N")]
    agents: Option<u32>,

    /// Add an agent with this size and these labels; can be repeated
    #[arg(long = "host", value_name = "NAME[:cpu=CPU,memory=SIZE,LABEL=VALUE]", value_parser = hosts::parse_host)]
    hosts: Vec<hosts::HostArg>,

    /// CPU of each host without its own value [default: all CPUs, shared by the hosts]
    #[arg(long, value_name = "CPU", value_parser = units::cpu_milli)]
    cpu: Option<u64>,

    /// Memory of each host without its own value [default: 80% of the machine's memory, divided by the hosts]
    #[arg(long, value_name = "SIZE", value_parser = units::bytes)]
    memory: Option<u64>,

    /// IP addresses of the hosts, a /24 [default: the first free one in 10.98.0.0/16]
    #[arg(long, value_name = "SUBNET", value_parser = parse_range)]
    range: Option<Ipv4Net>,
    /// File with node pools for the controllers; `provider: [bellows, local, provider]` adds hosts to this cluster
    #[arg(long, value_name = "FILE")]
    pools: Option<PathBuf>,
}

pub fn run(arguments: UpArgs, name: ClusterName, globals: &Globals) -> Result<(), Failure> {
    require_kernel(&Runtime::check(&name.folder()))?;
    cluster::require_nft().map_err(failure)?;
    arguments.pools.as_deref().map(crate::appfile::load_pools).transpose()?;
    let hosts = hosts::plan_hosts(arguments.agents, arguments.hosts, arguments.cpu, arguments.memory)?;
    // A placeholder: `Cluster::make` picks the first free range if none was given.
    let range = arguments.range.or_else(|| candidate_ranges().next()).expect("there are candidate ranges");
    let plan =
        Plan::new(name, range, arguments.controllers, &hosts).map_err(|error| Failure::usage(error.to_string()))?;
    if cluster::exists(&plan.name) {
        return Err(failure(Error::Exists(plan.name)));
    }
    execution::client(create(
        LocalSetup { plan, range: arguments.range, pools: arguments.pools, program: program()? },
        globals,
    ))
}

struct LocalSetup {
    plan: Plan,
    range: Option<Ipv4Net>,
    pools: Option<PathBuf>,
    program: PathBuf,
}

async fn create(setup: LocalSetup, globals: &Globals) -> Result<(), Failure> {
    logging::start_quiet();
    let started = Instant::now();
    let name = setup.plan.name.clone();
    let mut signals = ShutdownSignals::install()?;
    let (cluster, dashboard) = match start_unless_interrupted(setup, &mut signals).await {
        Ok(started) => started,
        // Another process created a cluster with this name meanwhile: do not remove it.
        Err(error @ Error::Exists(_)) => return Err(failure(error)),
        Err(error) => return Err(clean_up(failure(error), &name).await),
    };
    let up = tokio::select! {
        up = nodes_up(&cluster, globals) => up,
        () = signals.next() => Err(failure(Error::Interrupted)),
    };
    match up {
        Ok(()) => print(&cluster, &dashboard, started.elapsed(), globals),
        Err(failure) => Err(clean_up(failure, &name).await),
    }
}

/// Returns the cluster and its dashboard's address when all servers are ready. After an error, the caller removes what exists.
async fn start_unless_interrupted(
    setup: LocalSetup,
    signals: &mut ShutdownSignals,
) -> Result<(Cluster, String), Error> {
    let name = setup.plan.name.clone();
    let proceed = Arc::new(AtomicBool::new(true));
    let mut starting = tokio::task::spawn_blocking({
        let proceed = proceed.clone();
        move || start(setup, &proceed)
    });
    tokio::select! {
        started = &mut starting => resume_panic(started),
        () = signals.next() => {
            proceed.store(false, Ordering::Relaxed);
            // Removing the cluster ends the servers that the thread waits for. Its error is expected, and the caller cleans up again.
            let _ = remove(&name).await;
            let _ = resume_panic(starting.await);
            Err(Error::Interrupted)
        }
    }
}

/// Continues a panic of a blocking task in this thread.
fn resume_panic<T>(joined: Result<T, tokio::task::JoinError>) -> T {
    joined.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// Blocks until all servers are ready.
fn start(
    LocalSetup { plan, range, pools, program }: LocalSetup,
    proceed: &AtomicBool,
) -> Result<(Cluster, String), Error> {
    let cluster = Cluster::make(plan, range, &program, &|| proceed.load(Ordering::Relaxed))?;
    pools.map_or(Ok(()), |file| bellows_local::state::copy_pools_file(&cluster.plan.name, &file))?;
    let greeting = cluster.start_members()?;
    cluster.start_agents()?;
    Ok((cluster, greeting.dashboard))
}

async fn nodes_up(cluster: &Cluster, globals: &Globals) -> Result<(), Failure> {
    let globals = Globals { credential: Some(cluster.credential()), ..globals.clone() };
    let names: Vec<String> = cluster.plan.of(HostRole::Agent).map(|host| host.name.to_string()).collect();
    let mut connection = Connection::open(&globals)?;
    match tokio::time::timeout(READY_TIMEOUT, requests::nodes_up(&mut connection, &names)).await {
        Ok(up) => up,
        Err(_) => Err(Failure::failed(format!("some nodes are not up after {} s", READY_TIMEOUT.as_secs()))),
    }
}

async fn remove(name: &ClusterName) -> Result<(), Error> {
    let name = name.clone();
    match resume_panic(tokio::task::spawn_blocking(move || cluster::end(&name)).await) {
        Err(Error::Unknown { .. }) => Ok(()),
        ended => ended,
    }
}

async fn clean_up(failure: Failure, name: &ClusterName) -> Failure {
    match remove(name).await {
        Ok(()) => failure,
        Err(error) => failure.hint(format!(
            "the cluster was not removed completely ({}); run `bellows local down`",
            error_chain(&error)
        )),
    }
}

fn print(cluster: &Cluster, dashboard: &str, took: Duration, globals: &Globals) -> Result<(), Failure> {
    if globals.json() { output::json(&document(cluster, dashboard, took)) } else { text(cluster, dashboard, took) }
}

fn document(cluster: &Cluster, dashboard: &str, took: Duration) -> serde_json::Value {
    let plan = &cluster.plan;
    let host = |host: &bellows_local::Host| {
        json!({
            "host": host.name, "role": host.role, "address": host.address, "labels": host.labels,
            "cpu_milli": host.size.map(|size| size.cpu_milli),
            "memory_bytes": host.size.map(|size| size.memory_bytes),
        })
    };
    json!({
        "name": plan.name,
        "range": plan.range,
        "controller": bellows_local::servers::controller(plan),
        "dashboard": dashboard,
        "credential": cluster.credential(),
        "took_ms": took.as_millis() as u64,
        "hosts": plan.hosts.iter().map(host).collect::<Vec<_>>(),
    })
}

fn text(cluster: &Cluster, dashboard: &str, took: Duration) -> Result<(), Failure> {
    let plan = &cluster.plan;
    let seconds = took.as_millis();
    output::line(&format!("Local cluster {} is ready after {}.{:03} s.\n", plan.name, seconds / 1000, seconds % 1000))?;
    let mut table = Table::new(&["HOST", "ADDRESS", "RUNS", ">CPU", ">MEMORY", "LABELS"]);
    for host in &plan.hosts {
        let labels: Vec<String> = host.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let size = host.size.map(|size| (units::show_cpu(size.cpu_milli), units::show_bytes(size.memory_bytes)));
        let (cpu, memory) = size.unwrap_or_default();
        let runs = host.role.verb().to_owned();
        table.row(vec![host.name.to_string(), host.address.to_string(), runs, cpu, memory, labels.join(" ")]);
    }
    table.print("")?;
    let option = if plan.name.to_string() == "local" { String::new() } else { format!(" --name {}", plan.name) };
    let agent = plan.of(HostRole::Agent).next().map_or("n1", |host| host.name.as_str());
    output::line(&format!("\ndashboard {dashboard}\n\nTo use it:\n"))?;
    output::line(&format!("  export BELLOWS_CREDENTIAL={}", cluster.credential().display()))?;
    output::line("  bellows nodes")?;
    output::line(&format!("  bellows local status{option}"))?;
    output::line(&format!("  bellows local cut{option} {agent} m1     also: heal, slow, kill, restart"))?;
    output::line(&format!("  bellows local down{option}           removes the cluster"))
}
