//! Returns a service that follows Docker to the node of its stored layer.
//!
//! Unlike a volume, a layer does not pin the service. `plan::layer_moves` takes it along.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bellows_types::app::{Constraint, ConstraintOperator};
use bellows_types::{AppId, AppSpec, Bytes, NodeId};

use super::filters::out_of_service;
use crate::context::ClusterView;
use crate::model::{App, Revision};
use crate::own_layer::{awaited_node, first_file, layer_of, precedence};
use crate::state::rejections::{Filter, NODE_WITH_FILES};
use crate::state::replica::Replica;
use crate::state::volumes::{LayerMove, LayerMoveStage};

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
    if view.model.volume_node(spec).is_some() {
        return None;
    }
    awaited_node(view, app, spec).or_else(|| node_of_layer(view, app, spec).filter(|node| is_usable(view, *node, spec)))
}

/// Returns where the files are that the next replica gets, unless the service has several replicas.
pub fn node_of_layer(view: &ClusterView<'_>, app: AppId, spec: &AppSpec) -> Option<NodeId> {
    if spec.template.like_docker.is_none() || view.wanted(app) > 1 || awaited_node(view, app, spec).is_some() {
        return None;
    }
    let layer = layer_of(view, app, spec)?;
    // A replica is known before its node reports the layer.
    let user = users_of_layer(view, app, spec).max_by_key(|replica| replica.id).map(|replica| replica.node);
    let Some((own, home)) = first_file(view, layer, |node| !view.is_gone(node)) else { return user };
    // After a copy, two nodes have the same file.
    let copies = view.state.volumes.files_of_layer(layer).filter(|(file, node)| *file == own && !view.is_gone(*node));
    copies.map(|(_, node)| node).max_by_key(|node| (Some(*node) == user, is_usable(view, *node, spec))).or(Some(home))
}

/// Returns the size of the files that the next replica gets, if it cannot run on their node.
pub fn bytes_to_move(view: &ClusterView<'_>, app: AppId, is_trial: bool) -> Option<Bytes> {
    let spec = &view.model.apps.get(&app)?.revision_to_start(is_trial).spec;
    let source = node_of_layer(view, app, spec).filter(|node| !is_usable(view, *node, spec))?;
    view.state.volumes.disk(source)?.layer_bytes.get(&app).copied()
}

/// Returns whether other nodes could run the service, but none has the disk space for its files.
pub fn files_fit_nowhere(view: &ClusterView<'_>, declared: &App) -> bool {
    let Some(bytes) = bytes_to_move(view, declared.id, false) else { return false };
    let mut usable =
        view.model.nodes.keys().filter(|node| is_usable(view, **node, &declared.serving().spec)).peekable();
    usable.peek().is_some() && !usable.any(|node| has_room_for_files(view, *node, declared.id, bytes))
}

/// Counts the files of other services that are on their way to the node.
pub fn has_room_for_files(view: &ClusterView<'_>, node: NodeId, app: AppId, bytes: Bytes) -> bool {
    let volumes = &view.state.volumes;
    let arrives =
        |one: &&LayerMove| one.to == node && one.layer.app != app && !matches!(one.stage, LayerMoveStage::Ended { .. });
    let size = |one: &LayerMove| volumes.disk(one.from)?.layer_bytes.get(&one.layer.app).copied();
    let needed = volumes.layer_moves.values().filter(arrives).filter_map(size).fold(bytes, |sum, size| sum + size);
    volumes.disk(node).is_none_or(|disk| disk.room >= needed)
}

/// Returns the services whose own files are on this node and on no other.
pub fn services_with_files<'a>(view: &ClusterView<'a>, node: NodeId) -> impl Iterator<Item = &'a App> {
    let services = view.state.volumes.apps_with_layers_on(node).into_iter().filter_map(|app| view.model.apps.get(&app));
    services.filter(move |app| {
        let Some(layer) = layer_of(view, app.id, &app.serving().spec) else { return false };
        let first =
            |is_here| first_file(view, layer, |at| (at == node) == is_here).map(|(file, _)| precedence(view, file));
        view.wanted(app.id) <= 1 && first(true) > first(false)
    })
}

/// Returns the services whose files have yet to leave a node that they cannot use, once their replicas have left it.
///
/// This follows from the nodes' reports, because a new leader knows no moves, and a move that has failed ends for a while.
pub fn services_to_move(view: &ClusterView<'_>, node: NodeId) -> BTreeSet<AppId> {
    let has_to_leave = |app: &&App| {
        let spec = &app.serving().spec;
        !is_usable(view, node, spec)
            && view.replicas_of(app.id).all(|(_, replica)| replica.node != node)
            && view.model.nodes.keys().any(|other| is_usable(view, *other, spec))
    };
    let under_way = view.state.volumes.layer_moves.iter().filter(|(_, one)| one.from == node).map(|(app, _)| *app);
    let is_drained = view.state.draining.contains(&node) && !view.is_gone(node);
    let with_files = is_drained.then(|| services_with_files(view, node)).into_iter().flatten();
    with_files.filter(has_to_leave).map(|app| app.id).chain(under_way).collect()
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
    // A replica can outlast its revision's place in the history.
    let has_file = || {
        let mut files =
            layer_of(view, replica.app, spec).into_iter().flat_map(|one| view.state.volumes.files_of_layer(one));
        files.any(|(file, _)| file.last == replica.id)
    };
    view.spec_of(&replica.origin()).map_or_else(has_file, |own| own.has_layer_of(spec))
}
