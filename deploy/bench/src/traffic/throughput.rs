//! Compares the throughput of three replicas with that of one, where the CPU of a replica is the limit.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;

use super::http_client::HttpClient;
use crate::cluster_processes::ClusterOptions;
use crate::rows::Row;
use crate::test_cluster::{self, TestCluster};

const HOST: &str = "throughput.bench";
const REPLICAS: u32 = 3;
/// Enough to keep all replicas busy.
const CLIENTS: usize = 24;
/// CPU time of a request. A replica has a tenth of a CPU, so it serves about 20 requests in a second.
const WORK_MS: u64 = 5;
const DURATION: Duration = Duration::from_secs(8);
/// Smallest accepted ratio of the throughputs.
const BAR: f64 = 2.7;

pub async fn rows(globals: &Globals) -> Result<Vec<Row>, Failure> {
    let options = ClusterOptions { nodes: 1, cpu_milli: 1_000, memory_mib: 1_024, log: "warn", rival: false };
    let mut cluster = TestCluster::start(globals, options).await?;
    cluster.own_image().await?;
    let ingress = cluster.processes.ingresses[0];
    let mut throughputs = Vec::new();
    for replicas in [1, REPLICAS] {
        cluster.declare(&app(replicas)).await?;
        cluster.wait_for_replicas("throughput", replicas as usize).await?;
        throughputs.push(throughput(ingress).await?);
    }
    cluster.end().await?;
    let name = |replicas: &str| format!("{CLIENTS} clients, {WORK_MS} ms of CPU for each request, {replicas}");
    let ratio = throughputs[1] / throughputs[0];
    Ok(vec![
        Row::new(name("1 replica"), throughputs[0], "1/s"),
        Row::new(name(&format!("{REPLICAS} replicas")), throughputs[1], "1/s").beside("1 replica", throughputs[0]),
        Row::new(format!("throughput of {REPLICAS} replicas as a multiple of one"), ratio, "times").at_least(BAR),
    ])
}

fn app(replicas: u32) -> String {
    format!(
        "name: throughput\nimage: {image}\nreplicas: {replicas}\nresources: {{cpu: 100m, memory: 32MiB}}\n\
         ports: [{{name: web, port: 8080, protocol: http}}]\nroutes: [{{host: {HOST}, to: web}}]\n",
        image = test_cluster::OWN,
    )
}

/// Returns the completed requests in a second.
async fn throughput(ingress: SocketAddr) -> Result<f64, Failure> {
    let started = Instant::now();
    let clients: Vec<_> = (0..CLIENTS).map(|_| tokio::spawn(send_until(ingress, started + DURATION))).collect();
    let mut completed = 0;
    for client in clients {
        completed += client.await.map_err(|error| Failure::from_error(&error))??;
    }
    Ok(f64::from(completed) / started.elapsed().as_secs_f64())
}

/// Sends requests one after the other. Returns how many were completed.
async fn send_until(ingress: SocketAddr, end: Instant) -> Result<u32, Failure> {
    let (mut client, path) = (HttpClient::new(ingress, HOST), format!("/burn?ms={WORK_MS}"));
    let mut completed = 0;
    while Instant::now() < end {
        client.get(&path).await.map_err(|why| Failure::failed(format!("a request failed: {why}")))?;
        completed += 1;
    }
    Ok(completed)
}
