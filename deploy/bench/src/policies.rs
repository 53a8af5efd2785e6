//! Compares Bellows' autoscaler with models of HPA and Knative, in the simulator.

use std::path::PathBuf;

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_cli::output;
use bellows_replay::benchmark::{self, LoadResult};
use bellows_types::Millis;
use clap::Args;

use super::rows::{self, Row};

/// The sums have targets for starts up to this time. With slower ones, no autoscaler can answer a burst in time.
const LONGEST_START_WITH_TARGET: Millis = Millis(5_000);

/// Compare the autoscaler with models of HPA's and Knative's rules, on fixed loads
///
/// Replays ten windows of the 1998 World Cup's requests and four generated loads in virtual time, with starts of 50 ms, 5 s and 30 s,
/// and with requests of 500 ms, of 10 s and of mixed durations. Needs no root.
#[derive(Args, Debug)]
pub struct Arguments {
    /// The World Cup's requests per minute as CSV, from github.com/nimamahmoudi/worldcup98-dataset [default: only the generated loads]
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
}

pub fn run(arguments: &Arguments, globals: &Globals) -> Result<(), Failure> {
    let loads = benchmark::loads(arguments.trace.as_deref()).map_err(|error| {
        Failure::usage(error.to_string())
            .hint("pass the World Cup's requests per minute; for a trace of your own, use `bellows sim replay`")
    })?;
    let report = benchmark::run(&loads, &benchmark::MIXES, &benchmark::START_TIMES)
        .map_err(|error| Failure::from_error(&error))?;
    let targets = report.groups().flat_map(target_rows);
    if globals.json() {
        let each_load = report.results.iter().flat_map(|result| comparison_rows(result, false));
        return rows::print(&each_load.chain(targets).collect::<Vec<_>>(), globals);
    }
    output::line(&report.to_string())?;
    rows::print(&targets.collect::<Vec<_>>(), globals)
}

/// Rows of the first mix have no prefix.
fn group_name(result: &LoadResult) -> String {
    let start = format!("start in {}", result.start_time);
    if is_first_mix(result) { start } else { format!("{}, {start}", result.mix) }
}

fn is_first_mix(result: &LoadResult) -> bool {
    result.mix == benchmark::MIXES[0].name
}

/// `results` have the same mix and start time.
fn target_rows(results: &[LoadResult]) -> Vec<Row> {
    let sum = LoadResult::sum(results);
    let row = |what: &str, counts: &dyn Fn(&LoadResult) -> bool| {
        let loads = results.iter().filter(|result| counts(result)).count();
        Row::new(format!("{}: {what}", group_name(&sum)), loads as f64, "loads").at_most(0.0)
    };
    let mut rows = vec![
        row("a model wins on both measures", &LoadResult::is_lost),
        row("a model wins, held-out loads", &|result| result.is_lost() && result.is_held_out),
        row("a model is over a fifth cheaper, tuned loads", &|result| result.is_too_costly() && !result.is_held_out),
        row("a model is over a fifth cheaper, held-out loads", &|result| result.is_too_costly() && result.is_held_out),
    ];
    rows.extend(comparison_rows(&sum, is_first_mix(&sum) && sum.start_time <= LONGEST_START_WITH_TARGET));
    rows
}

fn comparison_rows(result: &LoadResult, has_targets: bool) -> Vec<Row> {
    let bellows = result.bellows();
    let mut rows = Vec::new();
    for (scaler, model) in result.models() {
        let name = |what: &str| format!("{}, {}: {what} beside {}", group_name(result), result.load, scaler.label());
        let late = Row::new(name("late"), bellows.late as f64, "requests");
        let cost = Row::new(name("replica-seconds"), bellows.replica_seconds(), "s");
        rows.extend(match has_targets {
            true => [
                Row {
                    met: Some(3 * bellows.late <= model.late),
                    ..late.beside("model; bar: at most a third of it", model.late as f64)
                },
                cost.at_most_times("model", model.replica_seconds(), 1.0),
            ],
            false => [late.beside("model", model.late as f64), cost.beside("model", model.replica_seconds())],
        });
    }
    rows
}

#[cfg(test)]
mod tests {
    use bellows_replay::benchmark::LateAndCost;

    use super::*;

    #[test]
    fn sums_have_targets_for_quick_starts_only() {
        let met = |start_ms| {
            let scores = [(10, 500), (30, 500), (9, 499)].map(|(late, replica_ms)| LateAndCost { late, replica_ms });
            let result = LoadResult {
                load: "rise",
                is_held_out: true,
                mix: "500ms",
                start_time: Millis(start_ms),
                requests: 100,
                scores,
            };
            target_rows(&[result]).iter().map(|row| row.met).collect::<Vec<_>>()
        };
        assert_eq!(met(5_000), [false, false, true, true, true, true, false, false].map(Some));
        assert_eq!(met(30_000), [Some(false), Some(false), Some(true), Some(true), None, None, None, None]);
    }
}
