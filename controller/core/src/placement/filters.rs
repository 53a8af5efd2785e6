//! Decides which nodes can take a replica. Each rejection names its filter, so that lack of room can be explained.

use std::collections::BTreeMap;

use super::layers::{bytes_to_move, has_room_for_files};
use super::measured::{UnusedMemoryFilter, delayed_wakes};
use super::spread::SpreadState;
use crate::capacity::ledger::available_to;
use crate::context::ClusterView;
use crate::ids::{AppId, NodeId};
use crate::model::command::NodeState;
use crate::state::app::AppStatus;
use crate::state::backoff::CrashBackoff;
use crate::state::classes::EquivalenceClass;
use crate::state::node::Liveness;
use crate::state::rejections::{Filter, NODE_WITH_FILES};
use crate::state::replica::Replica;
use bellows_types::Bytes;
use bellows_types::app::{AppSpec, Constraint};
use bellows_types::units::Resources;

/// A request for replicas of one app.
pub struct PlacementRequest<'a> {
    pub app: AppId,
    pub spec: &'a AppSpec,
    pub spread: Option<SpreadState>,
    /// For a replica that tries a new revision.
    pub trial: bool,
    /// The spec has the app's measured memory instead of the declared one.
    pub is_memory_measured: bool,
    /// For a start that gets only memory that is really unused.
    pub unused_memory: Option<UnusedMemoryFilter>,
    /// See [`delayed_wakes`].
    pub delayed_wakes: BTreeMap<NodeId, Resources>,
    /// The disk space of the stored layer that would have to move to the chosen node.
    pub files_to_move: Option<Bytes>,
}

impl<'s> PlacementRequest<'s> {
    pub fn new(
        view: &ClusterView<'_>,
        app: AppId,
        spec: &'s AppSpec,
        spread: Option<SpreadState>,
        trial: bool,
    ) -> Self {
        let delayed_wakes = if trial { BTreeMap::new() } else { delayed_wakes(view, app, spec) };
        let files_to_move = spec.template.like_docker.as_ref().and_then(|_| bytes_to_move(view, app, trial));
        Self { app, spec, spread, trial, is_memory_measured: false, unused_memory: None, delayed_wakes, files_to_move }
    }

    pub fn lacks_room_for_files(&self, view: &ClusterView<'_>, node: NodeId) -> bool {
        self.files_to_move.is_some_and(|bytes| !has_room_for_files(view, node, self.app, bytes))
    }

    /// Crashes of a trial do not speak against a node for the revision that works, and the reverse.
    pub fn backoff<'a>(&self, status: &'a AppStatus) -> &'a CrashBackoff {
        if self.trial { &status.trial.backoff } else { &status.backoff }
    }
}

/// Applies the filters that do not depend on the replicas on the node.
pub fn out_of_service(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> Option<Filter> {
    match view.model.volume_node(spec) {
        // The replica can run nowhere else, so a cordon or a drain does not keep it away.
        Some(home) if home == node => unable(view, node, spec),
        Some(_) => Some(Filter::NoVolume),
        None => unsuitable(view, node, spec),
    }
}

/// As [`out_of_service`], for an app that is not bound to a node.
pub fn unsuitable(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> Option<Filter> {
    match view.model.nodes.get(&node).map(|declared| declared.state) {
        Some(NodeState::Cordoned) => Some(Filter::Cordoned),
        Some(NodeState::Draining { .. }) => Some(Filter::Draining),
        Some(NodeState::Active) if view.has_outdated_agent(node) => Some(Filter::OutdatedAgent),
        Some(NodeState::Active) => unable(view, node, spec),
        None => Some(Filter::NotUp),
    }
}

pub fn meets_constraints(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> bool {
    spec.constraints.iter().all(|one| one.is_met(view.label(node, &one.label)))
}

fn unable(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> Option<Filter> {
    let status =
        view.state.node(node).filter(|status| status.liveness == Liveness::Up && status.live_session().is_some());
    let Some(status) = status else { return Some(Filter::NotUp) };
    if !spec.runs_on(status.facts.architecture) {
        return Some(Filter::Architecture(status.facts.architecture));
    }
    let unmet = |constraint: &Constraint| !constraint.is_met(view.label(node, &constraint.label));
    let filter = |at: usize| {
        if spec.constraints[at].label == NODE_WITH_FILES { Filter::NoFiles } else { Filter::Constraint(at) }
    };
    spec.constraints.iter().position(unmet).map(filter).or(status.facts.is_disk_full.then_some(Filter::DiskFull))
}

/// Returns the first filter that rejects a node.
pub fn rejection(
    view: &ClusterView<'_>,
    node: NodeId,
    request: &PlacementRequest<'_>,
    class: &EquivalenceClass,
) -> Option<Filter> {
    let spec = request.spec;
    if class.entry(node).is_none_or(|entry| !entry.eligible)
        && let Some(filter) = out_of_service(view, node, spec)
    {
        return Some(filter);
    }
    if request.delayed_wakes.contains_key(&node) {
        return Some(Filter::DelayedWake);
    }
    let status = view.state.node(node)?;
    let free = status.free();
    if spec.resources().fits(&(status.facts.capacity - status.reserved)) && !spec.resources().fits(&free) {
        return Some(rejection_by_app(view, node, request, class).unwrap_or(Filter::Booked));
    }
    // Memory comes first, because CPU alone does not keep out a first replica.
    if spec.resources().memory > free.memory {
        return Some(Filter::Memory);
    }
    if spec.resources().cpu > free.cpu {
        return Some(Filter::Cpu);
    }
    rejection_by_app(view, node, request, class)
}

/// Returns whether a node would take the replica if it had room.
pub fn lacks_only_room(
    view: &ClusterView<'_>,
    node: NodeId,
    request: &PlacementRequest<'_>,
    class: &EquivalenceClass,
) -> bool {
    out_of_service(view, node, request.spec).is_none() && rejection_by_app(view, node, request, class).is_none()
}

/// Applies the filters that depend on the app's own replicas.
fn rejection_by_app(
    view: &ClusterView<'_>,
    node: NodeId,
    request: &PlacementRequest<'_>,
    class: &EquivalenceClass,
) -> Option<Filter> {
    if request.lacks_room_for_files(view, node) {
        return Some(Filter::NoRoomForFiles);
    }
    if has_reached_max_per_node(view, request.app, node, request.spec) {
        return Some(Filter::MaxPerNode);
    }
    if view.state.apps.get(&request.app).is_some_and(|status| request.backoff(status).is_full(node, view.now)) {
        return Some(Filter::RejectedRecently);
    }
    let (Some(rule), Some(spread)) = (&request.spec.spread, &request.spread) else {
        return None;
    };
    if spread.by_node {
        return (!spread.relax && spread.excess(view.staying_on(request.app, node)) > 0).then_some(Filter::Spread);
    }
    let rejected = spread.zone_excess(class.zone_of(node)?).is_none();
    let labelled = view.label(node, &rule.by).is_some();
    rejected.then_some(if labelled { Filter::Spread } else { Filter::NoSpreadLabel })
}

pub fn has_reached_max_per_node(view: &ClusterView<'_>, app: AppId, node: NodeId, spec: &AppSpec) -> bool {
    spec.max_per_node.is_some_and(|most| view.replicas_on(app, node) >= most)
}

/// A new revision may allow fewer replicas than a node has.
pub fn exceeds_max_per_node(view: &ClusterView<'_>, app: AppId, node: NodeId, spec: &AppSpec) -> bool {
    spec.max_per_node.is_some_and(|most| view.replicas_on(app, node) > most)
}

/// Returns whether a new replica would fit on the node of `old` once that has ended.
pub fn fits_instead(
    view: &ClusterView<'_>,
    old: &Replica,
    request: &PlacementRequest<'_>,
    class: &EquivalenceClass,
) -> bool {
    let (node, spec) = (old.node, request.spec);
    let free = available_to(view, node, request.app) + old.resources;
    let full = view.state.apps.get(&request.app).is_some_and(|status| request.backoff(status).is_full(node, view.now));
    if out_of_service(view, node, spec).is_some()
        || !spec.resources().fits(&free)
        || full
        || view.volume_obstacle(request.app, spec).is_some()
    {
        return false;
    }
    let too_many = exceeds_max_per_node(view, request.app, node, spec);
    let too_skewed = request.spread.as_ref().filter(|spread| !spread.relax).is_some_and(|spread| {
        let there = match spread.by_node {
            true => Some(view.staying_on(request.app, node)),
            false => class.zone_of(node).and_then(|zone| spread.in_zone(zone)),
        };
        let is_counted = old.counts().leaving() == 0;
        there.is_none_or(|there| if is_counted { spread.excess_instead(there) > 0 } else { spread.excess(there) > 0 })
    });
    !too_many && !too_skewed
}
