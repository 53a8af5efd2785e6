//! `bellows bench adopt`: what replicas and clients notice when an agent or its ingress is stopped, killed or upgraded.
//!
//! `replicas` measures the adoption of many replicas. `serving` measures traffic through the affected node: `clients` send it, from
//! outside and from a replica, to the programs in `apps`.

pub mod apps;
mod clients;
mod replicas;
mod serving;

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use clap::{Args, ValueEnum};

use crate::rows::Row;

/// Measure how replicas and requests survive the loss of their agent
///
/// Stops, kills and upgrades an agent, and kills its launchers and its ingress, while replicas serve. Starts its own cluster. Needs root,
/// and Debian's postgresql for the rows about a connection pool.
#[derive(Args, Debug)]
pub struct Arguments {
    /// Number of replicas
    #[arg(long = "replicas", visible_alias = "copies", default_value_t = 200, value_parser = clap::value_parser!(u32).range(30..=1000))]
    replicas: u32,
    /// How often each disruption is repeated under traffic
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Run only this part
    #[arg(long, value_enum)]
    only: Option<AdoptPart>,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum AdoptPart {
    /// The adoption of many replicas
    Replicas,
    /// HTTP, WebSocket, gRPC, DNS and a PostgreSQL pool through the affected node
    Traffic,
}

pub async fn run(arguments: Arguments, globals: &Globals) -> Result<Vec<Row>, Failure> {
    bellows_cli::execution::require_root("`bellows bench adopt`")?;
    let mut rows = Vec::new();
    if arguments.only != Some(AdoptPart::Traffic) {
        rows.extend(replicas::run(arguments.replicas, globals).await?);
    }
    if arguments.only != Some(AdoptPart::Replicas) {
        rows.extend(serving::run(arguments.rounds, globals).await?);
    }
    Ok(rows)
}
