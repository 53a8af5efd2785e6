//! `bellows sim chaos`.

use std::ops::Range;

use bellows_sim::chaos::{self, ChaosOptions, SeedReport, SimulatedWorkload};
use clap::Args;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;

const AFTER: &str = "\
Each seed is one run of controllers and agents in virtual time, with delayed, lost and duplicated messages, network partitions, and \
crashes of nodes and leaders. A run is deterministic: a seed that fails once always fails in the same way.

Examples:
  bellows sim chaos --seeds 0..200
  bellows sim chaos --seeds 42..43 --diary    repeat one run and print every event

Exit code 1 when a seed fails.

JSON: {seeds, planted, nodes, events, events_least, virtual_ms, log_hash, failures: [{seed, at_ms, law, rule, text}], \
counts: {fault: times}}; with --diary the same of one seed, with diary: []";

/// Run the cluster logic under random faults in virtual time and check its invariants after every event
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ChaosArgs {
    /// Range of seeds; B is not included
    #[arg(long, value_name = "A..B", default_value = "0..200", value_parser = seeds)]
    seeds: Range<u64>,

    /// Print every event of a single seed
    #[arg(long)]
    diary: bool,
    /// What the simulated clients do
    #[arg(long, value_enum, default_value = "all")]
    workload: WorkloadName,

    /// Add a user, so that nodes must prove their apps to each leader, and change a quota
    #[arg(long)]
    accounts: bool,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum WorkloadName {
    /// Apply, scale and remove apps on 50 nodes
    Scaling,
    /// Move and restore volumes, change secrets and restore old cluster backups on 8 nodes
    Data,
    /// Stop, restart and drain services that write into their own layers, on 8 nodes
    Files,
    /// Send requests and jobs to apps of many kinds that scale on up to 6 nodes
    Traffic,
    /// Let apps with priorities, calls, metrics, volumes, quotas and pools compete for too few nodes
    Capacity,
    /// Run jobs and migrations, and rollouts that wait for them, on 10 nodes
    Jobs,
    /// Run scaling and data for each seed
    Both,
    /// Run all six for each seed
    All,
}

fn seeds(text: &str) -> Result<Range<u64>, String> {
    let invalid = || format!("\"{text}\" is not a range of seeds; expected A..B with A below B, for example 0..200");
    let (from, to) = text.split_once("..").ok_or_else(invalid)?;
    let range = from.parse().map_err(|_| invalid())?..to.parse().map_err(|_| invalid())?;
    if range.is_empty() { Err(invalid()) } else { Ok(range) }
}

pub fn run(arguments: ChaosArgs, globals: &Globals) -> Result<(), Failure> {
    let ChaosArgs { seeds, diary, workload, accounts } = arguments;
    let workload = match workload {
        WorkloadName::Scaling => SimulatedWorkload::Scaling,
        WorkloadName::Data => SimulatedWorkload::Data,
        WorkloadName::Files => SimulatedWorkload::Files,
        WorkloadName::Traffic => SimulatedWorkload::Traffic,
        WorkloadName::Capacity => SimulatedWorkload::Capacity,
        WorkloadName::Jobs => SimulatedWorkload::Jobs,
        WorkloadName::Both => SimulatedWorkload::Both,
        WorkloadName::All => SimulatedWorkload::All,
    };
    let options = ChaosOptions { workload, accounts, standby: true, ..ChaosOptions::default() };
    if diary {
        return run_one(&seeds, options, globals);
    }
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let report = chaos::run(seeds, &ChaosOptions { threads, ..options });
    if globals.json() {
        output::json(&report)?
    } else {
        output::line(report.to_string().trim_end())?
    }
    match report.failures.first() {
        None => Ok(()),
        Some(first) => Err(Failure::failed(format!("{} of {} seeds failed", report.failures.len(), report.seeds))
            .hint(format!(
                "`bellows sim chaos --seeds {}..{}{} --diary` prints every event of the first",
                first.seed,
                first.seed + 1,
                if accounts { " --accounts" } else { "" }
            ))),
    }
}

fn run_one(seeds: &Range<u64>, options: ChaosOptions, globals: &Globals) -> Result<(), Failure> {
    if seeds.end - seeds.start != 1 {
        return Err(Failure::usage("--diary works with a single seed, for example --seeds 42..43"));
    }
    let report = chaos::run_seed(seeds.start, &ChaosOptions { keep_event_log: true, ..options });
    if globals.json() {
        output::json(&report)?
    } else {
        print_events(&report)?
    }
    report.failure.map_or(Ok(()), |failure| Err(Failure::failed(failure.to_string())))
}

fn print_events(report: &SeedReport) -> Result<(), Failure> {
    report.event_log.iter().try_for_each(|line| output::line(line))?;
    let SeedReport { seed, events, log_hash, .. } = report;
    output::line(&format!("seed {seed}: {events} events, event log hash {log_hash:016x}"))
}
