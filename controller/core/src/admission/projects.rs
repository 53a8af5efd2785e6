//! Keeps changes of a project from damaging or hiding its data. Its volumes are often derived from a Compose file, not written by hand.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::mounts::VolumeMount;
use bellows_types::app::names::dashed;
use bellows_types::reason::count;
use bellows_types::{AppId, AppSpec, Bytes, NodeId};

use super::AdmittedApp;
use super::image_volumes::{is_for_image, node_flag};
use crate::context::ClusterView;
use crate::model::command::Refusal;
use crate::model::volumes::key_in_command;
use crate::model::volumes::volume_keys;
use crate::model::{Model, object_key, split_key};

const MAX_LISTED_VOLUMES: usize = 20;

pub(super) fn check(view: &ClusterView<'_>, specs: &[&AppSpec], removed: &BTreeSet<AppId>) -> Result<(), Refusal> {
    let in_projects = || specs.iter().filter(|spec| spec.template.project.is_some());
    let named = in_projects().filter_map(|spec| view.model.app_named(spec)).map(|app| app.id);
    let mentioned: BTreeSet<AppId> = named.chain(removed.iter().copied()).collect();
    let keys = view.model.volumes.keys().filter(|_| in_projects().next().is_some());
    let by_words: BTreeMap<_, _> = keys.map(|key| (with_single_dashes(key), key)).collect();
    let wanted: BTreeSet<String> = in_projects().flat_map(|spec| volume_keys(spec)).collect();
    in_projects().try_for_each(|spec| {
        let problem = match view.model.app_named(spec) {
            Some(app) => replaced_volume(&app.current.spec, spec)
                .or_else(|| renamed_folder(view.model, &app.current.spec, spec, &wanted)),
            None => earlier_name(view, spec, &mentioned).or_else(|| {
                let pruned = removed.iter().filter_map(|id| view.model.apps.get(id)).map(|app| &app.current.spec);
                let mut own =
                    pruned.filter(|old| (&old.tenant, &old.template.project) == (&spec.tenant, &spec.template.project));
                own.find_map(|old| replaced_volume(old, spec))
            }),
        };
        let misspelled = || {
            let mut new = volume_keys(spec).filter(|key| !view.model.volumes.contains_key(key));
            new.find_map(|key| {
                let similar = by_words.get(&with_single_dashes(&key)).filter(|similar| !wanted.contains(**similar))?;
                let is_left = view.volume_users(similar).all(|user| mentioned.contains(&user.id));
                is_left.then(|| describe_misspelling(&key, similar))
            })
        };
        problem.or_else(misspelled).map_or(Ok(()), |problem| Err(Refusal::Conflict(problem).of_app(spec, specs.len())))
    })
}

/// Names that differ only in their dashes are easily mixed up, as when a volume is filled before the first start.
fn with_single_dashes(key: &str) -> String {
    key.replace("--", "-")
}

fn describe_misspelling(new: &str, unused: &str) -> String {
    format!(
        "it would get the empty volume {}, while the data of volume {name} would not be used. To use that data, mount a \
         volume that is declared with `name: {name}`; otherwise remove it with `bellows volume rm {}`",
        split_key(new).1,
        key_in_command(unused),
        name = split_key(unused).1,
    )
}

/// Finds an app that the request leaves running, and that writes to the same volume at the same path.
fn earlier_name(view: &ClusterView<'_>, spec: &AppSpec, mentioned: &BTreeSet<AppId>) -> Option<String> {
    spec.volumes().iter().filter(|mount| spec.release.recreates && !mount.read_only).find_map(|mount| {
        let key = object_key(&spec.tenant, &mount.name);
        let mut others =
            view.volume_users(&key).filter(|app| !mentioned.contains(&app.id)).map(|app| &app.current.spec);
        let other = others.find(|other| {
            let mut writable = other.volumes().iter().filter(|theirs| !theirs.read_only);
            other.template.project == spec.template.project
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
    // Only a new mount, which its author has chosen, replaces the volume for a `VOLUME`.
    let mut writable = before.volumes().iter().filter(|mount| !mount.read_only && !is_for_image(before, mount));
    let has_files =
        |spec: &AppSpec, path: &String| spec.template.main.mounts.files.iter().any(|file| file.path == *path);
    // If it had these files before, its author has chosen the copy by `:ro` or by several replicas, but not by `x-bellows`.
    let leaves_docker =
        before.template.like_docker.is_some() && spec.template.like_docker.is_none() && spec.most_replicas() <= 1;
    let mount = writable.find(|mount| {
        has_files(spec, &mount.path)
            && (leaves_docker || !has_files(before, &mount.path))
            && spec.volumes().iter().all(|kept| kept.path != mount.path)
    })?;
    let remedy = match leaves_docker {
        true => {
            "Add `like_docker: {}` under `x-bellows` to keep the volume, or first apply the app with `:ro` on this mount"
        }
        false => "Move those files away to keep the volume, or first apply the app without this mount",
    };
    Some(format!(
        "{} has the data of volume {}, and would become a read-only copy of local files. {remedy}",
        mount.path, mount.name
    ))
}

/// Finds a new volume in place of that of a bind mount. Under Docker, a renamed folder has what the service wrote there.
fn renamed_folder(model: &Model, before: &AppSpec, spec: &AppSpec, wanted: &BTreeSet<String>) -> Option<String> {
    let project = spec.template.project.as_ref()?;
    let prefix = format!("{}--dir-", dashed(project));
    let is_left = |(key, old): &(String, &VolumeMount)| {
        let has_data = model.volumes.get(key).is_some_and(|record| record.is_created());
        old.name.starts_with(&prefix) && !old.read_only && has_data && !wanted.contains(key)
    };
    volume_keys(before).zip(before.volumes()).filter(is_left).find_map(|(old_key, old)| {
        let (key, new) = volume_keys(spec).zip(spec.volumes()).find(|(_, new)| new.path == old.path)?;
        let (name, path, node) = (&old.name, &old.path, node_flag(model, spec, old));
        let (from, to) = (key_in_command(&old_key), key_in_command(&key));
        (!model.volumes.contains_key(&key)).then(|| {
            format!(
                "what the service has written to {path} is in volume {name}, and the new volume {} would start without it.\n  \
                 to take it along: stop the project, and run `bellows volume backup {from} {name}.zst` and \
                 `bellows volume restore {to} {name}.zst --from {name}{node}`\n  \
                 to start without it: run `bellows volume fill {to} FOLDER{node}` with an empty folder",
                new.name
            )
        })
    })
}

/// Returns a notice for each volume that an app loses.
pub(super) fn dropped_volumes(view: &ClusterView<'_>, spec: &AppSpec) -> Vec<String> {
    let before = view.model.app_named(spec).into_iter().flat_map(|app| app.current.spec.volumes());
    let dropped = before.filter(|old| spec.volumes().iter().all(|new| new.name != old.name));
    let notice = |old @ VolumeMount { path, name, .. }: &VolumeMount| match view.model.awaits_files(&spec.tenant, old) {
        false => Some(format!("volume {name} is no longer mounted at {path}; it is kept with its data")),
        true if spec.volumes().iter().any(|new| new.path == *path) => None,
        true => Some(format!("the files in {path} end with the replica, and volume {name} stays empty")),
    };
    dropped.filter_map(notice).collect()
}

/// Returns a notice for each volume that gets a smaller size than it has.
pub(super) fn unchanged_sizes(view: &ClusterView<'_>, spec: &AppSpec) -> Vec<String> {
    let Some(before) = view.model.app_named(spec).map(|app| &app.current.spec) else { return Vec::new() };
    let is_lower = |mount: &&VolumeMount| {
        before.volume_size(&mount.name) > spec.volume_size(&mount.name) && !view.model.awaits_files(&spec.tenant, mount)
    };
    let lowered = spec.volumes().iter().filter(is_lower);
    lowered.map(|mount| format!("volume {} keeps its size, because a volume cannot shrink", mount.name)).collect()
}

/// Says what the new volumes of a project take, in one notice. A Compose file does not show that.
pub(super) fn describe_new_volumes(view: &ClusterView<'_>, apps: &mut [AdmittedApp], new: &BTreeMap<String, NodeId>) {
    let mut volumes = BTreeMap::new();
    let mut first_user = None;
    for (index, AdmittedApp { spec, .. }) in
        apps.iter().enumerate().filter(|(_, app)| app.spec.template.project.is_some())
    {
        for mount in spec.volumes() {
            let Some(node) = new.get(&object_key(&spec.tenant, &mount.name)) else { continue };
            let size = spec.volume_size(&mount.name);
            let text = format!("{} ({size} at {} on {})", mount.name, mount.path, view.node_name(*node));
            volumes.entry(&mount.name).or_insert((size.0, text));
            first_user.get_or_insert(index);
        }
    }
    let Some(first_user) = first_user else { return };

    let total = Bytes(volumes.values().fold(0, |sum, (size, _)| size.saturating_add(sum)));
    let mut listed: Vec<&str> = volumes.values().take(MAX_LISTED_VOLUMES).map(|(_, text)| &**text).collect();
    listed.extend((volumes.len() > listed.len()).then_some("and more"));
    let notice = format!(
        "the project gets {} for {total} of disk space: {}. A volume ties its services to its node, and holds no more \
         than its size, which can grow later but not shrink. To choose a size, set `size` in the app file, or add `volumes: {{NAME: {{x-bellows: {{size: 20Gi}}}}}}` \
         to the Compose file, without the project in NAME",
        count(volumes.len() as u64, "new volume", "new volumes"),
        listed.join(", "),
    );
    apps[first_user].notices.push(notice);
}
