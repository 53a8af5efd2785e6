//! `bellows bench failover`: three controllers while leaders die, disks stall and the network fails.

mod histories;
pub(super) mod hosts;
mod kills;
pub mod soak;
mod stalls;

use std::time::{Duration, Instant};

use bellows_appfile::units;
use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use clap::{Args, ValueEnum};

use super::controller_group::{ControllerGroup, write_register};
use super::environment;
use super::etcd::EtcdGroup;
use super::rows::{Row, quantile};

const WRITES: u32 = 1_000;

/// Kill leaders, stall disks and check that the API stays linearizable; needs root
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  bellows bench failover --only kills,write\n  bellows bench failover --only histories --duration 1m"
)]
pub struct Arguments {
    /// Parts to run
    #[arg(long, value_enum, value_delimiter = ',', default_value = "write,kills,stalls,histories")]
    only: Vec<FailoverPart>,

    /// How often the leader is killed
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rounds: u32,

    /// Length of the parts `stalls` and `histories`, each
    #[arg(long, default_value = "30m", value_parser = units::duration_ms)]
    duration: u64,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum FailoverPart {
    /// Time of one write, beside etcd
    Write,
    /// Time from `kill -9` of the leader to the next write, and what fails meanwhile
    Kills,
    /// Elections with busy CPUs and a disk that stalls for 500 ms
    Stalls,
    /// Linearizability under kills, cuts and pauses
    Histories,
}

pub async fn run(arguments: Arguments, globals: &Globals) -> Result<Vec<Row>, Failure> {
    bellows_cli::execution::require_root("`bellows bench failover`")?;
    let (mut rows, duration) = (Vec::new(), Duration::from_millis(arguments.duration));
    for part in arguments.only {
        let measure = async {
            match part {
                FailoverPart::Write => write(globals).await,
                FailoverPart::Kills => kills::run(arguments.rounds, globals).await,
                FailoverPart::Stalls => stalls::run(duration, globals).await,
                FailoverPart::Histories => histories::run(duration, globals).await,
            }
        };
        rows.extend(hosts::until_interrupted(measure).await?);
    }
    Ok(rows)
}

/// Writes to both leaders in turn.
async fn write(globals: &Globals) -> Result<Vec<Row>, Failure> {
    let folder = environment::folder()?;
    let mut group = ControllerGroup::start(folder.path(), globals).await?;
    let etcd = match EtcdGroup::start(folder.path())? {
        Some(etcd) => Some((etcd.leader().await?, etcd)),
        None => None,
    };
    let (mut own, mut theirs) = (Vec::new(), Vec::new());
    for value in 1..=WRITES {
        let started = after_rest().await;
        write_register(&mut group.connection, value).await?;
        own.push(started.elapsed().as_secs_f64() * 1e3);
        if let Some((leader, etcd)) = &etcd {
            let started = after_rest().await;
            etcd.put(*leader).await.ok_or_else(|| Failure::failed("etcd rejected a write"))?;
            theirs.push(started.elapsed().as_secs_f64() * 1e3);
        }
    }
    drop(group);
    let row = Row::new("one write, median", quantile(&mut own, 500), "ms");
    Ok(vec![if etcd.is_some() { row.at_most_times("etcd", quantile(&mut theirs, 500), 2.0) } else { row }])
}

/// Lets the slowest member finish the last write, so that the next one finds an idle machine.
async fn after_rest() -> Instant {
    tokio::time::sleep(Duration::from_millis(2)).await;
    Instant::now()
}
