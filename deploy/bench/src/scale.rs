//! Scales an app of `sleep` processes, each with its own network, from 0 to N replicas and back to 1. After the clock
//! has stopped, the result is checked against the machine's processes.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bellows_cli::connection::{self, Connection};
use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_cli::requests;
use bellows_image::Store;
use bellows_local::loopback::dev_arguments;
use bellows_local::servers::ReadyMessage;
use bellows_local::spawned_server::{SpawnedServer, WhenDropped};
use bellows_proto::operator as wire;
use bellows_proto::types::{AppSpec, Resources, app_spec::Scale};
use clap::Args;
use nix::sys::signal::Signal;

use super::cluster_processes::{ClusterOptions, failed};
use super::many_alive::GROWTH_OF_FLOOR;
use super::rows::{Row, quantile};
use super::test_cluster::TestCluster;
use super::{environment, memory, payload};

/// Name of the app and its image.
const NAME: &str = "bench-scale";

const SLEEP: &str = "/bin/sleep";

const CPU_MILLI: u64 = 10;

/// Target relative to the executable of `--beside`.
const OF_OTHER_EXECUTABLE: f64 = 1.1;

const FLOOR_SAMPLES: usize = 300;

/// How the names of links start in the ranges of the two clusters, 10.212.0.0/16 and 10.214.0.0/16.
const LINKS: [&str; 2] = ["bw0ad4", "bw0ad6"];

/// Target in MiB for the resident memory of an agent with 1,000 replicas.
const AGENT_MIB: f64 = 40.0;

const TIMEOUT: Duration = Duration::from_secs(60);

/// After an exec the kernel updates the process's command line with a short delay.
const SIGHT: Duration = Duration::from_secs(1);

/// Measure scaling from 0 replicas to N and back to 1
///
/// Prints the seconds until all replicas are ready, and until all have ended. Starts its own cluster. Needs root.
#[derive(Args, Debug)]
pub struct Arguments {
    /// Number of replicas
    #[arg(long = "replicas", visible_alias = "copies", default_value_t = 100, value_parser = clap::value_parser!(u32).range(2..=1000))]
    replicas: u32,
    /// Finally scale from 0 to this many; 0: skip
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(0..=4000))]
    many: u32,
    /// Number of runs; each adds rows
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=14))]
    nodes: u32,
    /// Also scale to `--many` on one node with this other executable of Bellows, in turns, `--runs` times
    #[arg(long, value_name = "EXECUTABLE")]
    beside: Option<PathBuf>,
}

/// Measures the kernel's minimum first, while this process is single-threaded.
pub fn run(arguments: Arguments, globals: &Globals) -> Result<(), Failure> {
    bellows_cli::execution::require_root("`bellows bench scale`")?;
    if let Some(other) = &arguments.beside {
        check_other_executable(other, arguments.many)?;
    }
    let floor = Floor { ms: environment::kernel_floor_ms(FLOOR_SAMPLES)? };
    super::print_async(measure(arguments, floor, globals), globals)
}

fn check_other_executable(other: &Path, many: u32) -> Result<(), Failure> {
    if many == 0 {
        return Err(Failure::usage("--beside has nothing to compare with --many 0").hint("leave out one of them"));
    }
    environment::check_other_executable(other)
}

/// The kernel's minimum for one container.
#[derive(Clone, Copy)]
struct Floor {
    ms: f64,
}

impl Floor {
    /// Returns a row for starting or ending this many replicas, with its target.
    fn row(self, name: String, seconds: f64, replicas: u32) -> Row {
        let floor_s = self.ms * f64::from(replicas) / 1e3;
        Row::new(name, seconds, "s").at_most_times("kernel floor for as many", floor_s, GROWTH_OF_FLOOR)
    }
}

/// Returns two rows for each run, then those of the large scale-up with the memory of the agents.
async fn measure(arguments: Arguments, floor: Floor, globals: &Globals) -> Result<Vec<Row>, Failure> {
    let most = u64::from(arguments.replicas.max(arguments.many));
    let cpu_milli = most * CPU_MILLI / u64::from(arguments.nodes) + 1000;
    let state = environment::folder()?;
    let mut cluster = spawn_dev(state.path(), arguments.nodes, cpu_milli)?;
    let ready: ReadyMessage = cluster.ready().map_err(failed)?;
    let globals = Globals { credential: Some(ready.credential), ..globals.clone() };
    let mut connection = Connection::open(&globals)?;
    let sleeper = SleepApp { tenant: globals.tenant.clone(), seconds: rand::random_range(100_000_000..1_000_000_000) };
    sleeper.declare(&mut connection, state.path()).await?;
    let mut rows = Vec::new();
    for _ in 0..arguments.runs {
        rows.extend(up_and_down(&sleeper, &mut connection, arguments.replicas, floor).await?);
        sleeper.scale(&mut connection, 0).await?;
    }
    if arguments.many > 0 {
        rows.extend(many(&sleeper, &mut connection, &cluster, &arguments, floor).await?);
        drop(cluster);
        drop(state);
        rows.extend(on_one(&sleeper, arguments.many, floor, &globals).await?);
    }
    if let Some(other) = &arguments.beside {
        rows.push(beside(other, &sleeper, &arguments, &globals).await?);
    }
    Ok(rows)
}

/// Starts `bellows dev`, which runs the controller and all agents in one process.
fn spawn_dev(state: &Path, nodes: u32, cpu_milli: u64) -> Result<SpawnedServer, Failure> {
    // Reserved for this benchmark. Not the default range of `bellows dev`.
    const RANGE: &str = "10.212.0.0/16";
    let mut command = std::process::Command::new(environment::this_executable()?);
    command.args(dev_arguments(state, RANGE)).args(["--nodes", &nodes.to_string(), "--cpu", &format!("{cpu_milli}m")]);
    SpawnedServer::spawn("`bellows dev`", &mut command, None, WhenDropped::Stop(Signal::SIGINT)).map_err(failed)
}

async fn up_and_down(
    sleeper: &SleepApp,
    connection: &mut Connection,
    replicas: u32,
    floor: Floor,
) -> Result<[Row; 2], Failure> {
    let up = sleeper.scale(connection, replicas).await?;
    let down = sleeper.scale(connection, 1).await?;
    Ok([
        floor.row(format!("scale 0 -> {replicas}: all ready"), up, replicas),
        floor.row(format!("scale {replicas} -> 1: all ended"), down, replicas),
    ])
}

async fn many(
    sleeper: &SleepApp,
    connection: &mut Connection,
    cluster: &SpawnedServer,
    arguments: &Arguments,
    floor: Floor,
) -> Result<[Row; 2], Failure> {
    let (many, nodes) = (arguments.many, arguments.nodes);
    let seconds = sleeper.scale(connection, many).await?;
    let mib = memory::rss_kib(cluster.pid())? / 1024.0;
    sleeper.scale(connection, 0).await?;
    Ok([
        floor.row(format!("scale 0 -> {many}: all ready"), seconds, many),
        Row::new(
            format!("resident memory of the controller and {nodes} agents in one process, {many} alive"),
            mib,
            "MiB",
        ),
    ])
}

async fn on_one(sleeper: &SleepApp, many: u32, floor: Floor, globals: &Globals) -> Result<[Row; 2], Failure> {
    let growth = grow_on_one(&environment::this_executable()?, sleeper, many, globals).await?;
    let memory = Row::new(format!("resident memory of the agent, {many} alive on its node"), growth.agent_mib, "MiB");
    Ok([
        floor.row(format!("scale 0 -> {many} on one node: all ready"), growth.seconds, many),
        memory.at_most(AGENT_MIB),
    ])
}

/// Measures both executables in turns, so that a change in the machine's speed affects both.
async fn beside(other: &Path, sleeper: &SleepApp, arguments: &Arguments, globals: &Globals) -> Result<Row, Failure> {
    let (this, many) = (environment::this_executable()?, arguments.many);
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for _ in 0..arguments.runs {
        theirs.push(grow_on_one(other, sleeper, many, globals).await?.seconds);
        ours.push(grow_on_one(&this, sleeper, many, globals).await?.seconds);
    }
    let name = format!("scale 0 -> {many} on one node: all ready, median beside another executable");
    let row = Row::new(name, quantile(&mut ours, 500), "s");
    Ok(row.at_most_times(other.display(), quantile(&mut theirs, 500), OF_OTHER_EXECUTABLE))
}

struct Growth {
    seconds: f64,
    agent_mib: f64,
}

/// Uses one node whose agent is a separate process, as on a real server.
async fn grow_on_one(program: &Path, sleeper: &SleepApp, many: u32, globals: &Globals) -> Result<Growth, Failure> {
    environment::wait_until_links_are_gone(&LINKS).await?;
    let options = ClusterOptions::one_node(u64::from(many) * CPU_MILLI + 1000);
    let mut cluster = TestCluster::start_with(program, globals, options).await?;
    sleeper.declare(&mut cluster.connection, cluster.processes.state.path()).await?;
    let seconds = sleeper.scale(&mut cluster.connection, many).await?;
    Ok(Growth { seconds, agent_mib: memory::rss_kib(cluster.processes.agents[0].process.pid())? / 1024.0 })
}

/// The duration of its `sleep` distinguishes its processes from all others on the machine.
struct SleepApp {
    tenant: String,
    seconds: u32,
}

impl SleepApp {
    async fn declare(&self, connection: &mut Connection, state: &Path) -> Result<(), Failure> {
        let build = |store: Store| payload::image(&store, NAME, Path::new(SLEEP));
        let digest = Store::open(state.join("images")).and_then(build);
        let digest = digest.map_err(|error| Failure::from_error(&error))?;
        requests::register_image(connection, NAME, &digest.to_string()).await?;
        requests::apply_and_wait(connection, self.spec()).await
    }

    fn spec(&self) -> AppSpec {
        AppSpec {
            name: NAME.to_owned(),
            tenant: self.tenant.clone(),
            image: NAME.to_owned(),
            command: vec![SLEEP.to_owned(), self.seconds.to_string()],
            resources: Some(Resources { cpu_milli: CPU_MILLI, memory_bytes: 8 << 20 }),
            processes: 8,
            scratch_bytes: 1 << 20,
            log_bytes: 64 << 10,
            scale: Some(Scale::Replicas(0)),
            stop_grace_ms: 10_000,
            drain_deadline_ms: 60_000,
            ..AppSpec::default()
        }
    }

    /// Returns the seconds until the app has settled. Fails when the machine's processes do not match.
    async fn scale(&self, connection: &mut Connection, replicas: u32) -> Result<f64, Failure> {
        let (tenant, app) = (self.tenant.clone(), NAME.to_owned());
        let request = wire::ScaleRequest {
            tenant: tenant.clone(),
            app: app.clone(),
            replicas,
            idempotency_key: connection::idempotency_key(),
            ..Default::default()
        };
        let began = Instant::now();
        let changed = connection.call(async |client| client.scale(request.clone()).await).await?;
        let settled = requests::until_settled(connection, tenant, app, changed.generation);
        let in_time = tokio::time::timeout(TIMEOUT, settled).await;
        in_time
            .map_err(|_| Failure::failed(format!("timed out after {TIMEOUT:?} waiting for {replicas} replicas")))??;
        let seconds = began.elapsed().as_secs_f64();
        self.check_processes(replicas as usize, began, seconds)
    }

    /// Waits until the machine's processes match the controller's report, and returns the time when they did.
    fn check_processes(&self, replicas: usize, began: Instant, seconds: f64) -> Result<f64, Failure> {
        if self.count_sleeping()? == replicas {
            return Ok(seconds);
        }
        loop {
            match self.count_sleeping()? {
                running if running == replicas => return Ok(began.elapsed().as_secs_f64()),
                running if began.elapsed().as_secs_f64() > seconds + SIGHT.as_secs_f64() => {
                    let text = format!("the controller reports {replicas} replicas, but {running} processes run");
                    return Err(Failure::failed(text));
                }
                _ => {}
            }
        }
    }

    /// Counts the processes that execute the app.
    fn count_sleeping(&self) -> Result<usize, Failure> {
        let processes =
            std::fs::read_dir("/proc").map_err(|error| Failure::failed(format!("listing /proc: {error}")))?;
        let command_lines =
            processes.flatten().filter_map(|process| std::fs::read(process.path().join("cmdline")).ok());
        let expected = format!("{SLEEP}\0{}\0", self.seconds);
        Ok(command_lines.filter(|line| line == expected.as_bytes()).count())
    }
}
