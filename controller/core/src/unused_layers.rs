//! Decides what becomes of a stored layer that no replica uses: it is deleted, its service returns to it, or it is an orphan.
//!
//! A file is deleted only after a removal of the service, after a change for which Docker creates a new container, or
//! when a later state of that file is in use. No change deletes a file that is set aside: its author has not seen it.

use bellows_types::volume::{HeldLayer, StoredLayer};
use bellows_types::{AppId, AppSpec, NodeId, Reason, ReplicaId};

use crate::context::ClusterView;
use crate::ids::SessionId;
use crate::model::{App, with_tenant_flag};
use crate::orphans::{Orphan, OrphanKind, OrphanSubject};
use crate::own_layer::{first_file, layer_of};
use crate::placement::layers::{is_usable, users_of_layer};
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

    if file.rank == HeldLayer::SET_ASIDE {
        return false;
    }

    // A policy or a second replica ends Docker's rules, but Docker would have kept the container.
    let has_new_container = app.active_specs().all(|spec| spec.layer_spec().is_some());
    // After a restore, it may belong to a revision that the backup lacks.
    has_new_container && (view.model.incarnation <= 1 || app.history().iter().any(|kept| has_it(&kept.spec)))
}

/// A service whose only replica has other files than its own, although those are within reach.
pub struct LayerReturn {
    pub replica: ReplicaId,
    /// The node of the service's own files.
    pub home: NodeId,
    /// See `AppStatus::returned_to`.
    pub attempt: (HeldLayer, SessionId),
}

pub fn due_return(view: &ClusterView<'_>, app: AppId) -> Option<LayerReturn> {
    let spec = &view.model.apps.get(&app)?.serving().spec;
    let layer = layer_of(view, app, spec).filter(|_| view.wanted(app) == 1)?;
    let (own, home) = first_file(view, layer, |node| !view.is_gone(node))?;
    let [replica] = users_of_layer(view, app, spec).collect::<Vec<_>>()[..] else { return None };
    let (used, _) = view
        .state
        .volumes
        .files_of_layer(layer)
        .find(|(file, node)| (file.last, *node) == (replica.id, replica.node))?;

    let attempt = (own, view.state.node(home)?.live_session()?.id);
    let is_due = !used.is_same_file(&own)
        && replica.stays()
        && view.state.apps.get(&app)?.returned_to != Some(attempt)
        && view.model.nodes.keys().any(|node| is_usable(view, *node, spec));
    is_due.then_some(LayerReturn { replica: replica.id, home, attempt })
}

/// Says that a service has gone on without the files on a node that is back.
pub fn set_aside_notice(view: &ClusterView<'_>, app: &App) -> Option<Reason> {
    let is_missed = |file: HeldLayer| {
        file.rank == HeldLayer::SET_ASIDE
            && layer_of(view, app.id, &app.serving().spec) == Some(file.layer)
            && !is_own_file(view, file.layer, file)
    };
    let (_, node) = view.state.volumes.layers_of(app.id).find(|(file, _)| is_missed(*file))?;
    let text = format!(
        "it lacks what it may have written outside volumes while it ran on {}; `bellows orphan ls` has those files",
        view.node_name(node)
    );
    Some(Reason::new("files_set_aside", text))
}

/// Says that version 0.4 has started the service, so that its files are in no stored layer yet.
pub fn unstored_notice(view: &ClusterView<'_>, app: &App) -> Option<Reason> {
    let spec = &app.serving().spec;
    spec.template.like_docker.as_ref()?;
    let is_unstored = |one: &Replica| one.stays() && view.state.volumes.unstored(one.node).contains(&one.id);
    view.replicas_of(app.id).any(|(_, replica)| is_unstored(replica)).then(|| {
        let name = with_tenant_flag(&spec.tenant, &spec.name);
        let text = format!(
            "its files outside volumes are saved when it next stops. Until then a power failure deletes them; run `bellows restart {name}`"
        );
        Reason::new("files_unsaved", text)
    })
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
        Some(_) if file.rank == HeldLayer::SET_ASIDE => "the service has gone on without it while its node was lost",
        Some(_) => "it is kept until the service is changed or removed",
        None => "the service returns to it with the file that it had then",
    };
    vec![orphan(OrphanKind::Replaced, Some(app), remark)]
}

fn is_own_file(view: &ClusterView<'_>, layer: StoredLayer, file: HeldLayer) -> bool {
    first_file(view, layer, |_| true).is_some_and(|(own, _)| own.is_same_file(&file))
}
