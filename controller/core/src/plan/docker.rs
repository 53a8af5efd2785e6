//! The leader's rules for services that follow Docker: exits, successors, dependencies and refused ports.

use bellows_types::app::docker::ALL_PORTS;
use bellows_types::app::{DockerHealth, DockerState};
use bellows_types::reason::EXITED;

use super::runs::propose;
use crate::context::{ClusterView, LeaderContext};
use crate::model::runs::RunStep;
use crate::model::{App, TerminatedReplica};
use crate::state::replica::{Reachability, Replica};

/// Proposes to record an exit after which the service stays stopped. Returns whether there is one.
///
/// The agent reports the exit to each new leader, so no replacement starts before the record is committed.
pub fn record_exit(ctx: &mut LeaderContext<'_>, declared: &App) -> bool {
    let Some(ended) = unrecorded_exit(&ctx.view(), declared).cloned() else { return false };
    propose(ctx, declared.id, RunStep::ServiceExited(ended));
    true
}

/// Only the newest replica of a revision counts. An earlier one has been replaced.
pub fn unrecorded_exit<'a>(view: &ClusterView<'a>, declared: &App) -> Option<&'a TerminatedReplica> {
    let revisions = [&declared.current, declared.serving()].into_iter();
    revisions.filter(|revision| revision.spec.template.like_docker.is_some()).find_map(|revision| {
        let terminated = view.state.apps.get(&declared.id)?.terminated.iter();
        let newest = terminated.filter(|one| revision.runs_like(one.revision)).max_by_key(|one| one.id)?;
        let has_successor =
            || view.replicas_of(declared.id).any(|(_, one)| one.id > newest.id && revision.runs_like(one.revision));
        (newest.why.code == EXITED && declared.is_ended_by(newest) && !has_successor()).then_some(newest)
    })
}

/// Returns whether a replica that has exited without a restart is replaced like one that has crashed.
pub fn is_replaced_after_exit(view: &ClusterView<'_>, replica: &Replica) -> bool {
    view.model.apps.get(&replica.app).is_some_and(|declared| declared.run.is_none() && declared.wanted > 1)
}

/// Returns what the app offers now, which a new replica must offer too before it is ready.
pub fn predecessor(view: &ClusterView<'_>, new: &Replica) -> Option<Box<DockerState>> {
    let spec = &view.model.apps.get(&new.app)?.revision(new.revision)?.spec;
    spec.template.like_docker.as_ref()?;
    // A large app has a ready replica among its oldest, or none at all.
    let oldest = view.replicas_of(new.app).map(|(_, replica)| replica).take(MAX_COMPARED);
    let old = oldest.filter(|one| serves(one)).find(|one| one.id != new.id)?;
    old.observed.docker.clone().or_else(|| {
        // Without `like_docker`, it is ready by its check or by its first port.
        let first = view.spec_of(&old.origin())?.ports().first();
        Some(Box::new(DockerState { ports: first.map(|port| port.port).into_iter().collect(), health: None }))
    })
}

const MAX_COMPARED: usize = 8;

fn serves(replica: &Replica) -> bool {
    replica.observed.ready && replica.role.gets_requests() && replica.reachability != Reachability::Lost
}

/// Returns the best health of the replicas that serve. `None` without such a replica, or without a check.
pub fn health(view: &ClusterView<'_>, declared: &App) -> Option<DockerHealth> {
    declared.serving().spec.template.like_docker.as_ref()?;
    let replicas = view.replicas_of(declared.id).map(|(_, replica)| replica);
    let serving = replicas.filter(|replica| serves(replica) && replica.retirement.is_none());
    serving.filter_map(|replica| replica.observed.docker.as_ref()?.health).min_by_key(|health| match health {
        DockerHealth::Healthy => 0,
        DockerHealth::Starting => 1,
        DockerHealth::Unhealthy => 2,
    })
}

/// Returns whether a process of the service has been started, even if it keeps crashing.
pub fn has_started(view: &ClusterView<'_>, declared: &App) -> bool {
    let has_crashed = view.state.apps.get(&declared.id).is_some_and(|status| status.has_crashed());
    let has_run = |replica: &Replica| replica.observed.ready || replica.observed.attempt > 1;
    has_crashed || view.replicas_of(declared.id).any(|(_, replica)| has_run(replica))
}

/// Returns the ports to which connections fail at once, so that scripts which wait for a port go on waiting.
///
/// These are the ports that have not been open since the service was started. Later, a connection to a closed port
/// waits for the next replica.
pub fn refused_ports(view: &ClusterView<'_>, declared: &App) -> Vec<u16> {
    let spec = &declared.serving().spec;
    if declared.runs.stays_stopped() {
        return spec.known_ports().chain([ALL_PORTS]).collect();
    }
    // A new leader may not have heard of the replica yet.
    let is_known = spec.template.like_docker.is_some() && view.state.route_changes.complete;
    match view.state.apps.get(&declared.id).filter(|_| is_known).map(|status| &status.opened) {
        None => Vec::new(),
        // Its dependents start now, and the report of its ports may be older than that of its check.
        Some(opened) if opened.was_healthy => Vec::new(),
        Some(opened) if opened.ports.is_empty() => vec![ALL_PORTS],
        Some(opened) => spec.known_ports().filter(|port| !opened.ports.contains(port)).collect(),
    }
}
