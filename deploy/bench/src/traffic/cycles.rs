//! Scales an app between 20 and 2 replicas under mixed traffic. No request may fail. For comparison, the same with a
//! controller that stops the newest replicas immediately.

use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;

use super::background_load::{BackgroundLoad, TrafficKind};
use super::{apps, victim_audit};
use crate::cluster_processes::ClusterOptions;
use crate::rows::Row;
use crate::test_cluster::{self, TestCluster};

const MANY: u32 = 20;
const FEW: u32 = 2;

/// The next scale-up starts after this time, even when busy replicas are still ending. They are then kept.
const SHORT: Duration = Duration::from_millis(1_500);
/// Every tenth scale-down is waited for.
const FINAL: u32 = 10;

/// Minimum number of requests and cycles of a full measurement.
const REQUESTS: f64 = 200_000.0;
const CYCLES: u32 = 100;

/// Target: share of scale-downs with fewer idle replicas than victims.
const TIGHT_PERCENT: f64 = 30.0;

const NAME: &str = "cycles";
const HOST: &str = "cycles.bench";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    Ours,
    /// Stops the newest replicas with SIGTERM and a grace period, without parking them.
    NewestFirst,
}

/// An app that does not handle its end specially.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkloadApp {
    /// The demo app with the default action of SIGTERM.
    Careless,
    Nginx,
}

impl WorkloadApp {
    pub fn name(self) -> &'static str {
        match self {
            Self::Careless => "an app with default SIGTERM",
            Self::Nginx => "nginx",
        }
    }

    fn yaml(self) -> String {
        let (image, command, port) = match self {
            Self::Careless => (test_cluster::OWN, "[/bellows, demo-app, --abrupt]".to_owned(), 8080),
            Self::Nginx => {
                let program = crate::environment::program("nginx").unwrap_or_default();
                (apps::NGINX, format!("[{}]", program.display()), apps::NGINX_PORT)
            }
        };
        format!(
            "name: {NAME}\nimage: {image}\ncommand: {command}\nreplicas: {MANY}\nresources: {{cpu: 100m, memory: 32MiB}}\n\
             stop_grace: 10s\nports: [{{name: web, port: {port}, protocol: http}}]\n\
             routes: [{{host: {HOST}, to: web}}]\n"
        )
    }

    fn kinds(self) -> Vec<TrafficKind> {
        let kind = |name, clients, path, bytes, messages| TrafficKind {
            name,
            clients,
            path,
            bytes,
            messages,
            pause: Duration::ZERO,
        };
        match self {
            Self::Careless => vec![
                kind("short", 16, "/slow?ms=5", None, 0),
                kind("long, 5 s", 8, "/slow?ms=5000", None, 0),
                kind("streams, 2 s", 4, "/stream?chunks=20&ms=100", None, 0),
                kind("WebSockets, 2 s", 4, "/echo", None, 20),
            ],
            Self::Nginx => vec![
                TrafficKind { pause: Duration::from_millis(5), ..kind("short", 16, "/1k", Some(1 << 10), 0) },
                kind("long, 5 s", 12, "/long", Some(50_000), 0),
                kind("downloads, 2 s", 4, "/stream", Some(20_000), 0),
            ],
        }
    }
}

/// Runs the cycles with this rule and app.
pub async fn rows(globals: &Globals, rule: Rule, app: WorkloadApp, cycles: u32) -> Result<Vec<Row>, Failure> {
    let title = match rule {
        Rule::Ours => format!("{MANY} -> {FEW} -> {MANY}, {}", app.name()),
        Rule::NewestFirst => format!("{MANY} -> {FEW} -> {MANY} by the rivals' rule, {}", app.name()),
    };
    let name = |what: &str| format!("{title}: {what}");
    if app == WorkloadApp::Nginx && crate::environment::program("nginx").is_none() {
        return Ok(vec![Row::new(
            name("requests failed or cut: not measured: nginx is not installed"),
            f64::NAN,
            "requests",
        )]);
    }
    let mut cluster = TestCluster::start(globals, options(rule)).await?;
    match (app, crate::environment::program("nginx")) {
        (WorkloadApp::Nginx, Some(program)) => {
            cluster.image(apps::NGINX, |store| apps::nginx(&store, &program)).await?
        }
        _ => cluster.own_image().await?,
    }
    cluster.declare(&app.yaml()).await?;
    let load = BackgroundLoad::begin(&app.kinds(), &cluster.processes.ingresses, HOST);
    let (began, at) = (Instant::now(), cycle(&mut cluster, cycles).await?);
    let seconds = began.elapsed().as_secs_f64();
    let counted = load.end().await?;
    let logs: Vec<_> = cluster.processes.agents.iter().map(|agent| agent.launch.log.as_path()).collect();
    let judged = victim_audit::judge(&logs, &at, MANY - FEW)?;
    cluster.end().await?;
    let all: u64 = counted.iter().map(|(_, served, failed)| served + failed).sum();
    let failed: u64 = counted.iter().map(|(_, _, failed)| failed).sum();
    let mut rows = vec![Row::new(name("time of a cycle"), seconds / f64::from(cycles), "s")];
    let requests = Row::new(name(&format!("requests in {cycles} cycles")), all as f64, "requests");
    rows.push(if (cycles, rule) == (CYCLES, Rule::Ours) { requests.at_least(REQUESTS) } else { requests });
    for (kind, served, failed) in counted {
        rows.push(Row::new(name(&format!("{kind}: failed or cut of {}", served + failed)), failed as f64, "requests"));
    }
    rows.push(Row::new(name("requests failed or cut for each shrink"), failed as f64 / f64::from(cycles), "requests"));
    let cut = Row::new(name("requests failed or cut"), failed as f64, "requests");
    let tight = 100.0 * f64::from(judged.tight) / f64::from(judged.shrinks.max(1));
    let shrinks = Row::new(name("shrinks with fewer idle copies than victims"), tight, "%");
    let stopped = Row::new(name("copies ended"), f64::from(judged.stopped), "copies");
    let busy = Row::new(name("copies ended while busy"), f64::from(judged.busy), "copies");
    let wrong = Row::new(name("copies ended while busy, with an idle one there"), f64::from(judged.wrong), "copies");
    rows.extend(match rule {
        Rule::Ours => [cut.at_most(0.0), shrinks.at_least(TIGHT_PERCENT), stopped, busy, wrong.at_most(0.0)],
        Rule::NewestFirst => [cut, shrinks, stopped, busy, wrong],
    });
    Ok(rows)
}

fn options(rule: Rule) -> ClusterOptions {
    ClusterOptions {
        nodes: 2,
        cpu_milli: 4_000,
        memory_mib: 2_048,
        log: victim_audit::LOG,
        rival: rule == Rule::NewestFirst,
    }
}

/// Returns the start time of each scale-down.
async fn cycle(cluster: &mut TestCluster, cycles: u32) -> Result<Vec<String>, Failure> {
    let mut began = Vec::new();
    for number in 1..=cycles {
        began.push(victim_audit::now());
        let generation = cluster.scale(NAME, FEW).await?;
        let settled = cluster.settled(NAME, generation);
        if number % FINAL == 0 {
            settled.await?;
        } else if let Ok(settled) = tokio::time::timeout(SHORT, settled).await {
            settled?;
        }
        let generation = cluster.scale(NAME, MANY).await?;
        cluster.settled(NAME, generation).await?;
    }
    Ok(began)
}
