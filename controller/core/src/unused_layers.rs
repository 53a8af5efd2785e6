//! Decides what becomes of a stored layer that no replica uses: it is deleted, its service returns to it, or it is an orphan.
//!
//! A file is deleted only after a removal of the service, after a change for which Docker creates a new container, or
//! when a later state of that file is in use. No change deletes the file of a stand-in: its author has not chosen to leave it.

use bellows_types::volume::{HeldLayer, StoredLayer};
use bellows_types::{AppId, AppSpec, NodeId, Reason, ReplicaId};

use crate::context::ClusterView;
use crate::ids::SessionId;
use crate::model::App;
use crate::orphans::{Orphan, OrphanKind, OrphanSubject};
use crate::placement::layers::{first_file, is_usable, layer_of, users_of_layer};
use crate::state::replica::Replica;

pub fn is_unneeded(view: &ClusterView<'_>, file: HeldLayer, node: NodeId) -> bool {
    let layer = file.layer;
    let Some(app) = view.model.apps.get(&layer.app) else { return view.model.has_given_out(layer.app) };
    let has_it = |spec: &AppSpec| layer_of(view, app.id, spec) == Some(layer);
    let may_take_it = |replica: &Replica| replica.node == node && view.spec_of(&replica.origin()).is_none_or(has_it);
    if view.replicas_of(app.id).any(|(_, replica)| may_take_it(replica)) {
        return false;
    }
    if app.active_specs().any(has_it) {
        let works = |later: HeldLayer| view.state.replicas.get(later.last).is_some_and(|user| user.observed.ready);
        let mut others = view.state.volumes.files_of_layer(layer).map(|(other, _)| other);
        return others.any(|other| other.is_same_file(&file) && other.last > file.last && works(other));
    }

    if has_stood_in(app, file) {
        return false;
    }

    // A policy or a second replica ends Docker's rules, but Docker would have kept the container.
    let has_new_container = app.active_specs().all(|spec| spec.layer_spec().is_some());
    // After a restore, it may belong to a revision that the backup lacks.
    has_new_container && (view.model.incarnation <= 1 || app.history().iter().any(|kept| has_it(&kept.spec)))
}

/// A service whose only replica has other files than its own, although those are within reach.
pub struct LayerReturn {
    pub stand_in: ReplicaId,
    /// The node of the service's own files.
    pub home: NodeId,
    /// See `AppStatus::returned_to`.
    pub attempt: (HeldLayer, SessionId),
}

/// An adopted file has become the service's own.
fn has_stood_in(app: &App, file: HeldLayer) -> bool {
    file.rank == 0 && app.runs.stand_ins.contains(&file.first)
}

/// Returns the only replica of a service, and the service's own file with its node.
fn only_replica<'a>(
    view: &'a ClusterView<'_>,
    app: &'a App,
    is_included: impl Fn(NodeId) -> bool,
) -> Option<(&'a Replica, HeldLayer, NodeId)> {
    let spec = &app.serving().spec;
    let layer = layer_of(view, app.id, spec).filter(|_| view.wanted(app.id) == 1)?;
    let (own, home) = first_file(view, layer, is_included)?;
    let [replica] = users_of_layer(view, app.id, spec).collect::<Vec<_>>()[..] else { return None };
    Some((replica, own, home))
}

/// Returns `None` until its node has reported it.
fn file_of(view: &ClusterView<'_>, layer: StoredLayer, replica: &Replica) -> Option<HeldLayer> {
    let is_its_file = |(file, node): &(HeldLayer, NodeId)| (file.last, *node) == (replica.id, replica.node);
    view.state.volumes.files_of_layer(layer).find(is_its_file).map(|(file, _)| file)
}

/// Returns the first replica of a stand-in's file that the log lacks. Once the service's own file is deleted, no report would tell.
///
/// A stand-in is known from its start order on, because the node may be back before the file is reported.
pub fn unrecorded_stand_in(view: &ClusterView<'_>, app: &App) -> Option<ReplicaId> {
    // Other apps do not pay for the digest.
    app.serving().spec.template.like_docker.as_ref().filter(|_| view.model.group.stores_new_data())?;
    let (replica, own, home) = only_replica(view, app, |_| true)?;
    let first = match file_of(view, own.layer, replica) {
        // An operator who adopts a file chooses to leave the one that is in use.
        Some(used) if own.rank == 0 || view.is_gone(home) => used.first,
        None if view.is_gone(home) => {
            first_file(view, own.layer, |node| node == replica.node).map_or(replica.id, |(free, _)| free.first)
        }
        _ => return None,
    };
    (first != own.first && !app.runs.stand_ins.contains(&first)).then_some(first)
}

pub fn due_return(view: &ClusterView<'_>, app: AppId) -> Option<LayerReturn> {
    let declared = view.model.apps.get(&app)?;
    let (replica, own, home) = only_replica(view, declared, |node| !view.is_gone(node))?;
    let attempt = (own, view.state.node(home)?.live_session()?.id);
    let is_due = !file_of(view, own.layer, replica)?.is_same_file(&own)
        && replica.stays()
        && view.state.apps.get(&app)?.returned_to != Some(attempt)
        && view.model.nodes.keys().any(|node| is_usable(view, *node, &declared.serving().spec));
    is_due.then_some(LayerReturn { stand_in: replica.id, home, attempt })
}

/// Says that a service runs with other files than its own, because their node is lost.
pub fn stand_in_notice(view: &ClusterView<'_>, app: &App) -> Option<Reason> {
    let layer = layer_of(view, app.id, &app.serving().spec).filter(|_| view.wanted(app.id) == 1)?;
    let (own, home) = first_file(view, layer, |_| true)?;
    let (used, _) = first_file(view, layer, |node| !view.is_gone(node))?;
    (!used.is_same_file(&own)).then(|| {
        let text = format!(
            "it runs without its files outside volumes until {} is back; what it writes there meanwhile becomes an orphan",
            view.node_name(home)
        );
        Reason::new("stand_in", text)
    })
}

/// Says that a service has returned to its own files, and so lacks what a stand-in has written.
pub fn return_notice(view: &ClusterView<'_>, app: &App) -> Option<Reason> {
    let layer = app.runs.stand_ins.first().and_then(|_| layer_of(view, app.id, &app.serving().spec))?;
    let mut files = view.state.volumes.files_of_layer(layer);
    let (_, node) = files.find(|(file, _)| has_stood_in(app, *file) && !is_own_file(view, layer, *file))?;
    let text = format!(
        "it lacks what it may have written outside volumes while it ran on {}; `bellows orphan ls` has those files",
        view.node_name(node)
    );
    Some(Reason::new("stood_in", text))
}

/// Lists a file that is kept although no service is going to use it.
///
/// The file of an app that a restored backup lacks is listed for each service that could use it, because it has no name.
pub fn orphans<'a>(view: &ClusterView<'a>, node: NodeId, file: HeldLayer) -> Vec<Orphan<'a>> {
    if view.state.replicas.get(file.last).is_some() || is_unneeded(view, file, node) {
        return Vec::new();
    }
    let as_used_by = |app: &App| {
        let mut layers = app.active_specs().filter_map(|spec| layer_of(view, app.id, spec));
        layers.find(|layer| layer.digest == file.layer.digest)
    };
    let orphan = |kind: OrphanKind, app: Option<&App>, remark: &str| {
        let name = app.map(|app| format!("{}/{}", app.current.spec.tenant, app.current.spec.name));
        let node_name = view.node_name(node).into_owned();
        Orphan {
            id: format!("{}/{}/{node_name}/{}", kind.name(), name.as_deref().unwrap_or("unknown"), file.last),
            kind,
            subject: OrphanSubject::Layer { node, file, used_as: app.and_then(as_used_by) },
            nodes: [node_name].into(),
            description: format!("what replica {} has written outside volumes; {remark}", file.last),
            expires: None,
        }
    };

    let Some(app) = view.model.apps.get(&file.layer.app) else {
        let remark = "its Compose service is newer than the restored backup";
        let heirs = view.model.declared_apps().filter(|app| as_used_by(app).is_some());
        let all: Vec<_> = heirs.map(|app| orphan(OrphanKind::Release, Some(app), remark)).collect();
        return if all.is_empty() { vec![orphan(OrphanKind::App, None, remark)] } else { all };
    };
    let remark = match as_used_by(app) {
        Some(layer) if is_own_file(view, layer, file) => return Vec::new(),
        Some(_) if has_stood_in(app, file) => "the service has returned to other files",
        Some(_) => "it is kept until the service is changed or removed",
        None => "the service returns to it with the file that it had then",
    };
    vec![orphan(OrphanKind::Replaced, Some(app), remark)]
}

fn is_own_file(view: &ClusterView<'_>, layer: StoredLayer, file: HeldLayer) -> bool {
    first_file(view, layer, |_| true).is_some_and(|(own, _)| own.is_same_file(&file))
}
