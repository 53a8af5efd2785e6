//! Starts another replica beside a woken one whose start began in the background and does not get ready.
//!
//! That start may have missed its database, or may wait for a migration. The two look the same, so it is ended
//! only if requests wait and no other replica may start.

use bellows_types::ReplicaId;
use bellows_types::units::{CpuMilli, Millis};

use crate::context::ClusterView;
use crate::model::App;
use crate::state::app::AppStatus;
use crate::state::replica::Replica;

/// No start is overdue before this time.
const SHORTEST_WAIT: Millis = Millis(10_000);
/// A start that uses more than this, or than half of its declared CPU, is loading its app. A second one would slow it down.
const LOADING_CPU: CpuMilli = CpuMilli(250);
/// A server that only answers its health checks uses less.
const IDLE_CPU: CpuMilli = CpuMilli(20);

/// Returns the replicas in service that are such starts.
pub(super) fn find(view: &ClusterView<'_>, declared: &App, status: &AppStatus) -> Vec<ReplicaId> {
    if status.counts.current == status.counts.current_ready {
        return Vec::new();
    }
    let health = &declared.serving().spec.template.main.health;
    let first_check = health.startup.iter().chain(&health.readiness).map(|check| check.initial_delay).max();
    let usual = status.start_time.unwrap_or_default();
    let limit = (usual + usual).max(first_check.unwrap_or_default() + SHORTEST_WAIT);
    let loading_cpu = CpuMilli(declared.serving().spec.resources().cpu.0 / 2).clamp(IDLE_CPU, LOADING_CPU);
    let is_overdue = |replica: &&Replica| {
        let observed = &replica.observed;
        let is_working = observed.busy_mark || observed.used.cpu > loading_cpu;
        let is_unready = replica.standby.as_ref().is_some_and(|standby| standby.report.is_woken_unready);
        is_unready && replica.counts().current > 0 && !is_working && observed.running_for >= limit
    };
    let replicas = status.standby.replicas.iter().filter_map(|id| view.state.replicas.get(*id));
    replicas.filter(is_overdue).map(|replica| replica.id).collect()
}

/// Returns one of them if they fill all places that the app may have, and requests wait.
pub fn find_blocking(view: &ClusterView<'_>, declared: &App) -> Option<ReplicaId> {
    let status = view.state.apps.get(&declared.id).filter(|status| status.requests.held > 0)?;
    let max = view.bounds(declared)?.max;
    let most = if declared.stops_first() { 1 } else { max };
    let overdue = find(view, declared, status);
    overdue.first().copied().filter(|_| overdue.len() >= most as usize)
}
