//! Lets a service that follows Docker take over its stored layer, and deletes the layers that are not needed.

use bellows_types::volume::{HeldLayer, StoredLayer};
use bellows_types::{AppSpec, Millis, NodeId};

use crate::context::{ClusterView, LeaderContext};
use crate::model::{App, Revision};
use crate::placement::layers::{has_layer, layer_of, node_with_files};
use crate::state::replica::{Replica, ReplicaRole};
use crate::task::Task;

/// A deletion that has failed is repeated after this time.
const SWEEP_INTERVAL: Millis = Millis(5_000);

/// Returns whether the next replica has to wait for its files: for a replica that leaves them, or for their copy.
pub fn awaits_files(view: &ClusterView<'_>, declared: &App, revision: &Revision) -> bool {
    let spec = &revision.spec;
    if spec.template.like_docker.is_none() || view.wanted(declared.id) > 1 {
        return false;
    }
    let moving = view.state.volumes.layer_moves.get(&declared.id);
    if moving.is_some_and(|moving| layer_of(view, declared.id, spec) == Some(moving.layer)) {
        return true;
    }
    let Some(home) = view.model.volume_node(spec).or_else(|| node_with_files(view, declared.id, spec)) else {
        return false;
    };
    let leaves_files = |replica: &Replica| replica.node == home && !stays(replica) && has_layer(view, replica, spec);
    view.replicas_of(declared.id).any(|(_, replica)| leaves_files(replica))
}

/// A new leader has no record of the stops that an earlier one has ordered.
pub(super) fn stays(replica: &Replica) -> bool {
    replica.role == ReplicaRole::Current && replica.retirement.is_none() && !replica.is_stopping()
}

/// Deletes the layers that no replica will use again.
pub fn sweep(ctx: &mut LeaderContext<'_>) {
    if ctx.now < ctx.state.volumes.layer_sweep_due || ctx.view().waits_for_id_skip() || ctx.model.observing {
        return;
    }
    ctx.state.volumes.layer_sweep_due = ctx.now + SWEEP_INTERVAL;
    let view = ctx.view();
    let is_due = |(file, node): &(HeldLayer, NodeId)| view.is_connected(*node) && is_unneeded(&view, file.layer, *node);
    for (layer, node) in view.state.volumes.all_layers().filter(is_due).collect::<Vec<_>>() {
        ctx.start_task(Task::DeleteLayer { node, layer });
    }
}

fn is_unneeded(view: &ClusterView<'_>, layer: StoredLayer, node: NodeId) -> bool {
    let Some(app) = view.model.apps.get(&layer.app) else { return view.model.has_given_out(layer.app) };
    let replicas = || view.replicas_of(app.id).map(|(_, replica)| replica);
    let holds_only_this = view.state.volumes.layers_of(app.id).nth(1).is_none();
    if holds_only_this && replicas().any(|replica| replica.node == node) {
        return false;
    }
    let has_it = |spec: &AppSpec| layer_of(view, app.id, spec) == Some(layer);
    let users = || replicas().filter(|replica| view.spec_of(&replica.origin()).is_none_or(has_it));
    if users().any(|replica| replica.node == node) {
        return false;
    }
    if app.active_specs().any(has_it) {
        // The service has left the node, and has newer files elsewhere.
        let is_target = view.state.volumes.layer_moves.get(&app.id).is_some_and(|moving| moving.to == node);
        return !is_target && users().any(|replica| replica.observed.ready);
    }
    // After a restore, it may belong to a revision that the backup lacks.
    view.model.incarnation <= 1 || app.history().iter().any(|kept| has_it(&kept.spec))
}
