//! Decides which file of a stored layer is a service's own, and when the service waits for the node that has it.
//!
//! A service goes on without its files only if they are blank, or if an operator gives them up. Otherwise two replicas
//! would each get a part of its data.

use bellows_types::app::Scale;
use bellows_types::volume::{HeldLayer, LayerContent, StoredLayer};
use bellows_types::{AppId, AppSpec, NodeId, ReplicaId};

use crate::context::ClusterView;
use crate::model::App;
use crate::model::runs::OwnLayer;
use crate::state::replica::Replica;

pub fn layer_of(view: &ClusterView<'_>, app: AppId, spec: &AppSpec) -> Option<StoredLayer> {
    spec.layer_spec().map(|part| StoredLayer { app, digest: (view.rules.spec_digest)(&part) })
}

fn recorded<'a>(view: &ClusterView<'a>, layer: StoredLayer) -> Option<&'a OwnLayer> {
    view.model.apps.get(&layer.app)?.runs.own_layer.as_deref().filter(|own| own.file.layer == layer)
}

/// Returns whether the log says that the service has its data in this file.
fn has_recorded_data(view: &ClusterView<'_>, file: HeldLayer) -> bool {
    recorded(view, file.layer).is_some_and(|own| own.file.is_same_file(&file) && own.content != LayerContent::Blank)
}

/// As [`HeldLayer::precedence`], but a service that has written into a newer file stays with that.
pub fn precedence(view: &ClusterView<'_>, file: HeldLayer) -> impl Ord + use<> {
    (file.rank, has_recorded_data(view, file), file.precedence())
}

/// Returns the layer's file with the highest precedence on these nodes. The log speaks for a node that has not reported.
pub fn first_file(
    view: &ClusterView<'_>,
    layer: StoredLayer,
    is_included: impl Fn(NodeId) -> bool,
) -> Option<(HeldLayer, NodeId)> {
    let unreported = recorded(view, layer).filter(|own| {
        own.content != LayerContent::Blank && view.model.nodes.contains_key(&own.node) && view.is_unheard(own.node)
    });
    let files = view.state.volumes.files_of_layer(layer).chain(unreported.map(|own| (own.file, own.node)));
    // After a copy, two nodes have the same file.
    files
        .filter(|(_, node)| is_included(*node))
        .max_by_key(|(file, node)| (precedence(view, *file), !view.is_gone(*node)))
}

/// Returns what the node has last found in a file. That says nothing about one whose replica has ended since.
fn content<'a>(view: &ClusterView<'a>, (file, node): (HeldLayer, NodeId)) -> Option<&'a LayerContent> {
    let contents =
        &view.state.volumes.disk(node).filter(|_| view.state.replicas.get(file.last).is_some())?.layer_contents;
    contents.iter().find(|(replica, _)| *replica == file.last).map(|(_, content)| content)
}

/// Returns the lost node with the only files of an app that has no volume. The app waits until it is back or removed.
pub fn awaited_node(view: &ClusterView<'_>, app: AppId, spec: &AppSpec) -> Option<NodeId> {
    let awaits_volume = view.folder_without_volume(app).is_some();
    if (spec.template.like_docker.is_none() && !awaits_volume) || view.wanted(app) > 1 {
        return None;
    }
    let layer = layer_of(view, app, spec);
    let Some((file, node)) = layer.and_then(|layer| first_file(view, layer, |_| true)) else {
        return node_before_upgrade(view, view.model.apps.get(&app)?, spec, awaits_volume);
    };
    let has_gone_on =
        recorded(view, file.layer).is_some_and(|own| own.file.first > file.first && own.file.rank >= file.rank);
    (view.is_gone(node) && !has_gone_on && content(view, (file, node)) != Some(&LayerContent::Blank)).then_some(node)
}

/// Returns the lost node of a replica that version 0.4 has started. No agent has said whether that has files.
fn node_before_upgrade(view: &ClusterView<'_>, app: &App, spec: &AppSpec, awaits_volume: bool) -> Option<NodeId> {
    let serving = app.serving();
    if !awaits_volume && (app.runs.own_layer.is_some() || !serving.spec.has_layer_of(spec)) {
        return None;
    }
    let replicas = || view.replicas_of(app.id).map(|(_, replica)| replica);
    if replicas().any(|replica| !view.is_gone(replica.node)) {
        return None;
    }
    let known = replicas().find(|one| one.observed.ever_ready && (awaits_volume || view.has_previous_agent(one.node)));
    // It may be on any node that has not reported to this leader.
    let has_run = serving.proven && view.wanted(app.id) == 1 && matches!(spec.scale, Scale::Fixed { .. });
    let unheard =
        || view.model.nodes.keys().copied().find(|node| has_run && view.is_unheard(*node) && view.is_gone(*node));
    known.map(|replica| replica.node).or_else(unheard)
}

/// Returns the log's record of the files that the service uses now.
pub fn current_record<'a>(view: &ClusterView<'a>, app: AppId) -> Option<&'a OwnLayer> {
    recorded(view, layer_of(view, app, &view.model.apps.get(&app)?.serving().spec)?)
}

/// Completes a sentence about the node of a service's files.
pub fn describe_files(record: Option<&OwnLayer>) -> String {
    match record.map(|own| &own.content).filter(|content| **content != LayerContent::unknown()) {
        Some(LayerContent::Written(path)) => format!("has its files outside volumes, such as {path:?}"),
        _ => "may have its files outside volumes".to_owned(),
    }
}

/// Returns the replica that has used the service's own file last.
pub fn owner(view: &ClusterView<'_>, app: &App) -> Option<ReplicaId> {
    let layer = layer_of(view, app.id, &app.serving().spec)?;
    first_file(view, layer, |node| !view.is_gone(node)).map(|(file, _)| file.last)
}

/// Returns what the log has yet to record.
pub fn due_record(view: &ClusterView<'_>, app: &App) -> Option<OwnLayer> {
    let layer = layer_of(view, app.id, &app.serving().spec).filter(|_| view.model.group.stores_new_data())?;
    let found @ (file, node) = file_in_use(view, layer)?;
    let earlier = recorded(view, layer).filter(|own| own.file.is_same_file(&file));
    let is_never_searched = view.wanted(app.id) == 0 || view.state.volumes.unstored(node).contains(&file.last);
    let content = match (content(view, found), earlier.map(|own| &own.content)) {
        (Some(found), _) | (None, Some(found @ LayerContent::Written(_))) => found.clone(),
        (None, _) => is_never_searched.then(LayerContent::unknown)?,
    };
    Some(OwnLayer { file, node, content }).filter(|own| Some(own) != earlier)
}

/// Returns the service's own file, or that of a replica with which it has gone on instead.
fn file_in_use(view: &ClusterView<'_>, layer: StoredLayer) -> Option<(HeldLayer, NodeId)> {
    let own @ (file, home) = first_file(view, layer, |_| true)?;
    let is_lost = view.is_gone(home);
    if view.wanted(layer.app) > 1 || (has_recorded_data(view, file) && !is_lost) {
        return Some(own);
    }
    let replaces_it = |other: &(HeldLayer, NodeId)| {
        let is_better = |found: &LayerContent| is_lost || (*found != LayerContent::Blank && other.0.rank >= file.rank);
        let stays = view.state.replicas.get(other.0.last).is_some_and(Replica::stays);
        stays && !view.is_gone(other.1) && content(view, *other).is_some_and(is_better)
    };
    let others = view.state.volumes.files_of_layer(layer).filter(replaces_it);
    others.max_by_key(|(other, _)| other.precedence()).or(Some(own))
}

/// Returns whether the service has gone on without this file, although its name still has the higher precedence.
pub fn is_superseded(view: &ClusterView<'_>, file: HeldLayer) -> bool {
    let own = first_file(view, file.layer, |_| true).map(|(own, _)| own);
    own.is_some_and(|own| !own.is_same_file(&file) && file.precedence() > own.precedence())
        && file.rank != HeldLayer::SET_ASIDE
}
