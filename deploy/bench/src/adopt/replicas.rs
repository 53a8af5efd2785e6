//! Kills or upgrades an agent, or kills its launchers, while replicas serve. No replica may stop. The next agent must
//! adopt all of them within a second and report the exit code and last log line of those that ended meanwhile.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_cli::output::views;
use bellows_local::processes;
use bellows_proto::operator as wire;
use bellows_proto::types::{ReplicaId, ended};

use crate::cluster_processes::{ClusterOptions, failed};
use crate::rows::Row;
use crate::test_cluster::TestCluster;

/// Name of the app and its image.
const NAME: &str = "bench-adopt";
const PORT: u16 = 8080;
const CPU_MILLI: u64 = 10;
/// Target in seconds from the start of the agent until the controller reports all replicas.
const ADOPTED_S: f64 = 1.0;
/// Number of replicas that exit while no agent runs. Each has its own exit code.
const ENDING: usize = 10;
const FIRST_CODE: usize = 101;
/// A replica on the same machine answers within microseconds.
const ANSWER: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(replicas: u32, globals: &Globals) -> Result<Vec<Row>, Failure> {
    let cluster =
        TestCluster::start(globals, ClusterOptions::one_node(u64::from(replicas + 1) * CPU_MILLI + 1000)).await?;
    let mut served = AdoptionTest { cluster, replicas, mark: rand::random(), round: 0 };
    served.declare().await?;
    let mut rows = Vec::new();
    for blow in [Disruption::Kill, Disruption::Upgrade, Disruption::Launchers] {
        rows.extend(served.disrupt(blow).await?);
    }
    Ok(rows)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disruption {
    Kill,
    Upgrade,
    Launchers,
}

impl Disruption {
    fn name(self) -> &'static str {
        match self {
            Self::Kill => "agent killed",
            Self::Upgrade => "agent upgraded",
            Self::Launchers => "launchers killed",
        }
    }
}

/// The start time distinguishes it from a later process with the same number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Process {
    pid: u32,
    started: u64,
}

/// A replica that was told to exit.
#[derive(Debug)]
struct EndingReplica {
    id: ReplicaId,
    process: Process,
    code: usize,
}

struct AdoptionTest {
    cluster: TestCluster,
    replicas: u32,
    /// Value of an environment variable that marks the processes of this run.
    mark: u64,
    round: usize,
}

impl AdoptionTest {
    async fn declare(&mut self) -> Result<(), Failure> {
        self.cluster.tiny_image(NAME).await?;
        let (replicas, mark) = (self.replicas, self.mark);
        let yaml = format!(
            "name: {NAME}\nimage: {NAME}\ncommand: [/bin/payload, serve, \"{PORT}\"]\nenv: {{BENCH: \"{mark}\"}}\nreplicas: {replicas}\n\
             ports: [{{name: main, port: {PORT}, protocol: tcp}}]\n\
             resources: {{cpu: {CPU_MILLI}m, memory: 8MiB, processes: 8, scratch: 1MiB, log: 64KiB}}\n"
        );
        self.cluster.declare(&yaml).await
    }

    /// Causes one disruption, measures its effects and restores the initial state.
    async fn disrupt(&mut self, blow: Disruption) -> Result<Vec<Row>, Failure> {
        let before = self.cluster.replicas().await?;
        let processes = self.processes();
        match blow {
            Disruption::Kill => self.cluster.processes.agents[0].process.kill().map_err(failed)?,
            Disruption::Upgrade => {
                self.cluster.processes.install_upgrade()?;
                self.cluster.processes.agents[0].process.shut_down().map_err(failed)?;
            }
            Disruption::Launchers => drop(processes::kill_and_wait(&self.cluster.processes.launchers(), TIMEOUT)),
        }
        let answered = before.iter().filter(|replica| dial(replica, &[]).is_ok()).count();
        let ending = self.request_exit(&before, &processes)?;
        let mut rows = Vec::new();
        if blow != Disruption::Launchers {
            let missed = |all: &[wire::Replica]| all.iter().all(|replica| replica.unknown);
            self.cluster.until(POLL_INTERVAL, "the controller to report the node's loss", missed).await?;
            rows.push(self.adopted(blow, &ending).await?);
        }
        let known = self.known(&ending).await?;
        let survivors = processes.iter().filter(|(id, _)| ending.iter().all(|one| views::replica_id(&one.id) != **id));
        let stayed = survivors.filter(|(_, process)| is_running(**process)).count();
        let name = |what: &str| format!("{}: {what}", blow.name());
        let all = before.len() as f64;
        rows.extend([
            Row::new(name("copies that answered meanwhile"), answered as f64, "copies").at_least(all),
            Row::new(name("copies with the same process afterwards"), stayed as f64, "copies")
                .at_least(all - ending.len() as f64),
            Row::new(name("copies ended meanwhile whose code and last line are known"), known as f64, "copies")
                .at_least(ending.len() as f64),
        ]);
        if blow == Disruption::Launchers {
            rows.push(Row::new(name("a copy more, through a new one"), self.one_more().await?, "s"));
        }
        Ok(rows)
    }

    /// Returns the seconds from the start of the next agent until the controller reports every running replica.
    async fn adopted(&mut self, blow: Disruption, ending: &[EndingReplica]) -> Result<Row, Failure> {
        let began = Instant::now();
        self.cluster.processes.agents[0].respawn().map_err(failed)?;
        let wanted = self.replicas as usize - ending.len();
        let ended = |replica: &wire::Replica| ending.iter().any(|one| Some(one.id) == replica.id);
        let there = |replica: &&wire::Replica| replica.ready && !replica.unknown && !ended(replica);
        self.cluster
            .until(POLL_INTERVAL, "the next agent to adopt its replicas", |all| {
                all.iter().filter(there).count() == wanted
            })
            .await?;
        let seconds = began.elapsed().as_secs_f64();
        let name = format!("{}: start of the next until all {wanted} alive are ready at the controller", blow.name());
        Ok(Row::new(name, seconds, "s").at_most(ADOPTED_S))
    }

    /// Chooses other replicas each time, because repeated exits cause a restart delay.
    fn request_exit(
        &mut self,
        all: &[wire::Replica],
        processes: &BTreeMap<String, Process>,
    ) -> Result<Vec<EndingReplica>, Failure> {
        let chosen = all.iter().skip(self.round * ENDING).take(ENDING);
        self.round += 1;
        let mut ending = Vec::new();
        for (code, replica) in (FIRST_CODE..).zip(chosen) {
            let id = replica.id.unwrap_or_default();
            let reported = dial(replica, code.to_string().as_bytes());
            reported
                .map_err(|error| Failure::failed(format!("cannot tell {} to exit: {error}", views::replica_id(&id))))?;
            let process = processes.get(&views::replica_id(&id)).copied();
            let process =
                process.ok_or_else(|| Failure::failed(format!("{} has no process", views::replica_id(&id))))?;
            ending.push(EndingReplica { id, process, code });
        }
        let began = Instant::now();
        while ending.iter().any(|one| is_running(one.process)) {
            if began.elapsed() > TIMEOUT {
                return Err(Failure::failed("replicas that were told to exit still run"));
            }
            std::thread::yield_now();
        }
        Ok(ending)
    }

    /// Waits until all replicas are ready again. Returns how many have the right exit code and last log line.
    async fn known(&mut self, ending: &[EndingReplica]) -> Result<usize, Failure> {
        let wanted = self.replicas as usize;
        // A running agent notices an exit with a short delay, during which the replica still counts as ready.
        let ended = |replica: &&wire::Replica| ending.iter().any(|one| Some(one.id) == replica.id);
        let again = |all: &[wire::Replica]| {
            all.iter().filter(|replica| replica.ready).count() == wanted
                && all.iter().filter(ended).all(|replica| replica.last_exit.is_some())
        };
        self.cluster.until(POLL_INTERVAL, "all replicas to be ready again", again).await?;
        let rows = self.cluster.replicas().await?;
        let mut known = 0;
        for one in ending {
            let row = rows.iter().find(|row| row.id == Some(one.id));
            let exit = row.and_then(|row| row.last_exit.as_ref()?.exit);
            let code = exit == Some(ended::Exit::Code(one.code as i32));
            if code && self.cluster.previous_log(one.id).await?.contains(&format!("last words {}", one.code)) {
                known += 1;
            }
        }
        Ok(known)
    }

    async fn one_more(&mut self) -> Result<f64, Failure> {
        let began = Instant::now();
        let generation = self.cluster.scale(NAME, self.replicas + 1).await?;
        self.cluster.settled(NAME, generation).await?;
        Ok(began.elapsed().as_secs_f64())
    }

    /// Returns the processes by replica id.
    fn processes(&self) -> BTreeMap<String, Process> {
        let mark = format!("BENCH={}", self.mark);
        let all = fs::read_dir("/proc").into_iter().flatten().flatten();
        all.filter_map(|entry| {
            let pid = entry.file_name().to_str()?.parse().ok()?;
            let environment = fs::read(entry.path().join("environ")).ok()?;
            let environment = String::from_utf8_lossy(&environment).into_owned();
            let ours = environment.split('\0').any(|one| one == mark);
            let id = environment.split('\0').find_map(|one| one.strip_prefix("BELLOWS_REPLICA="))?;
            ours.then_some((id.to_owned(), Process { pid, started: started(pid)? }))
        })
        .collect()
    }
}

/// Connects to the replica, reads its greeting and sends a command.
fn dial(replica: &wire::Replica, say: &[u8]) -> std::io::Result<()> {
    let address = replica.address.parse().map_err(std::io::Error::other)?;
    let mut stream = TcpStream::connect_timeout(&SocketAddr::new(address, PORT), ANSWER)?;
    stream.set_read_timeout(Some(ANSWER))?;
    let mut answer = [0; 6];
    stream.read_exact(&mut answer)?;
    stream.write_all(say)
}

/// Returns the start time in clock ticks after boot, or `None` when the process has ended.
fn started(pid: u32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = text.rsplit_once(')')?.1.split_whitespace();
    fields.next().filter(|state| *state != "Z")?;
    fields.nth(18)?.parse().ok()
}

fn is_running(process: Process) -> bool {
    started(process.pid) == Some(process.started)
}
