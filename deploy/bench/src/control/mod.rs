//! `bellows bench control`: three controllers with thousands of simulated agents.

mod agent;
mod chromium;
pub mod dashboard;
mod fleet;
mod flood;
pub mod load;
mod node;
mod phases;
mod stream;
pub mod worker;

use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_cli::requests;
use bellows_proto::operator::RebalanceRequest;
use clap::Args;

use self::fleet::AgentFleet;
use super::controller_group::{ControllerGroup, healthy_leader};
use super::environment;
use super::rows::Row;
use super::test_cluster::{parse_app, scale, within};

/// It has a port, so every node knows a few of its replicas.
const APP: &str = "image: tiny\ncommand: [/bin/payload]\nports: [8080]\nresources: {cpu: 100m, memory: 64MiB}\n";
const TIMEOUT: Duration = Duration::from_secs(120);
const MAX_FLOOD: Duration = Duration::from_secs(20);

/// Measure three controllers with simulated agents: real gRPC sessions, no containers
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  bellows bench control
  bellows bench control --agents 3000 --replicas 30000 --burners 8 --rest 10m")]
pub struct Arguments {
    /// Agents on which the replicas are started
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(2..=20_000))]
    agents: u32,

    /// Replicas to declare; at least one for each agent
    #[arg(long, default_value_t = 100_000)]
    replicas: u32,

    /// Apps among which the replicas are divided
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    apps: u32,

    /// Add agents without replicas until there are this many
    #[arg(long, value_parser = clap::value_parser!(u32).range(2..=20_000))]
    resting_agents: Option<u32>,

    /// How long the leader is measured at rest, and for at most 20 s a tenant's calls with and without another's flood
    #[arg(long, default_value = "30s", value_parser = bellows_appfile::units::duration_ms)]
    rest: u64,

    /// Processes that burn CPU while the leader is at rest
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=64))]
    burners: u32,

    /// Apps at zero that get one request each
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=2_000))]
    wakes: u32,
}

pub async fn run(arguments: Arguments, globals: &Globals) -> Result<Vec<Row>, Failure> {
    let folder = environment::folder()?;
    let rest = Duration::from_millis(arguments.rest);
    let flood = measure_flood(rest.min(MAX_FLOOD), globals).await?;

    let mut group = ControllerGroup::start(folder.path(), globals).await?;
    let (leader, first_term) = (healthy_leader(&mut group.connection).await?, group.term().await?);
    let mut fleet = AgentFleet::for_replicas(arguments.replicas.max(arguments.wakes * 2), arguments.agents);
    fleet.grow(&mut group, arguments.agents).await?;
    let mut rows = vec![start_replicas(&mut group, arguments.apps, arguments.replicas).await?];
    if let Some(agents) = arguments.resting_agents {
        // It would move replicas to the new agents, and the leader would not come to rest.
        group.connection.call(async |client| client.rebalance(RebalanceRequest { enabled: Some(false) }).await).await?;
        fleet.grow(&mut group, agents).await?;
    }

    eprintln!("note: measuring at rest; the dashboard is at {}", leader.dashboard);
    let with_first_leader = async {
        rows.extend(phases::at_rest(&mut group, &fleet, leader.id, rest, arguments.burners).await?);
        rows.extend(phases::wakes(&mut group, &mut fleet, arguments.wakes).await?);
        rows.extend(phases::stability(&mut group, &fleet).await?);
        rows.extend(phases::dead_node(&mut fleet).await?);
        rows.push(Row::new("elections", (group.term().await? - first_term) as f64, "elections").at_most(0.0));
        Ok::<_, Failure>(())
    };
    tokio::select! {
        measured = with_first_leader => measured?,
        failure = load::monitor(&leader.dashboard) => return Err(failure),
    }

    eprintln!("note: killing the leader");
    rows.extend(phases::dead_leader(&mut group, &fleet, leader.id).await?);
    let nodes = Row::new("nodes up at the end", group.status().await?.nodes_up.into(), "nodes");
    rows.push(nodes.at_least((fleet.len() - 1).into()));
    drop(fleet);
    drop(group);
    Ok([rows, flood].concat())
}

/// Uses a cluster of its own, without agents, whose heartbeats would hide a small delay.
async fn measure_flood(length: Duration, globals: &Globals) -> Result<Vec<Row>, Failure> {
    let folder = environment::folder()?;
    let mut group = ControllerGroup::start(folder.path(), globals).await?;
    let leader = healthy_leader(&mut group.connection).await?;
    let rows = flood::measure(&mut group.connection, &leader.address, length).await?;
    drop(group);
    Ok(rows)
}

/// Divides the replicas among the apps `app-0`, `app-1` and so on, and waits until all run.
async fn start_replicas(group: &mut ControllerGroup, apps: u32, replicas: u32) -> Result<Row, Failure> {
    let connection = &mut group.connection;
    for number in 0..apps {
        let app = parse_app(&format!("name: app-{number}\nreplicas: 0\n{APP}"), "default")?;
        requests::apply_and_wait(connection, app).await?;
    }
    let started = Instant::now();
    let mut scaled = Vec::new();
    for number in 0..apps {
        let (name, share) = (format!("app-{number}"), replicas / apps + u32::from(number < replicas % apps));
        scaled.push((scale(connection, "default", &name, share).await?, name));
    }
    for (generation, name) in scaled {
        within(TIMEOUT, "the replicas", requests::until_settled(connection, "default".into(), name, generation))
            .await?;
    }
    let rate = f64::from(replicas) / started.elapsed().as_secs_f64();
    Ok(Row::new("replicas declared until seen running", rate, "1/s").at_least(20_000.0))
}
