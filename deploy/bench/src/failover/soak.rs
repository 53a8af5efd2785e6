//! `bellows bench soak`: mixed apps under load, with one change or fault after the other.

use std::time::{Duration, Instant};

use bellows_appfile::units;
use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_cli::requests;
use bellows_local::processes::ProcessSelector;
use bellows_local::{Cluster, HostRole};
use bellows_proto::operator::{ListAppsRequest, SetSecretRequest};

use super::hosts::{LocalHosts, until_interrupted};
use crate::memory;
use crate::rows::{self, Row};
use crate::test_cluster::poll;
use crate::traffic::{BackgroundLoad, HttpClient, TrafficKind};

const LOAD: TrafficKind =
    TrafficKind { name: "requests", clients: 2, path: "/", bytes: None, messages: 0, pause: Duration::from_millis(50) };
/// Long enough for a node to count as lost.
const STEP_TIME: Duration = Duration::from_secs(8);

/// Run three controllers and many agents through releases, upgrades and faults; fails on leaks and lost requests
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Needs root. Each step is announced on stderr. Requests may fail only while a node is killed or cut off.\n\nExample:\n  bellows bench soak --duration 12h"
)]
pub struct SoakArgs {
    /// How long new rounds of steps begin
    #[arg(long, default_value = "30m", value_parser = units::duration_ms)]
    duration: u64,
    /// Number of agents
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u8).range(2..=14))]
    agents: u8,
}

#[derive(Clone, Copy, Debug)]
enum SoakStep {
    Release,
    ChangeSecret,
    UpgradeAgents,
    KillController,
    CutLeader,
    KillNode,
    CutNode,
}

pub async fn run(arguments: SoakArgs, globals: &Globals) -> Result<(), Failure> {
    bellows_cli::execution::require_root("`bellows bench soak`")?;
    let rows = until_interrupted(soak(arguments, globals)).await?;
    rows::print(&rows, globals)?;
    rows.iter()
        .find(|row| row.met == Some(false))
        .map_or(Ok(()), |row| Err(Failure::failed(format!("missed: {}", row.name))))
}

async fn soak(SoakArgs { duration, agents }: SoakArgs, globals: &Globals) -> Result<Vec<Row>, Failure> {
    use SoakStep::*;
    let mut hosts = LocalHosts::start(agents, globals).await?;
    perform(&mut hosts, ChangeSecret, 0, "").await?;
    perform(&mut hosts, Release, 0, "").await?;
    hosts.declare("data", "volumes: [{name: data, path: /data, size: 16Mi}]\nsecrets: [key]").await?;
    hosts.declare("cold", "policy: {min: 0, max: 2, idle_grace: 1s, concurrency: {target: 10}}").await?;
    // Requests enter at n1. It and m1 are never killed, so their leaks add up.
    let (started, ingress, nodes) =
        (Instant::now(), hosts.ingresses()[0], (1..=agents).map(|number| format!("n{number}")).collect::<Vec<_>>());
    let (mut served, mut failed, mut usage) = (0, [0, 0], Vec::new());
    while usage.is_empty() || started.elapsed() < Duration::from_millis(duration) {
        let round = usage.len() + 1;
        for step in [Release, ChangeSecret, UpgradeAgents, KillController, CutLeader, KillNode, CutNode] {
            eprintln!("note: {} s, round {round}: {step:?}", started.elapsed().as_secs());
            let failed = &mut failed[usize::from(matches!(step, KillNode | CutNode))];
            let loads = ["steady.bench", "data.bench"].map(|host| BackgroundLoad::begin(&[LOAD], &[ingress], host));
            *failed += u64::from(HttpClient::new(ingress, "cold.bench").get("/").await.is_err());
            // The cut hits another node than the kill, whose node has no replicas afterwards.
            let node = &nodes[1 + (round + usize::from(matches!(step, CutNode))) % (nodes.len() - 1)];
            perform(&mut hosts, step, round, node).await?;
            converge(&mut hosts, &nodes).await?;
            for load in loads {
                let (_, good, bad) = load.end().await?[0];
                (served, *failed) = (served + good, *failed + bad);
            }
        }
        usage.push(
            [
                used(&hosts, HostRole::Member, ProcessSelector::Controller)?,
                used(&hosts, HostRole::Agent, ProcessSelector::Agent)?,
                used(&hosts, HostRole::Agent, ProcessSelector::Ingress)?,
            ]
            .concat(),
        );
    }
    let mut rows = vec![
        Row::new("rounds after each step of which the counts converged", usage.len() as f64, "rounds"),
        Row::new("requests served", served as f64, "requests"),
        Row::new("requests failed during node faults", failed[1] as f64, "requests"),
        Row::new("requests failed otherwise", failed[0] as f64, "requests").at_most(0.0),
    ];
    for (index, (name, unit)) in [
        ("controller's memory", "MiB"),
        ("controller's descriptors", "files"),
        ("agent's memory", "MiB"),
        ("agent's descriptors", "files"),
        ("ingress's memory", "MiB"),
        ("ingress's descriptors", "files"),
    ]
    .into_iter()
    .enumerate()
    {
        let before = usage[..=usage.len() / 2].iter().map(|round| round[index]).fold(0.0, f64::max);
        rows.push(Row::new(format!("{name} at the end"), usage[usage.len() - 1][index], unit).at_most_times(
            "most in the first half",
            before,
            1.25,
        ));
    }
    Ok(rows)
}

async fn perform(hosts: &mut LocalHosts, step: SoakStep, round: usize, node: &str) -> Result<(), Failure> {
    let host = match step {
        SoakStep::Release => {
            return hosts
                .declare(
                    "steady",
                    &format!(
                        "replicas: {}\nenv: {{ROUND: {round}}}\nsecrets: [{{name: key, signal: none}}]",
                        8 + round % 2 * 4
                    ),
                )
                .await;
        }
        SoakStep::ChangeSecret => {
            let request = SetSecretRequest {
                keep_files_of: Vec::new(),
                tenant: String::new(),
                name: "key".to_owned(),
                value: round.to_string().into(),
            };
            return hosts.connection.call(async |client| client.set_secret(request.clone()).await).await.map(drop);
        }
        SoakStep::UpgradeAgents => return upgrade_agents(hosts).await,
        SoakStep::KillController => hosts.leader().await?.replace("m1", "m2"),
        SoakStep::CutLeader => hosts.leader().await?,
        SoakStep::KillNode | SoakStep::CutNode => node.to_owned(),
    };
    if matches!(step, SoakStep::KillController | SoakStep::KillNode) {
        hosts.kill(&host).await?;
        tokio::time::sleep(STEP_TIME).await;
        return hosts.change(&host, Cluster::restart).await.map(drop);
    }
    hosts.change(&host, |cluster, host| cluster.cut(host, None)).await?;
    tokio::time::sleep(STEP_TIME).await;
    hosts.change(&host, |cluster, _| cluster.heal(None)).await
}

/// Upgrades every agent but the first, which shows leaks. Each gets another file, and so replaces its ingress.
async fn upgrade_agents(hosts: &LocalHosts) -> Result<(), Failure> {
    let folder = crate::environment::folder()?;
    let program = folder.path().join("bellows");
    std::fs::copy(crate::environment::this_executable()?, &program)?;
    for host in hosts.cluster.plan.of(HostRole::Agent).skip(1) {
        let program = program.clone();
        hosts.change(host.name.as_str(), move |cluster, host| cluster.restart_as(&program, host)).await?;
    }
    Ok(())
}

async fn converge(hosts: &mut LocalHosts, nodes: &[String]) -> Result<(), Failure> {
    hosts.leader().await?;
    requests::nodes_up(&mut hosts.connection, nodes).await?;
    poll("the counts to converge", async || {
        let apps =
            hosts.connection.call(async |client| client.list_apps(ListAppsRequest::default()).await).await.ok()?.apps;
        apps.iter().all(|app| app.ready == app.wanted && app.starting + app.parked + app.stopping == 0).then_some(())
    })
    .await
}

/// Returns the MiB and the descriptors of the first host's process.
fn used(hosts: &LocalHosts, role: HostRole, process: ProcessSelector) -> Result<[f64; 2], Failure> {
    let pid = hosts.cluster.plan.of(role).next().and_then(|host| hosts.cluster.processes(host, process).pop_first());
    let pid = pid.ok_or_else(|| Failure::failed("a process has ended by itself"))?;
    Ok([memory::rss_kib(pid)? / 1_024.0, std::fs::read_dir(format!("/proc/{pid}/fd"))?.count() as f64])
}
