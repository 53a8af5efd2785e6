//! Calls between apps. The client is this process, in the network namespace of a replica.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_proto::operator::{SetSecretRequest, StatusRequest};
use bellows_runtime::handle::Ipv4Subnet;
use nix::sched::{CloneFlags, setns};

use super::apps;
use super::http_client::HttpClient;
use super::load_generator::{LoadPlan, drive};
use super::proxies::Proxy;
use crate::cluster_processes::ClusterOptions;
use crate::rows::{Row, quantile};
use crate::test_cluster::{TestCluster, poll};
use crate::{cgroups, environment};

const WAKE_UPS: u32 = 9;

pub async fn rows(globals: &Globals, rounds: u32) -> Result<Vec<Row>, Failure> {
    let Some(nginx) = environment::program("nginx") else {
        return Ok(vec![Row::new("internal: not measured: nginx is not installed", f64::NAN, "ms")]);
    };
    let mut cluster =
        TestCluster::start(globals, ClusterOptions { nodes: 2, ..ClusterOptions::one_node(8_000) }).await?;
    cluster.image(apps::NGINX, |store| apps::nginx(&store, &nginx)).await?;
    cluster.tiny_image("tiny").await?;
    cluster.declare(&format!("{{name: server, image: {}, ports: [80], resources: {{cpu: 2}}}}", apps::NGINX)).await?;
    let mut rows = calls(&mut cluster, rounds).await?;
    rows.push(wake_chain(&mut cluster).await?);
    rows.push(change_secret(&mut cluster, &globals.tenant).await?);
    cluster.end().await.map(|()| rows)
}

fn callers(more: &str) -> String {
    let run = std::process::id();
    format!(
        "{{image: tiny, command: [/bin/payload, answer, '80'], env: {{BENCH: {run}}}, resources: {{cpu: 10m, memory: 8Mi}}, {more}}}"
    )
}

/// Returns the `/proc` folders of this run's callers that have a variable.
fn processes(variable: &str) -> Vec<PathBuf> {
    let wanted = [format!("BENCH={}\0", std::process::id()), format!("{variable}\0")];
    let all = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path());
    all.filter(|path| {
        fs::read_to_string(path.join("environ")).is_ok_and(|text| wanted.iter().all(|part| text.contains(part)))
    })
    .collect()
}

async fn calls(cluster: &mut TestCluster, rounds: u32) -> Result<Vec<Row>, Failure> {
    let missing = || Failure::failed("a replica of the benchmark is missing");
    let server = cluster.replicas().await?.pop().ok_or_else(missing)?;
    cluster.declare(&callers("name: caller, replicas: 2, max_per_node: 1")).await?;
    let range = cluster.connection.call(async |client| client.status(StatusRequest {}).await).await?.app_range;
    let called = SocketAddr::from((
        range.parse::<Ipv4Subnet>().ok().and_then(|range| range.address(1)).ok_or_else(missing)?,
        80,
    ));
    let direct = SocketAddr::new(server.address.parse().map_err(|_| missing())?, 80);
    let (host, haproxy) = (File::open("/proc/thread-self/ns/net")?, Proxy::haproxy(cluster.folder(), direct).await?);
    let agents = cluster.processes.agent_cgroups();
    let mut paths = vec![("direct", host.try_clone()?, direct, Vec::new())];
    for node in ["node-1", "node-2"] {
        let network = File::open(processes(&format!("BELLOWS_NODE={node}")).pop().ok_or_else(missing)?.join("ns/net"))?;
        paths.push((if node == server.node { "one node" } else { "two nodes" }, network, called, agents.clone()));
    }
    if let Some(proxy) = &haproxy {
        paths.push((proxy.name, host.try_clone()?, proxy.ingress, proxy.cgroups.clone()));
    }
    let enter = |network: &File| setns(network, CloneFlags::CLONE_NEWNET).map_err(std::io::Error::from);
    let mut measured = vec![(Vec::new(), 0.0); paths.len()];
    for _ in 0..rounds {
        for ((_, network, ingress, groups), (times, seconds)) in paths.iter().zip(&mut measured) {
            let cpu = || groups.iter().map(|group| cgroups::cpu_seconds(group)).sum::<Result<f64, _>>();
            *seconds -= cpu()?;
            enter(network)?;
            let driven = drive(LoadPlan {
                ingress: *ingress,
                host: "server",
                path: "/1k",
                connections: 1,
                length: Duration::from_millis(500),
                rate: None,
            })
            .await;
            enter(&host)?;
            times.extend(driven?);
            *seconds += cpu()?;
        }
    }
    let (direct, mut rows) = (quantile(&mut measured[0].0, 500), Vec::new());
    for ((name, ..), (mut times, seconds)) in paths.iter().zip(measured).skip(1) {
        let latency = Row::new(format!("{name}: latency, median"), quantile(&mut times, 500), "ms");
        rows.push(if *name == "one node" {
            latency.at_most_times("direct", direct, 2.0)
        } else {
            latency.beside("direct", direct)
        });
        rows.push(Row::new(format!("{name}: CPU for 1,000 requests"), seconds * 1e6 / times.len() as f64, "ms"));
    }
    Ok(rows)
}

async fn wake_chain(cluster: &mut TestCluster) -> Result<Row, Failure> {
    let chain = [("third", "return 200"), ("second", "proxy_pass http://third"), ("first", "proxy_pass http://second")];
    for (name, action) in chain {
        let config = format!(
            "daemon off; master_process off; pid /tmp/pid; user root; events {{}} http {{ server {{ location / {{ {action}; }} }} }}"
        );
        let yaml = format!(
            "name: {name}\nimage: {}\nports: [80]\nroutes: [{{host: {name}}}]\nfiles: [{{path: /etc/nginx/nginx.conf, content: '{config}'}}]\n\
             resources: {{cpu: 1}}\npolicy: {{min: 0, max: 1, idle_grace: 1s, concurrency: {{target: 10}}}}",
            apps::NGINX
        );
        cluster.declare(&yaml).await?;
    }
    let mut times = Vec::new();
    for _ in 0..WAKE_UPS {
        let started = Instant::now();
        HttpClient::new(cluster.processes.ingresses[0], "first").get("/").await.map_err(Failure::failed)?;
        times.push(started.elapsed().as_secs_f64() * 1e3);
        for (name, _) in chain {
            cluster.wait_for_replicas(name, 0).await?;
        }
    }
    Ok(Row::new("three sleeping nginx that call each other, median", quantile(&mut times, 500), "ms").at_most(20.0))
}

async fn change_secret(cluster: &mut TestCluster, tenant: &str) -> Result<Row, Failure> {
    let request = |value: &str| SetSecretRequest {
        keep_files_of: Vec::new(),
        tenant: tenant.to_owned(),
        name: "key".to_owned(),
        value: value.into(),
    };
    cluster.connection.call(async |client| client.set_secret(request("old")).await).await?;
    cluster.declare(&callers("name: readers, replicas: 100, secrets: [{name: key, signal: WINCH}]")).await?;
    let (readers, started) = (processes("BELLOWS_APP=readers"), Instant::now());
    cluster.connection.call(async |client| client.set_secret(request("new")).await).await?;
    let has_it = |process: &&PathBuf| fs::read(process.join("root/run/secrets/key")).is_ok_and(|value| value == b"new");
    poll("the new secret", async || (readers.iter().filter(has_it).count() == 100).then_some(())).await?;
    Ok(Row::new("a changed secret in 100 replicas", started.elapsed().as_secs_f64(), "s").at_most(2.0))
}
