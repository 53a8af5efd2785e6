//! Limits, reservations, the number of replicas and their nodes.

use bellows_types::app::{ReplicaLimits, bounds};
use serde_json::json;

use super::draft::AppDraft;
use super::tree::{ComposeResult, Tree};
use super::values::{bytes, cpu_milli, integer};
use crate::{print, units};

/// Docker sets no limits. App files always have them, so these are beyond what a node has.
const NO_MEMORY_LIMIT: &str = "1Ti";
const NO_CPU_LIMIT: u32 = 1_024;
/// Enough for the threads of a JVM, and still an end to a fork bomb.
const PROCESSES: u32 = 16_384;
const RESERVED_BY_DEFAULT: u64 = 64 << 20;

/// Zero and -1 mean no limit.
pub fn size(value: &Tree) -> ComposeResult<Option<String>> {
    if value.text()? == "-1" { Ok(None) } else { Ok(Some(bytes(value)?).filter(|bytes| *bytes > 0).map(print::size)) }
}

pub fn positive(value: &Tree) -> ComposeResult<Option<u64>> {
    Ok(Some(integer(value)?).filter(|number| *number > 0).map(i64::unsigned_abs))
}

fn cpus(value: &Tree) -> ComposeResult<Option<String>> {
    Ok(Some(cpu_milli(value)?).filter(|milli| *milli > 0).map(|milli| format!("{}m", milli.max(bounds::CPU_MILLI.min))))
}

pub fn add_limits(draft: &mut AppDraft<'_>) -> ComposeResult {
    let period = draft.service.read("cpu_period", positive)?.flatten().unwrap_or(100_000);
    draft.convert("cpu_quota", "resources.cpu_limit", |quota| {
        Ok(positive(quota)?.map(|quota| format!("{}m", quota.saturating_mul(1_000) / period)))
    });
    for key in ["cpu_count", "cpus", "deploy.resources.limits.cpus"] {
        draft.convert(key, "resources.cpu_limit", cpus);
    }
    draft.convert("deploy.resources.reservations.cpus", "resources.cpu", cpus);
    // The usual share is 1,024, the usual weight 100.
    draft.convert("cpu_shares", "resources.cpu_weight", |shares| {
        Ok(positive(shares)?.map(|shares| (shares.saturating_mul(100) / 1_024).clamp(1, bounds::CPU_WEIGHT.max)))
    });
    draft.convert("mem_reservation", "resources.memory", size);
    draft.convert("deploy.resources.reservations.memory", "resources.memory", size);
    draft.convert("mem_limit", "resources.memory_limit", size);
    draft.convert("deploy.resources.limits.memory", "resources.memory_limit", size);
    draft.convert("pids_limit", "resources.processes", positive);
    draft.convert("deploy.resources.limits.pids", "resources.processes", positive);
    draft.convert("storage_opt.size", "resources.scratch", size);
    draft.convert("shm_size", "shm_size", size);
    Ok(())
}

/// In `x-bellows`, `cpu` and `memory` are also limits, as in an app file.
pub fn add_defaults(AppDraft { app, service, .. }: &mut AppDraft<'_>) -> ComposeResult {
    if app.has("resources.cpu") && !service.has("x-bellows.resources.cpu") {
        app.set_default("resources.cpu_limit", NO_CPU_LIMIT);
    }
    if !service.has("x-bellows.resources.memory") {
        app.set_default("resources.memory_limit", NO_MEMORY_LIMIT);
    }
    // A limit must not be below the default reservation.
    if let Some(Ok(limit @ ..RESERVED_BY_DEFAULT)) = app.scalar_at("resources.memory_limit").map(units::bytes) {
        app.set_default("resources.memory", print::size(limit));
    }
    if let Some(Ok(limit)) = app.scalar_at("resources.cpu_limit").map(units::cpu_milli) {
        app.set_default("resources.cpu", format!("{}m", limit.min(ReplicaLimits::DEFAULT_CPU.0)));
    }
    app.set_default("resources.processes", PROCESSES);
    app.set_default("resources.scratch_on", "disk");
    app.set_default("shm_size", "64Mi");
    Ok(())
}

pub fn add_placement(draft: &mut AppDraft<'_>) -> ComposeResult {
    draft.convert("scale", "replicas", integer);
    draft.convert("deploy.replicas", "replicas", integer);
    draft.convert("deploy.placement.max_replicas_per_node", "max_per_node", positive);
    draft.each("deploy.placement.constraints", |draft, item| {
        let text = item.text()?.trim();
        let constraint = [("==", "in"), ("!=", "not_in")].into_iter().find_map(|(sign, operator)| {
            let (label, value) = text.strip_prefix("node.labels.")?.split_once(sign)?;
            Some(json!({ "label": label.trim(), operator: [value.trim()] }))
        });
        let constraint =
            constraint.ok_or_else(|| item.problem("only labels select nodes; write node.labels.NAME == VALUE"))?;
        draft.app.push("constraints", item.holding(constraint));
        Ok(())
    });
    match (draft.service.get("scale"), draft.service.get("deploy.replicas")) {
        (Some(scale), Some(replicas)) if scale != replicas => scale.refuse("differs from deploy.replicas; remove one"),
        _ => Ok(()),
    }
}
