//! `cargo run -p bellows-replay --example policies -- [WORLD_CUP_CSV] [LOAD...] [START_MS...]` prints the table of
//! `bellows bench policies` without building the executable. Names of loads and start times select a part of it.

use std::path::Path;

use bellows_replay::benchmark;
use bellows_types::Millis;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut world_cup = None;
    let mut start_times = Vec::new();
    let mut names = Vec::new();
    for word in std::env::args().skip(1) {
        match word.parse() {
            Ok(ms) => start_times.push(Millis(ms)),
            Err(_) if word.contains(['/', '.']) => world_cup = Some(word),
            Err(_) => names.push(word),
        }
    }
    let mut loads = benchmark::loads(world_cup.as_deref().map(Path::new))?;
    let known: Vec<&str> = loads.iter().map(|load| load.name).collect();
    if let Some(unknown) = names.iter().find(|name| !known.contains(&name.as_str())) {
        return Err(format!("there is no load {unknown}; choose from {}", known.join(", ")).into());
    }
    loads.retain(|load| names.is_empty() || names.iter().any(|name| name == load.name));
    let start_times = if start_times.is_empty() { &benchmark::START_TIMES[..] } else { &start_times };
    print!("{}", benchmark::run(&loads, start_times)?);
    Ok(())
}
