//! The parts that run in virtual time.

use std::path::Path;

use bellows_cli::failure::Failure;
use bellows_sim::elastic::{
    EvenOutcome, even_out, grow_and_shrink, replay_with_pool, replay_with_spot_servers, return_to_spot_servers,
    run_with_faults,
};
use bellows_types::pool::{HourlyPrice, PoolHeadroom};

use crate::rows::Row;

/// The week ends with the two semi-finals, and has the busiest minute of the trace.
const WEEK_BEGINS: &str = "1998-07-02 00:00:00";
const WEEK_MINUTES: usize = 7 * 24 * 60;

/// Requests per minute that make an app grow from 3 to 15 replicas and shrink again.
fn wave(minutes: u64) -> Vec<u64> {
    (0..minutes).map(|minute| 6_000 + 108_000 * minute.min(minutes - minute) / minutes).collect()
}

fn seconds(seconds: Option<u64>) -> f64 {
    seconds.map_or(f64::INFINITY, |seconds| seconds as f64)
}

fn even_rows(title: &str, later: &str, outcome: EvenOutcome) -> Vec<Row> {
    let name = |what: &str| format!("simulated, {title}: {what}");
    vec![
        Row::new(name("even after"), seconds(outcome.seconds), "s").at_most(60.0),
        Row::new(name("moves"), outcome.moves as f64, "replicas").at_most_times(
            "necessary",
            outcome.necessary_moves as f64,
            1.2,
        ),
        Row::new(name("most missing"), outcome.most_missing.into(), "replicas").at_most(0.0),
        Row::new(name(&format!("moves in the next {later}")), outcome.later_moves as f64, "replicas").at_most(0.0),
    ]
}

pub fn day() -> Vec<Row> {
    even_rows("a third node joins", "day", even_out(2, 1, &wave(24 * 60)))
}

pub fn large(nodes: u32) -> Vec<Row> {
    let (empty, outcome) = (nodes / 3, grow_and_shrink(nodes));
    let mut rows =
        even_rows(&format!("{empty} nodes join {}", nodes - empty), "hour", even_out(nodes - empty, empty, &wave(60)));
    let name = |what: &str| format!("simulated, a pool grows to {nodes} nodes and halves: {what}");
    rows.extend([
        Row::new(name("all replicas ready after"), seconds(outcome.seconds_to_grow), "s")
            .beside("a server's boot", 60.0),
        Row::new(name("servers ordered"), outcome.servers_created as f64, "servers")
            .beside("necessary", (nodes - 1).into()),
        Row::new(name("nodes left"), outcome.nodes_left as f64, "nodes").beside("necessary", nodes.div_ceil(2).into()),
        Row::new(name("most missing while it shrinks"), outcome.most_missing.into(), "replicas").at_most(0.0),
    ]);
    rows
}

pub fn faults(seeds: u64) -> Vec<Row> {
    let failed = (0..seeds)
        .filter(|seed| run_with_faults(*seed).inspect_err(|problem| eprintln!("seed {seed}: {problem}")).is_err());
    vec![
        Row::new(format!("simulated, {seeds} runs of pools under faults: failed"), failed.count() as f64, "runs")
            .at_most(0.0),
    ]
}

pub fn week(trace: Option<&Path>) -> Result<Vec<Row>, Failure> {
    let Some(trace) = trace else {
        return Ok(vec![Row::new("World Cup week: not measured without --trace", f64::NAN, "")]);
    };
    let (minutes, mut rows) = (read_week(trace)?, Vec::new());
    for (headroom, title) in [(PoolHeadroom::Servers(1), "headroom: 1"), (PoolHeadroom::None, "no headroom")] {
        let outcome = replay_with_pool(&minutes, headroom);
        let name = |what: &str| format!("simulated, World Cup week, {title}: {what}");
        let hours = |seconds: u64| seconds as f64 / 3_600.0;
        rows.extend([
            Row::new(name("server-hours"), hours(outcome.server_seconds), "h").at_most_times(
                "sized for the peak",
                hours(outcome.peak_server_seconds),
                0.5,
            ),
            Row::new(name("late"), 100.0 * outcome.late as f64 / outcome.requests as f64, "%").at_most(0.1),
            Row::new(name("servers ordered"), outcome.servers_created as f64, "servers"),
        ]);
    }
    Ok(rows)
}

pub fn spot(trace: Option<&Path>) -> Result<Vec<Row>, Failure> {
    let minutes = trace.map(read_week).transpose()?;
    let outcome = return_to_spot_servers(100_000, 24);
    let name = |what: &str| format!("simulated, constant load, spot servers are in stock again: {what}");
    let mut rows = vec![
        Row::new(name("only spot servers after"), outcome.minutes.map_or(f64::INFINITY, |count| count as f64), "min"),
        Row::new(name("late"), outcome.late as f64, "requests").at_most(0.0),
        Row::new(name("replacements in hours 3 to 24"), outcome.later_replacements as f64, "servers").at_most(0.0),
    ];
    let Some(minutes) = minutes else {
        rows.push(Row::new("World Cup week with spot servers: not measured without --trace", f64::NAN, ""));
        return Ok(rows);
    };
    for (headroom, title) in [(1, "headroom: 1"), (0, "no headroom")] {
        let outcome = replay_with_spot_servers(&minutes, headroom);
        let name = |what: &str| format!("simulated, World Cup week with spot servers, {title}: {what}");
        let money = |millionths: u64| millionths as f64 / HourlyPrice::UNIT as f64;
        rows.extend([
            Row::new(name("cost"), money(outcome.cost), "").at_most_times(
                "the cheapest fleet for each minute",
                money(outcome.cheapest_cost),
                1.3,
            ),
            Row::new(name("cost"), money(outcome.cost), "")
                .beside("that for each minute's mean number of replicas", money(outcome.cheapest_cost_of_mean)),
            Row::new(name("late"), 100.0 * outcome.late as f64 / outcome.requests as f64, "%").at_most(0.1),
            Row::new(name("servers ordered"), outcome.servers_created as f64, "servers"),
            Row::new(name("of those as replacements"), outcome.replacements as f64, "servers"),
            Row::new(name("reclaimed"), outcome.reclaimed as f64, "servers"),
        ]);
    }
    Ok(rows)
}

/// The reader of `bellows sim replay` expands counts to single requests, and this week has too many for it.
fn read_week(trace: &Path) -> Result<Vec<u64>, Failure> {
    let wrong = |cause: String| {
        Failure::usage(format!("{}: {cause}", trace.display())).hint("pass the World Cup's requests per minute")
    };
    let text = std::fs::read_to_string(trace).map_err(|error| wrong(error.to_string()))?;
    let lines = text.lines().skip_while(|line| !line.starts_with(WEEK_BEGINS)).take(WEEK_MINUTES);
    let minutes: Option<Vec<u64>> =
        lines.map(|line| line.split_once(',')?.1.trim().parse::<u32>().ok().map(u64::from)).collect();
    minutes
        .filter(|minutes| minutes.len() == WEEK_MINUTES)
        .ok_or_else(|| wrong(format!("has no counts for the week from {WEEK_BEGINS}")))
}
