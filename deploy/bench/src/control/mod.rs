//! `bellows bench control`: three controllers with thousands of simulated agents.

mod agent;
mod chromium;
pub mod dashboard;
mod flood;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_cli::requests;
use bellows_proto::operator::{CreateTokenRequest, RebalanceRequest};
use clap::Args;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::task::JoinHandle;

use self::agent::SimulatedAgents;
use super::controller_group::{ControllerGroup, healthy_leader};
use super::rows::Row;
use super::test_cluster::{parse_app, poll, scale, within};
use super::{environment, memory};

const APP: &str = "image: tiny\ncommand: [/bin/payload]\nresources: {cpu: 100m, memory: 64MiB}\n";
const JOINS_AT_ONCE: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Measure three controllers with simulated agents: real gRPC sessions, no containers
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  bellows bench control")]
pub struct Arguments {
    /// Agents on which the replicas are started
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(2..=20_000))]
    agents: u32,

    /// Replicas to declare; at least one for each agent
    #[arg(long, default_value_t = 10_000)]
    replicas: u32,

    /// Agents while the leader is measured at rest and a node is killed
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(2..=20_000))]
    resting_agents: u32,

    /// How long the leader is measured at rest, and a tenant's calls with and without another's flood
    #[arg(long, default_value = "20s", value_parser = bellows_appfile::units::duration_ms)]
    rest: u64,
}

pub async fn run(arguments: Arguments, globals: &Globals) -> Result<Vec<Row>, Failure> {
    bellows_agent::raise_descriptor_limit();
    let folder = environment::folder()?;
    let mut group = ControllerGroup::start(folder.path(), globals).await?;
    let (leader, first_term) = (healthy_leader(&mut group.connection).await?, group.term().await?);
    let pid = group.members[leader.id as usize - 1].id().unwrap_or_default();
    // Without agents, whose heartbeats would hide a small delay.
    let flood = flood::measure(&mut group.connection, &leader.address, Duration::from_millis(arguments.rest)).await?;
    let agents = simulated_agents(&mut group, leader.address).await?;
    let first = add_agents(&mut group, &agents, 0..arguments.agents).await?;
    let app = parse_app(&format!("name: many\nreplicas: 0\n{APP}"), "default")?;
    requests::apply_and_wait(&mut group.connection, app).await?;
    let started = Instant::now();
    let generation = scale(&mut group.connection, "default", "many", arguments.replicas).await?;
    within(
        TIMEOUT,
        "the replicas",
        requests::until_settled(&mut group.connection, "default".into(), "many".into(), generation),
    )
    .await?;
    let rate = f64::from(arguments.replicas) / started.elapsed().as_secs_f64();
    add_agents(&mut group, &agents, arguments.agents..arguments.resting_agents).await?;
    eprintln!("note: measuring at rest; the dashboard is at {}", leader.dashboard);
    let (cpu_before, started) = (cpu_seconds(pid)?, Instant::now());
    tokio::time::sleep(Duration::from_millis(arguments.rest)).await;
    let cores = (cpu_seconds(pid)? - cpu_before) / started.elapsed().as_secs_f64();
    let (next_start, killed) = (agents.started.notified(), Instant::now());
    first[0].abort();
    within(TIMEOUT, "a replacement", futures_util::FutureExt::map(next_start, Ok)).await?;
    let rows = vec![
        Row::new("replicas declared until seen running", rate, "1/s").at_least(20_000.0),
        Row::new("node killed, to the order of a replacement", killed.elapsed().as_secs_f64(), "s").at_most(6.0),
        Row::new("leader at rest, CPU", cores, "cores").at_most(0.5),
        Row::new("leader at rest, memory", memory::rss_kib(pid)? / 1024.0, "MiB").at_most(600.0),
        Row::new("elections", (group.term().await? - first_term) as f64, "elections").at_most(0.0),
        Row::new("nodes up at the end", group.status().await?.nodes_up.into(), "nodes")
            .at_least((arguments.agents.max(arguments.resting_agents) - 1).into()),
    ];
    group.end().await.map(|()| [rows, flood].concat())
}

async fn simulated_agents(group: &mut ControllerGroup, leader: String) -> Result<Arc<SimulatedAgents>, Failure> {
    // It would move replicas to the agents that join later, and simulated agents stop none. The leader would never come to rest.
    group.connection.call(async |client| client.rebalance(RebalanceRequest { enabled: Some(false) }).await).await?;
    let created =
        group.connection.call(async |client| client.create_token(CreateTokenRequest::default()).await).await?;
    SimulatedAgents::new(leader, &created.token).map(Arc::new)
}

async fn add_agents(
    group: &mut ControllerGroup,
    agents: &Arc<SimulatedAgents>,
    numbers: std::ops::Range<u32>,
) -> Result<Vec<JoinHandle<()>>, Failure> {
    let started = stream::iter(numbers.clone()).map(|number| agents.clone().start(number)).buffered(JOINS_AT_ONCE);
    let tasks =
        started.try_collect().await.map_err(|error| Failure::failed(format!("a simulated agent failed: {error:#}")))?;
    poll("all nodes", async || (group.status().await.ok()?.nodes_up >= numbers.end).then_some(())).await.map(|()| tasks)
}

fn cpu_seconds(pid: u32) -> Result<f64, Failure> {
    let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid.cast_signed()));
    Ok(Duration::from(clock.and_then(nix::time::clock_gettime).map_err(std::io::Error::from)?).as_secs_f64())
}
