//! The servers of node pools in the Raft log.

use std::collections::BTreeMap;

use bellows_core::model::pools::{PoolChange, PoolRecords, PoolServer, PoolStep, ServerPhase};
use bellows_proto::log as wire;
use bellows_proto::log::pool_change::{Resume, Step};
use bellows_proto::log::pool_server::Phase;
use bellows_types::Timestamp;
use bellows_types::wire::{InvalidField, required};

use super::Result;

pub(super) fn pool_change_to_log(change: &PoolChange) -> wire::PoolChange {
    let PoolChange { key, step, why } = change.clone();
    let step = match step {
        PoolStep::Order { pool } => Step::Order(pool),
        PoolStep::Drain { deadline } => Step::Drain(deadline.0),
        PoolStep::Keep => Step::Keep(true),
        PoolStep::Delete { from } => Step::Delete(phase_to_log(from)),
        PoolStep::Forget => Step::Forget(true),
        PoolStep::Resume { adopted } => Step::Resume(Resume { adopted }),
    };
    wire::PoolChange { key, why, step: Some(step) }
}

pub(super) fn pool_change_from_log(wire::PoolChange { key, why, step }: wire::PoolChange) -> Result<PoolChange> {
    let step = match required("step", step)? {
        Step::Order(pool) => PoolStep::Order { pool },
        Step::Drain(deadline) => PoolStep::Drain { deadline: Timestamp(deadline) },
        Step::Keep(_) => PoolStep::Keep,
        Step::Delete(from) => PoolStep::Delete { from: phase_from_log(from)? },
        Step::Forget(_) => PoolStep::Forget,
        Step::Resume(Resume { adopted }) => PoolStep::Resume { adopted },
    };
    Ok(PoolChange { key, step, why })
}

pub(super) fn pool_servers_to_log(records: &PoolRecords) -> BTreeMap<String, wire::PoolServer> {
    let convert = |one: &PoolServer| wire::PoolServer {
        pool: one.pool.clone(),
        phase: phase_to_log(one.phase),
        ordered_unix_ms: one.ordered.0,
        since_unix_ms: one.since.0,
    };
    records.servers.iter().map(|(key, one)| (key.clone(), convert(one))).collect()
}

pub(super) fn pools_from_log(servers: BTreeMap<String, wire::PoolServer>, resumed_for: u64) -> Result<PoolRecords> {
    let convert = |(key, one): (String, wire::PoolServer)| {
        let (ordered, since) = (Timestamp(one.ordered_unix_ms), Timestamp(one.since_unix_ms));
        Ok((key, PoolServer { pool: one.pool, phase: phase_from_log(one.phase)?, ordered, since }))
    };
    Ok(PoolRecords { servers: servers.into_iter().map(convert).collect::<Result<_>>()?, resumed_for })
}

fn phase_to_log(phase: ServerPhase) -> i32 {
    match phase {
        ServerPhase::Creating => Phase::Creating,
        ServerPhase::Active => Phase::Active,
        ServerPhase::Draining => Phase::Draining,
        ServerPhase::Deleting => Phase::Deleting,
    }
    .into()
}

fn phase_from_log(number: i32) -> Result<ServerPhase> {
    match Phase::try_from(number) {
        Ok(Phase::Creating) => Ok(ServerPhase::Creating),
        Ok(Phase::Active) => Ok(ServerPhase::Active),
        Ok(Phase::Draining) => Ok(ServerPhase::Draining),
        Ok(Phase::Deleting) => Ok(ServerPhase::Deleting),
        Ok(Phase::Unspecified) | Err(_) => Err(InvalidField::new("phase", format!("{number} is not known"))),
    }
}
