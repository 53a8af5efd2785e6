//! Kills the leader again and again, under load and while apps wake from zero.

use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_local::Cluster;
use bellows_proto::operator::ListAppsRequest;

use super::hosts::LocalHosts;
use crate::controller_group::write_register;
use crate::environment;
use crate::etcd::EtcdGroup;
use crate::rows::{Row, quantile};
use crate::test_cluster::poll;
use crate::traffic::{BackgroundLoad, HttpClient, TrafficKind};

/// Apps that take turns at being woken. A leader must stay for some seconds to put them back to sleep.
const SLEEPERS: u32 = 20;
const ETCD_ROUNDS: u32 = 20;
const LOAD: TrafficKind =
    TrafficKind { name: "requests", clients: 4, path: "/", bytes: None, messages: 0, pause: Duration::from_millis(10) };

pub async fn run(rounds: u32, globals: &Globals) -> Result<Vec<Row>, Failure> {
    let mut hosts = LocalHosts::start(2, globals).await?;
    hosts.declare("steady", "replicas: 2").await?;
    for number in 0..SLEEPERS {
        hosts
            .declare(&format!("cold-{number}"), "policy: {min: 0, max: 1, idle_grace: 1s, concurrency: {target: 10}}")
            .await?;
    }
    let ingresses = hosts.ingresses();
    let load = BackgroundLoad::begin(&[LOAD], &ingresses, "steady.bench");
    let (mut seconds, mut lost, mut not_woken) = (Vec::new(), 0, 0);
    for round in 0..rounds {
        let cold = format!("cold-{}", round % SLEEPERS);
        wait_until_asleep(&mut hosts, &cold).await?;
        let leader = hosts.leader().await?;
        let (before, started) = (write_register(&mut hosts.connection, 1).await?, Instant::now());
        hosts.kill(&leader).await?;
        let mut client = HttpClient::new(ingresses[round as usize % ingresses.len()], &format!("{cold}.bench"));
        let write = async { (write_register(&mut hosts.connection, 2).await, started.elapsed()) };
        let ((after, took), woken) = tokio::join!(write, client.get("/"));
        seconds.push(took.as_secs_f64());
        lost += u32::from(after? != before + 1);
        not_woken += u32::from(woken.inspect_err(|error| eprintln!("note: {cold}: {error}")).is_err());
        hosts.change(&leader, Cluster::restart).await?;
    }
    let (_, served, failed) = load.end().await?[0];
    drop(hosts);
    let median = quantile(&mut seconds, 500);
    let mut rows = vec![
        Row::new("leader killed, to the next write, median", median, "s").at_most(1.0),
        Row::new("leader killed, to the next write, p99", quantile(&mut seconds, 990), "s").at_most(2.0),
        Row::new("acknowledged writes lost", lost.into(), "writes").at_most(0.0),
        Row::new("requests served", served as f64, "requests"),
        Row::new("requests failed", failed as f64, "requests").at_most(0.0),
        Row::new("wake-ups from zero failed", not_woken.into(), "requests").at_most(0.0),
    ];
    let folder = environment::folder()?;
    if let Some(mut etcd) = EtcdGroup::start(folder.path())? {
        let mut theirs = Vec::new();
        for _ in 0..rounds.min(ETCD_ROUNDS) {
            theirs.push(etcd.fail_over().await?);
        }
        rows.push(
            Row::new("leader killed, median beside etcd", median, "s").beside("etcd", quantile(&mut theirs, 500)),
        );
    }
    Ok(rows)
}

/// A new leader knows of no replica until the nodes have reported, so those must be up first.
async fn wait_until_asleep(hosts: &mut LocalHosts, name: &str) -> Result<(), Failure> {
    bellows_cli::requests::nodes_up(&mut hosts.connection, &["n1".to_owned(), "n2".to_owned()]).await?;
    poll("an app to sleep", async || {
        let apps =
            hosts.connection.call(async |client| client.list_apps(ListAppsRequest::default()).await).await.ok()?.apps;
        apps.iter()
            .any(|app| app.name == name && app.ready + app.starting + app.parked + app.stopping == 0)
            .then_some(())
    })
    .await
}
