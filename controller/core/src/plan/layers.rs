//! The stored layers of services that follow Docker: a replica returns to its files, and unneeded ones are deleted.
//!
//! A layer stays on its node. Unlike a volume, it does not keep the service from leaving a node that is lost or cordoned.

use std::borrow::Cow;

use bellows_types::app::{Constraint, ConstraintOperator};
use bellows_types::volume::StoredLayer;
use bellows_types::{AppId, AppSpec, Millis, NodeId, SpecDigest};

use crate::context::{ClusterView, LeaderContext};
use crate::model::{App, Revision};
use crate::placement::filters::unsuitable;
use crate::state::rejections::Filter;
use crate::state::replica::{Replica, ReplicaRole};
use crate::task::Task;

/// The label of the constraint that [`with_files`] adds. Its value is the node's name. No app file can have this key.
pub const NODE_WITH_FILES: &str = "node with files";
/// A deletion that has failed is repeated after this time.
const SWEEP_INTERVAL: Millis = Millis(5_000);

/// Restricts a placement to the node that has the files of the app's only replica.
pub fn with_files<'s>(
    view: &ClusterView<'_>,
    app: AppId,
    revision: &Revision,
    mut spec: Cow<'s, AppSpec>,
) -> Cow<'s, AppSpec> {
    if let Some(node) = node_with_files(view, app, &revision.spec) {
        let (label, values) = (NODE_WITH_FILES.to_owned(), vec![view.node_name(node).into_owned()]);
        spec.to_mut().constraints.push(Constraint { label, operator: ConstraintOperator::In, values });
    }
    spec
}

fn node_with_files(view: &ClusterView<'_>, app: AppId, spec: &AppSpec) -> Option<NodeId> {
    // Volumes choose the node themselves.
    if spec.template.like_docker.is_none() || view.wanted(app) > 1 || view.model.volume_node(spec).is_some() {
        return None;
    }
    let digest = digest_of(view, spec)?;
    // A replica is known before its node reports the layer.
    let user = view
        .replicas_of(app)
        .map(|(_, replica)| replica)
        .filter(|replica| has_layer(view, replica, spec))
        .max_by_key(|replica| replica.id);
    let holders = view.state.volumes.layers_of(app).filter(|(layer, _)| layer.digest == digest).map(|(_, node)| node);
    // An agent that restarts is back in a moment.
    let is_usable = |node| !view.is_gone(node) && matches!(unsuitable(view, node, spec), None | Some(Filter::NotUp));
    user.map(|replica| replica.node).into_iter().chain(holders).find(|node| is_usable(*node))
}

fn has_layer(view: &ClusterView<'_>, replica: &Replica, spec: &AppSpec) -> bool {
    view.spec_of(&replica.origin()).is_some_and(|own| own.has_layer_of(spec))
}

/// Returns whether the next replica has to wait for one that leaves, because it takes over that one's files.
pub fn awaits_files(view: &ClusterView<'_>, declared: &App, revision: &Revision) -> bool {
    let spec = &revision.spec;
    if spec.template.like_docker.is_none() || view.wanted(declared.id) > 1 {
        return false;
    }
    let Some(home) = view.model.volume_node(spec).or_else(|| node_with_files(view, declared.id, spec)) else {
        return false;
    };
    let leaves_files = |replica: &Replica| {
        replica.node == home
            && (replica.role != ReplicaRole::Current || replica.retirement.is_some())
            && has_layer(view, replica, spec)
    };
    view.replicas_of(declared.id).any(|(_, replica)| leaves_files(replica))
}

fn digest_of(view: &ClusterView<'_>, spec: &AppSpec) -> Option<SpecDigest> {
    spec.layer_spec().map(|part| (view.rules.spec_digest)(&part))
}

/// Deletes the layers that no replica will use again.
pub fn sweep(ctx: &mut LeaderContext<'_>) {
    if ctx.now < ctx.state.volumes.layer_sweep_due || ctx.view().waits_for_id_skip() || ctx.model.observing {
        return;
    }
    ctx.state.volumes.layer_sweep_due = ctx.now + SWEEP_INTERVAL;
    let view = ctx.view();
    let is_due = |(layer, node): &(StoredLayer, NodeId)| view.is_connected(*node) && is_unneeded(&view, *layer, *node);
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
    let has_it = |spec: &AppSpec| digest_of(view, spec) == Some(layer.digest);
    let users = || replicas().filter(|replica| view.spec_of(&replica.origin()).is_none_or(has_it));
    if users().any(|replica| replica.node == node) {
        return false;
    }
    if app.active_specs().any(has_it) {
        // The service has left the node, and has newer files elsewhere.
        return users().any(|replica| replica.observed.ready);
    }
    // After a restore, it may belong to a revision that the backup lacks.
    view.model.incarnation <= 1 || app.history().iter().any(|kept| has_it(&kept.spec))
}
