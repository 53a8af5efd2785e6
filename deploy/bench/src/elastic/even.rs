//! Adds an empty node to two loaded ones while clients send requests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_proto::operator::Replica;

use crate::cluster_processes::ClusterOptions;
use crate::rows::Row;
use crate::test_cluster::{OWN, TestCluster};
use crate::traffic::{BackgroundLoad, TrafficKind};

const REPLICAS: usize = 24;
/// Moves that overshoot would begin within this time.
const OBSERVATION: Duration = Duration::from_secs(15);

pub async fn run(globals: &Globals) -> Result<Vec<Row>, Failure> {
    bellows_cli::execution::require_root("`bellows bench elastic`")?;
    let mut cluster =
        TestCluster::start(globals, ClusterOptions { nodes: 2, ..ClusterOptions::one_node(4_000) }).await?;
    cluster.own_image().await?;
    let resources = "{cpu: 250m, memory: 32Mi}";
    cluster.declare(&format!("name: web\nimage: {OWN}\nreplicas: {REPLICAS}\nenv: {{PORT: '8080'}}\nresources: {resources}\nports: [8080]\nroutes: [{{host: web.bench}}]\n")).await?;
    let kind = TrafficKind {
        name: "requests",
        clients: 2 * REPLICAS,
        path: "/slow?ms=200",
        bytes: None,
        messages: 0,
        pause: Duration::ZERO,
    };
    let load = BackgroundLoad::begin(&[kind], &cluster.processes.ingresses, "web.bench");
    let (began, port) = (Instant::now(), cluster.processes.ingresses[0].port());
    cluster.processes.add_agent(port)?;
    let (mut seen, mut even_after) = (BTreeSet::new(), None);
    while began.elapsed() < even_after.unwrap_or(Duration::from_secs(120)) + OBSERVATION {
        let replicas = cluster.replicas().await?;
        seen.extend(replicas.iter().filter_map(|one| one.id).map(|id| id.counter));
        even_after = even_after.or(is_even(&replicas).then(|| began.elapsed()));
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let (_, served, failed) = load.end().await?[0];
    cluster.end().await?;
    let name = |what: &str| format!("a third node joins, {REPLICAS} replicas under requests: {what}");
    Ok(vec![
        Row::new(name("even after"), even_after.map_or(f64::INFINITY, |time| time.as_secs_f64()), "s").at_most(60.0),
        Row::new(name("moves"), (seen.len() - REPLICAS) as f64, "replicas").at_most_times(
            "necessary",
            (REPLICAS / 3) as f64,
            1.2,
        ),
        Row::new(name("failed"), failed as f64, "requests").at_most(0.0),
        Row::new(name("served"), served as f64, "requests"),
    ])
}

fn is_even(replicas: &[Replica]) -> bool {
    let mut per_node: BTreeMap<&str, usize> = BTreeMap::new();
    replicas.iter().for_each(|one| *per_node.entry(&one.node).or_default() += 1);
    per_node.into_values().eq([REPLICAS / 3; 3])
}
