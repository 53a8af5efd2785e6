//! Returns a service that follows Docker to the node of its stored layer.
//!
//! Unlike a volume, a layer does not pin the service. `plan::layer_moves` takes it along, unless its node is lost.

use std::borrow::Cow;

use bellows_types::app::{Constraint, ConstraintOperator};
use bellows_types::volume::StoredLayer;
use bellows_types::{AppId, AppSpec, NodeId};

use super::filters::out_of_service;
use crate::context::ClusterView;
use crate::model::Revision;
use crate::state::rejections::{Filter, NODE_WITH_FILES};
use crate::state::replica::Replica;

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

/// Returns the node of the service's files, if its only replica can start there. Volumes choose the node themselves.
pub fn node_with_files(view: &ClusterView<'_>, app: AppId, spec: &AppSpec) -> Option<NodeId> {
    if spec.template.like_docker.is_none() || view.model.volume_node(spec).is_some() {
        return None;
    }
    match node_of_layer(view, app, spec) {
        Some(node) => is_usable(view, node, spec).then_some(node),
        None => awaited_node(view, app, spec),
    }
}

/// Returns the lost node with the files of a service that was not running there. Its start waits until that node
/// is back or removed, because the files would be deleted when the node returns.
fn awaited_node(view: &ClusterView<'_>, app: AppId, spec: &AppSpec) -> Option<NodeId> {
    let layer = layer_of(view, app, spec).filter(|_| view.wanted(app) <= 1)?;
    if view.replicas_of(app).any(|(_, replica)| view.is_gone(replica.node)) {
        return None;
    }
    let files = view.state.volumes.layers_of(app).filter(|(file, _)| file.layer == layer);
    files.max_by_key(|(file, _)| file.precedence()).map(|(_, node)| node)
}

/// Returns the node from which the service's files must be copied before its only replica can start.
pub fn node_to_leave(view: &ClusterView<'_>, app: AppId, spec: &AppSpec) -> Option<NodeId> {
    node_of_layer(view, app, spec).filter(|node| !is_usable(view, *node, spec) && !view.has_previous_agent(*node))
}

/// Returns where the files are that the next replica gets, unless the service has several replicas.
pub fn node_of_layer(view: &ClusterView<'_>, app: AppId, spec: &AppSpec) -> Option<NodeId> {
    if spec.template.like_docker.is_none() || view.wanted(app) > 1 {
        return None;
    }
    let layer = layer_of(view, app, spec)?;
    // A replica is known before its node reports the layer.
    let user = users_of_layer(view, app, spec).max_by_key(|replica| replica.id);
    user.map(|replica| replica.node).or_else(|| {
        let files =
            view.state.volumes.layers_of(app).filter(|(file, node)| file.layer == layer && !view.is_gone(*node));
        files.max_by_key(|(file, node)| (file.precedence(), is_usable(view, *node, spec))).map(|(_, node)| node)
    })
}

/// An agent that restarts is back in a moment.
pub fn is_usable(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> bool {
    !view.is_gone(node) && matches!(out_of_service(view, node, spec), None | Some(Filter::NotUp))
}

/// Returns the replicas with the layer of this spec, except those on lost nodes.
pub fn users_of_layer<'a>(
    view: &'a ClusterView<'_>,
    app: AppId,
    spec: &'a AppSpec,
) -> impl Iterator<Item = &'a Replica> {
    let replicas = view.replicas_of(app).map(|(_, replica)| replica);
    replicas.filter(|replica| !view.is_gone(replica.node) && has_layer(view, replica, spec))
}

pub fn has_layer(view: &ClusterView<'_>, replica: &Replica, spec: &AppSpec) -> bool {
    view.spec_of(&replica.origin()).is_some_and(|own| own.has_layer_of(spec))
}

pub fn layer_of(view: &ClusterView<'_>, app: AppId, spec: &AppSpec) -> Option<StoredLayer> {
    spec.layer_spec().map(|part| StoredLayer { app, digest: (view.rules.spec_digest)(&part) })
}
