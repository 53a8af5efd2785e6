//! `cargo run -p bellows-replay --example policies -- [WORLD_CUP_CSV] [WORD...]` prints the table of
//! `bellows bench policies` without building the executable. Names of loads and mixes, start times in milliseconds,
//! and `tuned` for the loads that may be used for tuning select a part of it.

use std::path::Path;

use bellows_replay::benchmark;
use bellows_types::Millis;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut world_cup = None;
    let mut start_times = Vec::new();
    let mut names = Vec::new();
    let mut mixes = Vec::new();
    let mut is_tuning = false;
    for word in std::env::args().skip(1) {
        match word.parse() {
            Ok(ms) => start_times.push(Millis(ms)),
            Err(_) if word.contains(['/', '.']) => world_cup = Some(word),
            Err(_) if word == "tuned" => is_tuning = true,
            Err(_) => match benchmark::MIXES.iter().find(|mix| mix.name == word) {
                Some(mix) => mixes.push(*mix),
                None => names.push(word),
            },
        }
    }
    let mut loads = benchmark::loads(world_cup.as_deref().map(Path::new))?;
    let known: Vec<&str> = loads.iter().map(|load| load.name).collect();
    if let Some(unknown) = names.iter().find(|name| !known.contains(&name.as_str())) {
        return Err(format!("there is no load {unknown}; choose from {}", known.join(", ")).into());
    }
    loads.retain(|load| names.is_empty() || names.iter().any(|name| name == load.name));
    loads.retain(|load| !(is_tuning && load.is_held_out()));
    let mixes = if mixes.is_empty() { &benchmark::MIXES[..] } else { &mixes };
    let start_times = if start_times.is_empty() { &benchmark::START_TIMES[..] } else { &start_times };
    print!("{}", benchmark::run(&loads, mixes, start_times)?);
    Ok(())
}
