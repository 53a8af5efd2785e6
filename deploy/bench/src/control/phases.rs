//! What `bench control` measures in a cluster whose replicas run.

use std::time::{Duration, Instant};

use bellows_cli::connection::failure;
use bellows_cli::failure::Failure;
use bellows_cli::requests;
use bellows_proto::operator::{EventsRequest, ListAppsRequest, ListReplicasRequest, RemoveAppRequest};
use futures_util::TryStreamExt;
use nix::sys::signal::Signal;

use super::fleet::AgentFleet;
use super::worker::AgentInstruction;
use super::{APP, TIMEOUT, load};
use crate::cluster_processes::failed;
use crate::controller_group::{ControllerGroup, write_register};
use crate::memory;
use crate::rows::{Row, quantile};
use crate::test_cluster::{parse_app, poll, within};

/// Changes of apps reach all nodes within a heartbeat, and a new leader starts missing replicas at once.
const SETTLING: Duration = Duration::from_secs(3);
const BETWEEN_WAKES: Duration = Duration::from_millis(100);

pub(super) async fn at_rest(
    group: &mut ControllerGroup,
    fleet: &AgentFleet,
    leader: u64,
    length: Duration,
    burners: u32,
) -> Result<Vec<Row>, Failure> {
    let mut followers: Vec<u32> = group.members.iter().map(|member| member.pid()).collect();
    let leader = followers.remove(leader as usize - 1);
    let parts = [vec![leader], followers, fleet.pids()];
    tokio::time::sleep(SETTLING.min(length)).await;
    let _burners = load::start_burners(burners)?;

    let (before, started) = (parts.each_ref().map(|pids| cpu_seconds(pids)), Instant::now());
    tokio::time::sleep(length).await;
    let mut cores = [0.0; 3];
    for ((cores, pids), before) in cores.iter_mut().zip(&parts).zip(before) {
        *cores = (cpu_seconds(pids)? - before?) / started.elapsed().as_secs_f64();
    }
    Ok(vec![
        Row::new("leader at rest, CPU", cores[0], "cores").at_most(0.7),
        Row::new("leader at rest, memory", memory::rss_kib(leader)? / 1024.0, "MiB").at_most(700.0),
        Row::new("both followers at rest, CPU", cores[1], "cores"),
        Row::new("simulated agents at rest, CPU", cores[2], "cores"),
    ])
}

/// Each request arrives at another agent, for an app of its own. The apps are removed afterwards.
pub(super) async fn wakes(
    group: &mut ControllerGroup,
    fleet: &mut AgentFleet,
    count: u32,
) -> Result<Vec<Row>, Failure> {
    for number in 0..count {
        let policy = "policy: {min: 0, max: 1, idle_grace: 10m, concurrency: {target: 10}}";
        let app = format!("name: wake-{number}\nroutes: [{{host: wake-{number}}}]\n{policy}\n{APP}");
        requests::apply_and_wait(&mut group.connection, parse_app(&app, "default")?).await?;
    }
    let mut apps = group.connection.call(async |client| client.list_apps(ListAppsRequest::default()).await).await?.apps;
    apps.retain(|app| app.name.starts_with("wake-"));
    if let Some(app) = apps.iter().find(|app| app.wanted > 0) {
        return Err(Failure::failed(format!("app {} has a replica before its first request", app.name)));
    }
    tokio::time::sleep(SETTLING).await;

    for app in &apps {
        fleet.instruct(rand::random_range(0..fleet.len()), AgentInstruction::HoldRequest { app: app.id }).await?;
        tokio::time::sleep(BETWEEN_WAKES.mul_f64(rand::random_range(0.5..1.5))).await;
    }
    let has_times =
        |seen: &super::fleet::SeenByAgents, app| seen.started_at.contains_key(&app) && seen.held_at.contains_key(&app);
    let seen = fleet.until("the start orders", |seen| apps.iter().all(|app| has_times(seen, app.id))).await?;
    let delay_ms = |app: u32| seen.started_at[&app].saturating_sub(seen.held_at[&app]).as_secs_f64() * 1e3;
    let mut delays: Vec<f64> = apps.iter().map(|app| delay_ms(app.id)).collect();

    for app in &apps {
        let request = RemoveAppRequest { app: app.name.clone(), ..Default::default() };
        group.connection.call(async |client| client.remove_app(request.clone()).await).await?;
    }
    tokio::time::sleep(SETTLING).await;
    Ok(vec![
        Row::new("request held, to its start order, p50", quantile(&mut delays, 500), "ms"),
        Row::new("request held, to its start order, p99", quantile(&mut delays, 990), "ms").at_most(50.0),
    ])
}

/// Counts what has gone wrong since the start. Nothing was killed so far.
pub(super) async fn stability(group: &mut ControllerGroup, fleet: &AgentFleet) -> Result<Vec<Row>, Failure> {
    let request = EventsRequest { kinds: vec!["node_lost".to_owned()], ..Default::default() };
    let events = group.connection.call(async |client| client.events(request.clone()).await).await?;
    let lost: Vec<_> = events.try_collect().await.map_err(|status| failure(&status))?;
    let seen = fleet.seen();
    if let Some(cause) = seen.first_session_end {
        eprintln!("note: the first session ended with: {cause}");
    }
    Ok(vec![
        Row::new("nodes lost", lost.len() as f64, "nodes").at_most(0.0),
        Row::new("sessions that ended", seen.ended_sessions as f64, "sessions"),
    ])
}

pub(super) async fn dead_node(fleet: &mut AgentFleet) -> Result<Vec<Row>, Failure> {
    let before = fleet.seen().starts;
    fleet.instruct(0, AgentInstruction::Die).await?;
    let (replicas, killed_at) =
        fleet.until("the agent's end", |seen| seen.killed.is_some()).await?.killed.unwrap_or_default();
    if replicas == 0 {
        return Err(
            Failure::failed("the killed agent had no replica").hint("pass at least as many --replicas as --agents")
        );
    }
    let seen = fleet.until("the replacements", |seen| seen.starts >= before + replicas).await?;
    let delay = seen.started_at.into_values().max().unwrap_or_default().saturating_sub(killed_at);
    Ok(vec![Row::new("node killed, to the order of a replacement", delay.as_secs_f64(), "s").at_most(5.0)])
}

/// One node is dead already, so the next leader waits for it as long as it would ever wait.
pub(super) async fn dead_leader(
    group: &mut ControllerGroup,
    fleet: &AgentFleet,
    leader: u64,
) -> Result<Vec<Row>, Failure> {
    tokio::time::sleep(SETTLING).await;
    let (before, term) = (fleet.seen(), group.term().await?);
    let killed = Instant::now();
    group.members[leader as usize - 1].signal(Signal::SIGKILL).map_err(failed)?;
    // A write may reach the leader until its process has exited.
    poll("the next write", async || {
        write_register(&mut group.connection, 1).await.ok()?;
        (group.term().await.ok()? > term).then_some(())
    })
    .await?;
    let written = killed.elapsed();

    let members = requests::list_members(&mut group.connection).await?.members;
    let successor = members.into_iter().find(|member| member.role == "leader").unwrap_or_default();
    let come_back = async {
        fleet.until_up(group, fleet.len() - 1).await?;
        let back = killed.elapsed();
        within(TIMEOUT, "the end of the new leader's wait", until_all_replicas_are_known(group)).await?;
        tokio::time::sleep(SETTLING).await;
        Ok::<_, Failure>(back)
    };
    let back = tokio::select! {
        back = come_back => back?,
        failure = load::monitor(&successor.dashboard) => return Err(failure),
    };

    let (after, pid) = (fleet.seen(), group.members[successor.id as usize - 1].pid());
    Ok(vec![
        Row::new("leader killed, to the next write", written.as_secs_f64(), "s").at_most(1.5),
        Row::new("leader killed, to all agents back", back.as_secs_f64(), "s").at_most(30.0),
        Row::new("leader killed, elections", (group.term().await? - term) as f64, "elections").at_most(1.0),
        Row::new("leader killed, replicas started", (after.starts - before.starts) as f64, "replicas").at_most(0.0),
        Row::new("leader killed, replicas retired", (after.other_orders - before.other_orders) as f64, "orders")
            .at_most(0.0),
        Row::new("next leader, memory", memory::rss_kib(pid)? / 1024.0, "MiB"),
    ])
}

async fn until_all_replicas_are_known(group: &mut ControllerGroup) -> Result<(), Failure> {
    let request = ListReplicasRequest { app: "register".to_owned(), ..Default::default() };
    while group.connection.call(async |client| client.list_replicas(request.clone()).await).await?.incomplete {
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    Ok(())
}

fn cpu_seconds(pids: &[u32]) -> Result<f64, Failure> {
    let of_one = |pid: &u32| {
        let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid.cast_signed()));
        Ok(Duration::from(clock.and_then(nix::time::clock_gettime).map_err(std::io::Error::from)?).as_secs_f64())
    };
    pids.iter().map(of_one).sum()
}
