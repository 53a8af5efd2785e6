//! Traffic of five protocols while the agent of the first of two nodes is stopped, killed or upgraded, and while its ingress is killed.
//!
//! Each app has a replica on both nodes, and clients enter through both. So the affected node is the entry, the owner, or both.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant, SystemTime};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_local::processes;
use tokio::sync::oneshot;

use super::apps::{self, PORT, POSTGRES_IMAGE, POSTGRES_PORT};
use super::clients::{self, GrpcCalls, GrpcStream, LIFETIMES, Tallies, Tally, WebSocketClient};
use crate::cluster_processes::{ClusterOptions, failed};
use crate::rows::Row;
use crate::test_cluster::{OWN, TestCluster};
use crate::traffic::HttpClient;

/// Target for the time from the signal until the next agent is ready.
const RESTART_S: f64 = 2.0;
/// Target for the wait of a new connection after the ingress was killed.
const WAIT_S: f64 = 0.5;
/// Traffic after each disruption.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Traffic after the last disruption of a kind, long enough for a client to give up on a lost request.
const LAST_SETTLE_TIME: Duration = Duration::from_secs(9);
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Failures of each protocol that are shown.
const SHOWN_FAILURES: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interruption {
    StopAgent,
    KillAgent,
    UpgradeAgent,
    KillIngress,
}

impl Interruption {
    fn name(self) -> &'static str {
        match self {
            Self::StopAgent => "under traffic, agent stopped",
            Self::KillAgent => "under traffic, agent killed",
            Self::UpgradeAgent => "under traffic, agent upgraded",
            Self::KillIngress => "under traffic, ingress killed",
        }
    }
}

pub async fn run(rounds: u32, globals: &Globals) -> Result<Vec<Row>, Failure> {
    use Interruption::*;
    let mut cluster =
        TestCluster::start(globals, ClusterOptions { nodes: 2, ..ClusterOptions::one_node(4_000) }).await?;
    let has_database = declare_apps(&mut cluster).await?;
    let callers = cluster.replicas().await?.into_iter().filter(|replica| replica.app == "caller");
    let callers = callers.filter_map(|replica| Some(SocketAddr::new(replica.address.parse().ok()?, PORT))).collect();
    let (outside, _running) = start_outside_clients(cluster.processes.ingresses.clone())?;
    let mut test = ServingTest { cluster, outside, callers };
    test.warm_up(if has_database { 5 } else { 4 }).await?;
    let mut rows = Vec::new();
    for interruption in [StopAgent, KillAgent, UpgradeAgent, KillIngress] {
        rows.extend(test.measure(interruption, rounds).await?);
    }
    if !has_database {
        rows.push(Row::new("PostgreSQL pool: not measured: install the package postgresql", f64::NAN, "failures"));
    }
    Ok(rows)
}

/// Returns whether there is a database.
async fn declare_apps(cluster: &mut TestCluster) -> Result<bool, Failure> {
    let app = |name: &str, image: &str, more: &str| {
        format!("name: {name}\nimage: {image}\nreplicas: 2\nmax_per_node: 1\nresources: {{memory: 256MiB}}\n{more}\n")
    };
    cluster.own_image().await?;
    cluster.declare(&app("web", OWN, &format!("ports: [{PORT}]\nroutes: [{{host: web.bench}}]"))).await?;
    let grpc = format!("ports: [{{port: {PORT}, protocol: http2}}]\nroutes: [{{host: grpc.bench}}]");
    cluster.declare(&app("grpc", OWN, &format!("command: [/bellows, bench, grpc-server]\n{grpc}"))).await?;
    let postgres = apps::postgres_home();
    if let Some(home) = &postgres {
        cluster.image(POSTGRES_IMAGE, |store| apps::postgres_image(&store, home)).await?;
        cluster
            .declare(&app("db", POSTGRES_IMAGE, &format!("ports: [{{port: {POSTGRES_PORT}, protocol: tcp}}]")))
            .await?;
    }
    let database = if postgres.is_some() { ", --database" } else { "" };
    cluster
        .declare(&app("caller", OWN, &format!("command: [/bellows, bench, caller{database}]\nports: [{PORT}]")))
        .await?;
    Ok(postgres.is_some())
}

/// The clients have a thread of their own, because restarting an agent blocks. They end when the sender is dropped.
fn start_outside_clients(ingresses: Vec<SocketAddr>) -> Result<(Tallies, oneshot::Sender<()>), Failure> {
    let (running, stopped) = oneshot::channel();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let tallies = Tallies::default();
    let for_thread = tallies.clone();
    let run = move || {
        tokio::task::LocalSet::new().block_on(&runtime, async {
            for ingress in ingresses {
                clients::start::<HttpClient>((ingress, "web.bench"), &LIFETIMES, &for_thread);
                clients::start::<WebSocketClient>((ingress, "web.bench"), &LIFETIMES, &for_thread);
                clients::start::<GrpcCalls>((ingress, "grpc.bench"), &LIFETIMES, &for_thread);
                clients::start::<GrpcStream>((ingress, "grpc.bench"), &LIFETIMES[1..], &for_thread);
            }
            drop(stopped.await);
        });
    };
    std::thread::Builder::new().name("clients".to_owned()).spawn(run)?;
    Ok((tallies, running))
}

struct ServingTest {
    cluster: TestCluster,
    outside: Tallies,
    /// The callers' own addresses, which this machine reaches without an ingress.
    callers: Vec<SocketAddr>,
}

/// When the old process was signalled, and when its replacement was ready or the ingress had ended.
type Span = (SystemTime, SystemTime);

impl ServingTest {
    /// Waits until all protocols work. PostgreSQL listens before it accepts sessions.
    async fn warm_up(&self, protocols: usize) -> Result<(), Failure> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            tokio::time::sleep(SETTLE_TIME).await;
            let tallies = self.take_tallies()?;
            let failure = tallies.values().flat_map(|tally| &tally.failures).next();
            match failure {
                None if tallies.len() == protocols => return Ok(()),
                _ if Instant::now() < deadline => {}
                _ => return Err(Failure::failed(format!("requests fail before any disruption: {failure:?}"))),
            }
        }
    }

    fn take_tallies(&self) -> Result<BTreeMap<String, Tally>, Failure> {
        let mut all = self.outside.take();
        for caller in &self.callers {
            let mut stream = TcpStream::connect_timeout(caller, TIMEOUT)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            let mut json = Vec::new();
            stream.read_to_end(&mut json)?;
            for (protocol, tally) in
                serde_json::from_slice::<BTreeMap<String, Tally>>(&json).map_err(std::io::Error::from)?
            {
                let sum = all.entry(protocol).or_default();
                sum.answers += tally.answers;
                sum.first_answers.extend(tally.first_answers);
                sum.failures.extend(tally.failures);
            }
        }
        Ok(all)
    }

    async fn measure(&mut self, interruption: Interruption, rounds: u32) -> Result<Vec<Row>, Failure> {
        let mut spans = Vec::new();
        for _ in 0..rounds {
            spans.push(self.interrupt(interruption)?);
            let is_known = |replicas: &[bellows_proto::operator::Replica]| replicas.iter().all(|one| !one.unknown);
            self.cluster.until(POLL_INTERVAL, "the node to report", is_known).await?;
            tokio::time::sleep(SETTLE_TIME).await;
        }
        tokio::time::sleep(LAST_SETTLE_TIME).await;
        Ok(rows(interruption, &spans, &self.take_tallies()?))
    }

    fn interrupt(&mut self, interruption: Interruption) -> Result<Span, Failure> {
        if interruption == Interruption::UpgradeAgent {
            self.cluster.processes.install_upgrade()?;
        }
        let ingresses = self.cluster.processes.ingress_processes(1);
        let agent = &mut self.cluster.processes.agents[0];
        let began = SystemTime::now();
        match interruption {
            Interruption::StopAgent | Interruption::UpgradeAgent => {
                agent.process.shut_down().and_then(|()| agent.restart()).map_err(failed)?
            }
            Interruption::KillAgent => agent.restart().map_err(failed)?,
            Interruption::KillIngress if ingresses.is_empty() => {
                return Err(Failure::failed("the node has no ingress"));
            }
            Interruption::KillIngress => drop(processes::kill_and_wait(&ingresses, TIMEOUT)),
        }
        Ok((began, SystemTime::now()))
    }
}

fn rows(interruption: Interruption, spans: &[Span], tallies: &BTreeMap<String, Tally>) -> Vec<Row> {
    let name = |what: &str| format!("{}: {what}", interruption.name());
    let kills = if interruption == Interruption::KillIngress { spans } else { &[] };
    let was_open_at_kill =
        |began: SystemTime, ended: SystemTime| kills.iter().any(|kill| began <= kill.1 && kill.0 <= ended);
    let mut rows = Vec::new();
    let mut longest_wait = Duration::ZERO;
    for (protocol, tally) in tallies {
        let failed: Vec<_> =
            tally.failures.iter().filter(|one| !was_open_at_kill(one.connected_at, one.failed_at)).collect();
        for failure in failed.iter().take(SHOWN_FAILURES) {
            let since_last = spans.iter().rev().find_map(|span| failure.connected_at.duration_since(span.1).ok());
            let when = since_last.map_or("before the first one".to_owned(), |time| format!("{time:.1?} after one"));
            eprintln!("note: {}: connected {when}: {}", interruption.name(), failure.error);
        }
        let what = if kills.is_empty() { "failed or cut" } else { "failed, without connections that were open" };
        rows.push(Row::new(name(&format!("{protocol} {what}")), failed.len() as f64, "failures").at_most(0.0));
        let new = tally
            .first_answers
            .iter()
            .filter(|(began, took)| !kills.iter().any(|kill| *began <= kill.1 && kill.0 <= *began + *took));
        longest_wait = new.map(|(_, took)| *took).fold(longest_wait, Duration::max);
    }
    rows.push(Row::new(name("answers"), tallies.values().map(|tally| tally.answers).sum::<u64>() as f64, "answers"));
    let wait = Row::new(name("longest wait of a new connection"), longest_wait.as_secs_f64(), "s");
    if interruption == Interruption::KillIngress {
        let cut = tallies.values().map(|tally| tally.failures.len()).sum::<usize>();
        rows.extend([wait.at_most(WAIT_S), Row::new(name("all failures"), cut as f64, "connections")]);
    } else {
        let longest =
            spans.iter().filter_map(|(began, ended)| ended.duration_since(*began).ok()).max().unwrap_or_default();
        rows.extend([wait, Row::new(name("longest restart"), longest.as_secs_f64(), "s").at_most(RESTART_S)]);
    }
    rows
}
