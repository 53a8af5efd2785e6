//! Keeps changes of a project from damaging or hiding its data. Its volumes are often derived from a Compose file, not written by hand.

use std::collections::BTreeSet;

use bellows_types::{AppId, AppSpec};

use crate::context::ClusterView;
use crate::model::command::Refusal;
use crate::model::object_key;

pub(super) fn check(view: &ClusterView<'_>, specs: &[&AppSpec], removed: &BTreeSet<AppId>) -> Result<(), Refusal> {
    let in_projects = || specs.iter().filter(|spec| spec.names.project.is_some());
    let named = in_projects().filter_map(|spec| view.model.app_named(spec)).map(|app| app.id);
    let mentioned: BTreeSet<AppId> = named.chain(removed.iter().copied()).collect();
    in_projects().try_for_each(|spec| {
        let problem = match view.model.app_named(spec) {
            Some(app) => replaced_volume(&app.current.spec, spec),
            None => earlier_name(view, spec, &mentioned).or_else(|| {
                let pruned = removed.iter().filter_map(|id| view.model.apps.get(id)).map(|app| &app.current.spec);
                let mut own =
                    pruned.filter(|old| (&old.tenant, &old.names.project) == (&spec.tenant, &spec.names.project));
                own.find_map(|old| replaced_volume(old, spec))
            }),
        };
        problem.map_or(Ok(()), |problem| Err(Refusal::Conflict(problem).of_app(spec, specs.len())))
    })
}

/// Finds an app that the request leaves running, and that writes to the same volume at the same path.
fn earlier_name(view: &ClusterView<'_>, spec: &AppSpec, mentioned: &BTreeSet<AppId>) -> Option<String> {
    spec.mounts.volumes.iter().filter(|mount| spec.release.recreates && !mount.read_only).find_map(|mount| {
        let key = object_key(&spec.tenant, &mount.name);
        let mut others =
            view.volume_users(&key).filter(|app| !mentioned.contains(&app.id)).map(|app| &app.current.spec);
        let other = others.find(|other| {
            let mut writable = other.mounts.volumes.iter().filter(|theirs| !theirs.read_only);
            other.names.project == spec.names.project
                && other.release.recreates
                && writable.any(|theirs| (&theirs.name, &theirs.path) == (&mount.name, &mount.path))
        })?;
        Some(format!(
            "app {} also writes to volume {} at {}, and would keep running. If it was renamed, add --prune or remove it; if both should run, apply them together",
            other.name, mount.name, mount.path
        ))
    })
}

fn replaced_volume(before: &AppSpec, spec: &AppSpec) -> Option<String> {
    let mut writable = before.mounts.volumes.iter().filter(|mount| !mount.read_only);
    let mount = writable.find(|mount| spec.mounts.files.iter().any(|file| file.path == mount.path))?;
    Some(format!(
        "{} has the data of volume {}, and would become a read-only copy of local files. Move those files away to keep the volume, or first apply the app without this mount",
        mount.path, mount.name
    ))
}

/// Returns a notice for each volume that an app of a project loses.
pub(super) fn dropped_volumes(view: &ClusterView<'_>, spec: &AppSpec) -> Vec<String> {
    let known = view.model.app_named(spec).filter(|_| spec.names.project.is_some());
    let before = known.into_iter().flat_map(|app| &app.current.spec.mounts.volumes);
    let dropped = before.filter(|old| spec.mounts.volumes.iter().all(|new| new.name != old.name));
    dropped
        .map(|old| format!("{} no longer has the data of volume {}; the volume is kept", old.path, old.name))
        .collect()
}
