//! An app with a volume for one writer stops before its next revision starts. It must not stop for a revision that cannot start.

use std::borrow::Cow;

use bellows_types::Architecture;
use bellows_types::{AppSpec, Bytes, Resources};

use super::filters::out_of_service;
use crate::capacity::ledger::{available_to, reserved_by};
use crate::context::ClusterView;
use crate::ids::{AppId, NodeId};
use crate::model::volumes::volume_keys;
use crate::model::{App, Revision};
use crate::state::rejections::Filter;

/// Returns the node of the app's volumes, while an old replica there has yet to be retired for the newest revision.
fn node_of_predecessor(view: &ClusterView<'_>, app: AppId) -> Option<NodeId> {
    view.state.apps.get(&app).filter(|status| status.counts.outdated > 0 && status.counts.current == 0)?;
    let declared = view.model.apps.get(&app).filter(|declared| declared.stops_first())?;
    view.model.volume_node(&declared.current.spec).filter(|_| view.wanted(app) > 0)
}

/// Returns the room that the app's next replica gets from an old one that still serves. Other apps need to free only the rest.
pub fn room_of_predecessor(view: &ClusterView<'_>, app: AppId) -> Resources {
    node_of_predecessor(view, app).map(|home| reserved_by(view, app, home)).unwrap_or_default()
}

/// Returns what the node must have for the app's next replica, beyond what the old one leaves to it.
pub fn beside_predecessor<'a>(view: &ClusterView<'_>, app: AppId, mut spec: Cow<'a, AppSpec>) -> Cow<'a, AppSpec> {
    if let Some(home) = node_of_predecessor(view, app) {
        let spec = spec.to_mut();
        spec.template.main.resources = spec.resources() - reserved_by(view, app, home);
        spec.max_per_node = None;
    }
    spec
}

enum Obstacle {
    Architecture(Architecture),
    Constraints,
    DiskFull,
    NoRoom,
    /// The node could not save the old replica's files. The text completes a sentence about the node.
    UnsavedFiles(String),
}

fn find_obstacle(view: &ClusterView<'_>, app: AppId) -> Option<(NodeId, Obstacle)> {
    let home = node_of_predecessor(view, app)?;
    let spec = &view.model.apps.get(&app)?.current.spec;
    match out_of_service(view, home, spec) {
        Some(Filter::Constraint(_)) => Some((home, Obstacle::Constraints)),
        Some(Filter::Architecture(architecture)) => Some((home, Obstacle::Architecture(architecture))),
        Some(Filter::DiskFull) => Some((home, Obstacle::DiskFull)),
        _ if !can_grow_to(view, app, home, spec.resources()) => Some((home, Obstacle::NoRoom)),
        _ => cannot_save_files(view, home, spec).map(|problem| (home, Obstacle::UnsavedFiles(problem))),
    }
}

fn cannot_save_files(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> Option<String> {
    let unsaved = view.model.volumes_of(spec).filter(|(key, _)| view.model.unsaved_folders.contains_key(*key));
    let needed = unsaved.map(|(key, _)| view.wanted_size(key)).reduce(|sum, size| sum + size)?;
    let disk = view.state.volumes.disk(node)?;
    if view.has_outdated_agent(node) {
        return Some("has an outdated agent, which would delete the replica's files. Upgrade it".to_owned());
    }
    let no_room = || {
        format!(
            "has no space for a volume of {needed} with the replica's files. Free space there, or declare the volume with a smaller `size`"
        )
    };
    let unable =
        disk.problem.as_ref().map(|problem| format!("cannot create a volume for the replica's files: {problem}"));
    unable.or_else(|| (disk.room < needed + promised_to_others(view, node, spec)).then(no_room))
}

/// Returns the size of the volumes that the node is about to create for other replicas, which are stopping or have stopped.
fn promised_to_others(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> Bytes {
    let own: Vec<String> = volume_keys(spec).collect();
    let runs_on = |app| view.replicas_of(app).any(|(_, one)| one.node == node && one.retirement.is_none());
    let others = view.model.volumes.iter().filter(|(key, record)| record.node == node && !own.contains(key));
    let promised = others.filter(|(key, _)| view.files_for(key).is_some_and(|folder| !runs_on(folder.app)));
    promised.fold(Bytes(0), |sum, (key, _)| sum + view.wanted_size(key))
}

/// Returns whether the old replica must go on serving, because the newest revision could not start in its place.
pub fn is_blocked(view: &ClusterView<'_>, app: AppId) -> bool {
    find_obstacle(view, app).is_some()
}

/// Returns why the app [`is_blocked`].
pub fn obstacle(view: &ClusterView<'_>, app: AppId) -> Option<String> {
    let (home, obstacle) = find_obstacle(view, app)?;
    let newest = &view.model.apps.get(&app)?.current;
    let name = view.node_name(home);
    let problem = match obstacle {
        Obstacle::Constraints => "does not meet its `constraints`. Change them".to_owned(),
        Obstacle::Architecture(architecture) => {
            format!(
                "is {architecture}, which image {} lacks. Provide the image for it",
                newest.spec.template.main.image
            )
        }
        Obstacle::DiskFull => "has a full disk. Free space there".to_owned(),
        Obstacle::UnsavedFiles(problem) => {
            return Some(format!(
                "revision {} waits, and the old replica keeps running: {name} {problem}",
                newest.number
            ));
        }
        Obstacle::NoRoom => {
            let Resources { cpu, memory } = newest.spec.resources();
            format!(
                "has no capacity for {cpu} CPU and {memory} memory. Lower `resources`, stop other replicas there (see `bellows explain {name}`)"
            )
        }
    };
    Some(format!(
        "revision {} waits, and the old replica keeps running: {name}, the node of its volumes, {problem}, or run `bellows volume move`",
        newest.number
    ))
}

/// Returns the revision of the old replica that serves while the newest one waits.
pub fn revision_that_stays<'a>(view: &ClusterView<'a>, app: AppId) -> Option<&'a Revision> {
    view.state.apps.get(&app).filter(|status| status.keeps_old_ports)?;
    let declared = view.model.apps.get(&app)?;
    let old = view.replicas_of(app).find(|(_, replica)| replica.counts().outdated > 0);
    old.map_or(declared.fallback(), |(_, old)| declared.newest_like(old.revision))
}

/// Returns whether a release with other ports may be waiting on a node that has not reported to a new leader yet.
pub fn may_wait_on_unheard_node(view: &ClusterView<'_>, app: AppId) -> bool {
    let Some(declared) = view.model.apps.get(&app).filter(|declared| declared.stops_first()) else { return false };
    let newest = &declared.current.spec;
    declared.fallback().is_some_and(|good| good.spec.ports() != newest.ports())
        && view.model.volume_node(newest).is_some_and(|home| view.is_unheard(home))
}

/// Returns whether the app can have `total` on the node, in place of what its replicas there reserve.
pub fn can_grow_to(view: &ClusterView<'_>, app: AppId, node: NodeId, total: Resources) -> bool {
    (total - reserved_by(view, app, node)).fits(&available_to(view, node, app))
}

/// Returns whether the newest revision can start on the node of its volumes once the app's replicas have ended. True without volumes.
pub fn fits_beside_volumes(view: &ClusterView<'_>, declared: &App) -> bool {
    let spec = &declared.current.spec;
    let can_run =
        |home| out_of_service(view, home, spec).is_none() && can_grow_to(view, declared.id, home, spec.resources());
    view.model.volume_node(spec).is_none_or(can_run)
}
