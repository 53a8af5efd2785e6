//! `cargo run --release -p bellows-sim --example chaos -- FIRST END [BUG] [scaling|data|files|traffic|capacity|jobs] [standby] [log]` runs the seeds FIRST..END, optionally
//! with an injected bug or a single workload, and prints the event log of each seed on request.
//! Without arguments it runs ten seeds of all workloads, as `cargo test-core` does.

use bellows_sim::chaos::{self, ChaosOptions, InjectedBug, SimulatedWorkload};

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let number = |place: usize, default: u64| words.get(place).and_then(|word| word.parse().ok()).unwrap_or(default);
    let (first, end) = (number(0, 0), number(1, 10));
    let named = |bug: &&InjectedBug| words.iter().any(|word| *word == format!("{bug:?}"));
    let injected_bug = InjectedBug::ALL.iter().find(named).copied().unwrap_or_default();
    let keep_event_log = words.iter().any(|word| word == "log");
    let workload = match words
        .iter()
        .map(String::as_str)
        .find(|word| matches!(*word, "scaling" | "data" | "files" | "traffic" | "capacity" | "jobs"))
    {
        Some("jobs") => SimulatedWorkload::Jobs,
        Some("data") => SimulatedWorkload::Data,
        Some("files") => SimulatedWorkload::Files,
        Some("traffic") => SimulatedWorkload::Traffic,
        Some("capacity") => SimulatedWorkload::Capacity,
        Some(_) => SimulatedWorkload::Scaling,
        None => SimulatedWorkload::All,
    };
    let standby = words.iter().any(|word| word == "standby");
    let options = ChaosOptions { workload, standby, injected_bug, keep_event_log, ..ChaosOptions::default() };
    let begun = std::time::Instant::now();
    if keep_event_log {
        for seed in first..end {
            let report = chaos::run_seed(seed, &options);
            report.event_log.iter().for_each(|line| println!("{line}"));
            println!("seed {seed}: {} events, {:?}", report.events, report.failure);
        }
        return;
    }
    let report = chaos::run(first..end, &options);
    print!("{report}");
    println!("{} ms of real time", begun.elapsed().as_millis());
    std::process::exit(i32::from(!report.holds()));
}
