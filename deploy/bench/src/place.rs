//! Measures the scheduler's decision code alone: one thread, in CPU time.
//!
//! The measured time covers a request until its orders with their reasons are written. It excludes joining nodes, applying apps, building
//! heartbeats and the checker, which verifies each result. Each load is measured several times and the fastest run counts, because
//! other load on the machine can only add time.

use std::hint::black_box;
use std::time::Duration;

use bellows_cli::failure::Failure;
use bellows_core::effect::{Effect, OrderAction};
use bellows_core::input::Input;
use bellows_core::invariants::check;
use bellows_core::workload::{BEGIN, PlacementRule, ReportedState, Workload};
use bellows_core::{Config, Core};
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;
use clap::Args;
use nix::time::{ClockId, clock_gettime};

use super::rows::Row;

/// Measure the scheduler's decisions per second
///
/// Starts no containers: measures the decision code alone, on one thread, in CPU time, from a request until its orders are written.
/// Nodes have 32 CPUs and 128 GiB in ten zones; a replica declares 0.1 CPU and 64 MiB.
///
/// Loads: one request for all replicas; requests of 10 replicas for 1,000 apps in turn; requests of one replica for 1,000 apps in turn.
/// Each load runs without rules, spread over the zones, with a limit per node, and with heartbeats of all nodes between the requests.
/// Then the same loads without rules at 1,000 and 100,000 nodes. A checker verifies each result.
/// Last, the share of a core that the leader needs on a full cluster, where 1,600 apps fit on no node.
///
/// Targets for 10,000 nodes: 500,000, 200,000 and 100,000 replicas per second for the three loads, a third of that with a rule; 5 us for
/// a heartbeat; 1 KiB for a replica; 0.15 cores for the apps that fit nowhere. The rows named "yardstick" measure dependent memory reads: compare two runs only when these agree.
#[derive(Args, Debug)]
pub struct Arguments {
    /// Number of nodes
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(10..=100_000))]
    nodes: u32,
    /// Number of replicas in total
    #[arg(long = "replicas", visible_alias = "copies", default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1_000..=1_000_000))]
    replicas: u32,
    /// Number of runs for each load; the fastest counts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Skip the runs with 1,000 and 100,000 nodes
    #[arg(long)]
    no_growth: bool,
}

/// How the replicas are divided into requests.
#[derive(Debug, Clone, Copy)]
struct Shape {
    name: &'static str,
    apps: u32,
    /// 0: all in one request.
    replicas_per_request: u32,
    bar: f64,
}

const SHAPES: [Shape; 3] = [
    Shape { name: "one request", apps: 1, replicas_per_request: 0, bar: 500_000.0 },
    Shape { name: "requests of 10", apps: 1_000, replicas_per_request: 10, bar: 200_000.0 },
    Shape { name: "requests of 1", apps: 1_000, replicas_per_request: 1, bar: 100_000.0 },
];

/// The targets are for this number of nodes.
const BAR_NODES: u32 = 10_000;
const BAR_HEARTBEAT_US: f64 = 5.0;
const BAR_REPLICA_BYTES: f64 = 1_024.0;
const BAR_FULL_CORES: f64 = 0.15;
const WAITING_APPS: u32 = 1_600;
/// Of virtual time. It includes several searches for capacity.
const FULL_SECONDS: u64 = 20;

#[derive(Debug, Clone, Copy)]
struct PlacementLoad {
    shape: Shape,
    work: Workload,
    heartbeats: bool,
}

pub fn run(arguments: &Arguments) -> Result<Vec<Row>, Failure> {
    let mut memory_benchmark = MemoryBenchmark::begin()?;
    // Memory first: memory that the allocator keeps from earlier loads would hide the growth.
    let mut rows = vec![memory(arguments)?];
    for load in loads(arguments) {
        let mut best = Measured::default();
        for round in 0..arguments.rounds {
            memory_benchmark.take()?;
            let measured = measure(&load)?;
            best = if round == 0 { measured } else { best.faster_of(&measured) };
        }
        rows.extend(rows_of(&load, &best));
    }
    rows.extend(full_cluster(arguments.nodes)?);
    rows.extend(memory_benchmark.rows());
    Ok(rows)
}

fn loads(arguments: &Arguments) -> Vec<PlacementLoad> {
    let (nodes, replicas) = (arguments.nodes, arguments.replicas);
    let load = |shape: Shape, nodes: u32, rule: PlacementRule, heartbeats: bool| {
        let each = if shape.replicas_per_request == 0 { replicas } else { shape.replicas_per_request };
        let work = Workload { nodes, apps: shape.apps, requests: replicas / each, replicas_each: each, rule };
        PlacementLoad { shape, work, heartbeats }
    };
    let per_node = PlacementRule::MaxPerNode(replicas.div_ceil(nodes) * 10);
    let demands =
        [(PlacementRule::None, false), (PlacementRule::Zones, false), (per_node, false), (PlacementRule::None, true)];
    let mut all: Vec<PlacementLoad> =
        demands.iter().flat_map(|(rule, beats)| SHAPES.map(|shape| load(shape, nodes, *rule, *beats))).collect();
    if !arguments.no_growth {
        let sizes = [1_000, 100_000].into_iter().filter(|size| *size != nodes);
        let plain = |size| SHAPES.map(|shape| load(shape, size, PlacementRule::None, false));
        all.extend(
            sizes.flat_map(|size| plain(size).into_iter().chain([load(SHAPES[2], size, PlacementRule::None, true)])),
        );
    }
    all
}

fn rows_of(load: &PlacementLoad, best: &Measured) -> Vec<Row> {
    let PlacementLoad { shape, work, heartbeats } = load;
    let rule = match work.rule {
        PlacementRule::None if *heartbeats => "heartbeats between".to_owned(),
        PlacementRule::None => "plain".to_owned(),
        PlacementRule::Zones => "spread over zones".to_owned(),
        PlacementRule::MaxPerNode(most) => format!("at most {most} per node"),
    };
    let name = format!("{} nodes, {} copies, {}, {rule}", work.nodes, work.replicas(), shape.name);
    let row = Row::new(name, work.replicas() as f64 / best.placing.as_secs_f64(), "copies/s");
    let bar = if matches!(work.rule, PlacementRule::None) { shape.bar } else { (shape.bar / 3.0).ceil() };
    let mut rows = vec![if work.nodes == BAR_NODES { row.at_least(bar) } else { row }];
    let mut heartbeat = |what: &str, took: Duration, count: u32| {
        let row = Row::new(format!("{} nodes, {what}", work.nodes), took.as_secs_f64() * 1e6 / f64::from(count), "us");
        rows.push(if work.nodes == BAR_NODES { row.at_most(BAR_HEARTBEAT_US) } else { row });
    };
    if *heartbeats {
        let each = work.replicas() / u64::from(work.nodes);
        heartbeat(&format!("a heartbeat between {}, copies starting", shape.name), best.beating, work.nodes);
        heartbeat(&format!("a heartbeat afterwards, {each} copies running each"), best.steady, work.nodes);
    }
    rows
}

#[derive(Debug, Clone, Default)]
struct Measured {
    placing: Duration,
    /// Heartbeats of all nodes between the requests.
    beating: Duration,
    /// Heartbeats of all nodes after all replicas have started.
    steady: Duration,
}

impl Measured {
    fn faster_of(&self, other: &Self) -> Self {
        Self {
            placing: self.placing.min(other.placing),
            beating: self.beating.min(other.beating),
            steady: self.steady.min(other.steady),
        }
    }
}

/// All requests arrive within one second of virtual time. With heartbeats, each node sends one in it.
fn measure(load: &PlacementLoad) -> Result<Measured, Failure> {
    let work = load.work;
    let mut core = begin(&work);
    let (mut placed, mut beats, mut measured) = (0, 0, Measured::default());
    for (number, input) in (0_u32..).zip(work.requests().collect::<Vec<_>>()) {
        let now = BEGIN + Millis(u64::from(number) * 1_000 / u64::from(work.requests));
        let began = cpu_time()?;
        placed += starts(&core.step(now, input));
        measured.placing += cpu_time()? - began;
        // In groups of a hundred, so that reading the clock costs little. The last group follows the last request.
        let due = u64::from(number + 1) * u64::from(work.nodes) / u64::from(work.requests);
        let due = if number + 1 == work.requests { work.nodes } else { due as u32 / 100 * 100 };
        if load.heartbeats && beats < due {
            measured.beating += heartbeat(&mut core, beats + 1..=due, ReportedState::Starting, now)?;
            beats = due;
        }
    }
    if load.heartbeats {
        // Only the second round measures the steady state: the first one contains news.
        for round in 1..=2 {
            measured.steady =
                heartbeat(&mut core, 1..=work.nodes, ReportedState::Running, BEGIN + Millis(1_000 * round))?;
        }
    }
    check_placement(&core, load, placed).map(|()| measured)
}

/// Returns the leader's CPU time for each second on a full cluster, with a heartbeat of each node in that second.
fn full_cluster(nodes: u32) -> Result<[Row; 2], Failure> {
    let work = Workload { nodes, apps: 0, requests: 0, replicas_each: 0, rule: PlacementRule::None };
    let mut core = begin(&work);
    let (filling, waiting) = work.overfill(WAITING_APPS);
    let mut cores = Vec::new();
    for inputs in [filling, waiting] {
        inputs.into_iter().for_each(|input| drop(core.step(core.now(), input)));
        run_seconds(&mut core, nodes, 2)?;
        cores.push(run_seconds(&mut core, nodes, FULL_SECONDS)?.as_secs_f64() / FULL_SECONDS as f64);
    }

    let unplaced = core.state().map_or(0, |state| state.unplaced.len());
    if unplaced != WAITING_APPS as usize {
        return Err(Failure::failed(format!("{unplaced} apps wait on the full cluster, and not {WAITING_APPS}")));
    }
    let name = format!("{nodes} full nodes, {WAITING_APPS} apps that fit nowhere");
    let total =
        Row::new(format!("{name}, with all heartbeats"), cores[1], "cores").beside("without those apps", cores[0]);
    let added = Row::new(format!("{name}, added by those apps"), cores[1] - cores[0], "cores");
    Ok([total, if nodes == BAR_NODES { added.at_most(BAR_FULL_CORES) } else { added }])
}

/// Returns the CPU time for the ticks and heartbeats of so many seconds.
fn run_seconds(core: &mut Core, nodes: u32, seconds: u64) -> Result<Duration, Failure> {
    let mut took = Duration::ZERO;
    for tick in 0..seconds * 10 {
        let now = core.now() + Millis(100);
        let beating = (1..=nodes).filter(|node| u64::from(*node) % 10 == tick % 10);
        took += heartbeat(core, beating, ReportedState::Running, now)?;
        let began = cpu_time()?;
        black_box(core.step(now, Input::Tick));
        took += cpu_time()? - began;
    }
    Ok(took)
}

fn begin(work: &Workload) -> Core {
    let mut core = Core::new(Config::default());
    for input in work.setup() {
        core.step(BEGIN, input);
    }
    core
}

/// Returns the CPU time for these nodes' heartbeats. They are built before the clock starts.
fn heartbeat(
    core: &mut Core,
    nodes: impl Iterator<Item = u32>,
    replicas: ReportedState,
    now: Timestamp,
) -> Result<Duration, Failure> {
    let inputs: Vec<_> = nodes.filter_map(|node| Workload::heartbeat(core, node, replicas)).collect();
    let began = cpu_time()?;
    for input in inputs {
        black_box(core.step(now, input));
    }
    Ok(cpu_time()? - began)
}

/// Fails unless all replicas were placed and the checker accepts the result.
fn check_placement(core: &Core, load: &PlacementLoad, placed: usize) -> Result<(), Failure> {
    let broken: Vec<_> = check(core).iter().take(3).map(ToString::to_string).collect();
    let name = format!("{} nodes, {}, {:?}", load.work.nodes, load.shape.name, load.work.rule);
    if !broken.is_empty() {
        return Err(Failure::failed(format!("{name}: the checker found violations: {}", broken.join("; "))));
    }
    match load.work.replicas() {
        wanted if wanted == placed as u64 => Ok(()),
        wanted => Err(Failure::failed(format!("{name}: {placed} of {wanted} replicas were placed"))),
    }
}

fn starts(effects: &[Effect]) -> usize {
    let orders = effects.iter().filter_map(|effect| match effect {
        Effect::Orders { orders, .. } => Some(orders),
        _ => None,
    });
    orders.flatten().filter(|order| matches!(order.action, OrderAction::Start { .. })).count()
}

/// Returns the growth of the process for each running replica. This includes memory that the allocator keeps.
fn memory(arguments: &Arguments) -> Result<Row, Failure> {
    let (nodes, replicas) = (arguments.nodes, arguments.replicas / 10 * 10);
    let work = Workload { nodes, apps: 1_000, requests: replicas / 10, replicas_each: 10, rule: PlacementRule::None };
    let mut core = begin(&work);
    let before = resident_bytes()?;
    for input in work.requests() {
        black_box(core.step(BEGIN, input));
    }
    for node in 1..=nodes {
        if let Some(input) = Workload::heartbeat(&core, node, ReportedState::Running) {
            black_box(core.step(BEGIN, input));
        }
    }
    let grown = resident_bytes()?.saturating_sub(before);
    let name = format!("{nodes} nodes, {replicas} copies running, memory for each");
    Ok(Row::new(name, grown as f64 / f64::from(replicas), "bytes").at_most(BAR_REPLICA_BYTES))
}

fn resident_bytes() -> Result<u64, Failure> {
    let path = "/proc/self/status";
    let text =
        std::fs::read_to_string(path).map_err(|error| Failure::failed(format!("cannot read {path}: {error}")))?;
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")).and_then(|kib| kib.trim().parse::<u64>().ok());
    kib.map(|kib| kib << 10).ok_or_else(|| Failure::failed(format!("{path} has no line \"VmRSS: ... kB\"")))
}

/// Returns this thread's CPU time, which other processes do not affect.
fn cpu_time() -> Result<Duration, Failure> {
    let time = clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID);
    time.map(Duration::from).map_err(|error| Failure::failed(format!("cannot read this thread's CPU clock: {error}")))
}

/// Dependent memory reads, which other load on the machine slows down as it does the measured code. Results of two
/// runs are comparable only when these agree.
struct MemoryBenchmark {
    next: Vec<u32>,
    check_processes: Vec<f64>,
}

/// 32 MiB: the memory of the decision code with 100,000 replicas and 10,000 nodes, and larger than a core's own
/// caches.
const YARDSTICK_WORDS: u32 = 8 << 20;
const YARDSTICK_READS: u32 = 500_000;

impl MemoryBenchmark {
    fn begin() -> Result<Self, Failure> {
        // Links all words in one cycle with a full-period generator modulo a power of two.
        let step = |at: u32| at.wrapping_mul(1_664_525).wrapping_add(1_013_904_223) % YARDSTICK_WORDS;
        Ok(Self { next: (0..YARDSTICK_WORDS).map(step).collect(), check_processes: Vec::new() })
    }

    fn take(&mut self) -> Result<(), Failure> {
        let began = cpu_time()?;
        let mut at = self.check_processes.len() as u32;
        for _ in 0..YARDSTICK_READS {
            at = self.next[at as usize];
        }
        black_box(at);
        self.check_processes.push((cpu_time()? - began).as_secs_f64() * 1e9 / f64::from(YARDSTICK_READS));
        Ok(())
    }

    fn rows(&self) -> Vec<Row> {
        let least = self.check_processes.iter().copied().fold(f64::INFINITY, f64::min);
        let most = self.check_processes.iter().copied().fold(0.0, f64::max);
        vec![
            Row::new("yardstick: a dependent read in 32 MiB, quickest between the loads", least, "ns"),
            Row::new("yardstick: a dependent read in 32 MiB, slowest between the loads", most, "ns")
                .beside("quickest", least),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_load_is_placed_whole_and_rightly() {
        let arguments = Arguments { nodes: 50, replicas: 2_000, rounds: 1, no_growth: true };
        let rows = run(&arguments).unwrap_or_else(|failure| panic!("{failure}"));
        // One row for memory, 12 for three shapes with four rules, two heartbeat rows for each shape, two for the full
        // cluster, two for memory reads.
        assert_eq!(rows.len(), 1 + 3 * 4 + 3 * 2 + 2 + 2);
        let timed = rows.iter().filter(|row| row.unit != "bytes");
        assert!(timed.clone().count() + 1 == rows.len() && timed.clone().all(|row| row.value > 0.0), "{rows:?}");
    }

    #[test]
    fn the_yardstick_reads_all_of_its_memory() {
        let memory_benchmark = MemoryBenchmark::begin().unwrap_or_else(|failure| panic!("{failure}"));
        let (mut at, mut length) = (memory_benchmark.next[0], 1u32);
        while at != 0 {
            (at, length) = (memory_benchmark.next[at as usize], length + 1);
        }
        assert_eq!(length, YARDSTICK_WORDS);
    }
}
