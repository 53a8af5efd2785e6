//! Keeps changes of a project from damaging or hiding its data. Its volumes are often derived from a Compose file, not written by hand.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::Scale;
use bellows_types::app::mounts::{OnNewImage, VolumeMount, is_within};
use bellows_types::{AppId, AppSpec, is_same_image};

use super::nested_volumes::problem_of_change;
use super::{folder_volumes, subfolders};
use crate::context::ClusterView;
use crate::model::command::Refusal;
use crate::model::volumes::{key_in_command, mounts_volume, volume_keys};
use crate::model::{App, Model, disk_quota, object_key, split_key, with_tenant_flag};
use crate::placement::layers::node_with_files;
use crate::placement::succession::can_grow_to;

pub(super) fn check(view: &ClusterView<'_>, specs: &[&AppSpec], removed: &BTreeSet<AppId>) -> Result<(), Refusal> {
    let in_projects = || specs.iter().filter(|spec| spec.template.project.is_some());
    let named = in_projects().filter_map(|spec| view.model.app_named(spec)).map(|app| app.id);
    let mentioned: BTreeSet<AppId> = named.chain(removed.iter().copied()).collect();
    let keys = view.model.volumes.keys().filter(|_| in_projects().next().is_some());
    let by_words: BTreeMap<_, _> = keys.map(|key| (with_single_dashes(key), key)).collect();
    let wanted: BTreeSet<String> = in_projects().flat_map(|spec| volume_keys(spec)).collect();
    in_projects().try_for_each(|spec| {
        let of_renamed = || {
            let pruned = removed.iter().filter_map(|id| view.model.apps.get(id)).map(|app| &app.current.spec);
            let mut own =
                pruned.filter(|old| (&old.tenant, &old.template.project) == (&spec.tenant, &spec.template.project));
            earlier_name(view, spec, &mentioned)
                .or_else(|| own.find_map(|old| folder_volumes::hidden_by_successor(view.model, old, spec, &wanted)))
        };
        let hidden_files = |before: &AppSpec| folder_volumes::hidden_files(view.model, before, spec, &wanted);
        let problem = view.model.app_named(spec).map_or_else(of_renamed, |_| None);
        let problem = problem.or_else(|| subfolders::hidden_files(view, spec, removed, &wanted));
        let problem = problem.or_else(|| problem_of_change(view.model, spec, hidden_files));
        let misspelled = || {
            let mut new = volume_keys(spec).filter(|key| !view.model.volumes.contains_key(key));
            new.find_map(|key| {
                let similar = by_words.get(&with_single_dashes(&key)).filter(|similar| !wanted.contains(**similar))?;
                let is_left = view.volume_users(similar).all(|user| mentioned.contains(&user.id));
                is_left.then(|| describe_misspelling(&key, similar))
            })
        };
        let problem = problem.or_else(|| undone_rollback(view, spec, specs));
        problem.or_else(misspelled).map_or(Ok(()), |problem| Err(Refusal::Conflict(problem).of_app(spec, specs.len())))
    })
}

/// Finds a rolled-back service into whose mounted build context `spec` would begin to write the files of another build.
fn undone_rollback(view: &ClusterView<'_>, spec: &AppSpec, requested: &[&AppSpec]) -> Option<String> {
    let before = view.model.app_named(spec).map(|app| &app.current.spec);
    let is_joined = |(key, mount): &(String, &VolumeMount)| {
        mount.on_new_image == OnNewImage::Update && before.is_none_or(|before| !mounts_volume(before, key))
    };
    let stays_rolled_back = |other: &&App| {
        let (own, digest) = (&other.current.spec, &other.current.spec.template.main.image_digest);
        let next = requested.iter().find(|next| (&next.tenant, &next.name) == (&own.tenant, &own.name));
        other.keeps_restored_image
            && own.name != spec.name
            && *digest != spec.template.main.image_digest
            && next.is_none_or(|next| next.template.main.image_digest == *digest)
    };
    volume_keys(spec).zip(spec.volumes()).filter(is_joined).find_map(|(key, mount)| {
        let other = &view.volume_users(&key).find(stays_rolled_back)?.current.spec.name;
        Some(format!(
            "app {other} is rolled back, and the build of {} would replace its files in {}; to release the local files \
             for both, apply with --build",
            spec.name, mount.path
        ))
    })
}

/// Leaves a volume shared that a Compose service no longer shares in its file. The other service uses it until its own
/// rollout is complete, or for good if it has only left the file.
pub(super) fn keep_shared(model: &Model, spec: &mut AppSpec) {
    let before = model.app_named(spec).map(|app| &app.current.spec);
    let Some(before) = before.filter(|before| before.most_replicas() <= 1 && before.template.project.is_some()) else {
        return;
    };
    for mount in spec.template.main.mounts.volumes.iter_mut().filter(|mount| !mount.shared) {
        mount.shared = before.volumes().iter().any(|old| old.name == mount.name && old.shared);
        // Its replicas must still not run at the same time.
        spec.release.recreates |= mount.shared && (before.release.recreates || !mount.read_only);
    }
}

/// Refuses to drop the files outside a service's volumes only because its file has got `x-bellows`, which Docker ignores.
///
/// Several replicas cannot share those files, so they are set aside for a file that allows several.
pub(super) fn check_layer(model: &Model, spec: &AppSpec) -> Result<Option<String>, Refusal> {
    let Some(before) = model.app_named(spec).map(|app| &app.current.spec) else { return Ok(None) };
    let leaves_files = before.layer_spec().is_some() && spec.layer_spec().is_none() && spec.job().is_none();
    if !leaves_files || before.program() != spec.program() {
        return Ok(None);
    }
    if spec.most_replicas() > 1 || matches!(spec.scale, Scale::Auto(_)) {
        return Ok(Some(
            "its replicas start with the image's files from now on. What it has written outside volumes is kept \
             (`bellows orphan ls`), and is back if you undo this change"
                .to_owned(),
        ));
    }
    let remedy = if spec.template.before_release.is_some() {
        "run the migration as a service of its own instead of `before_release`"
    } else if spec.template.main.limits.scratch_on_disk {
        "add `like_docker: {}` under `x-bellows`"
    } else {
        "remove `scratch_on`, and have `like_docker: {}` under `x-bellows`"
    };
    Err(Refusal::Conflict(format!(
        "with this `x-bellows`, the service would lose what it has written outside its volumes.\n  \
         to keep those files: {remedy}\n  \
         to start with the image's files: run `bellows rm {}`, which keeps the volumes, and apply the file",
        with_tenant_flag(&spec.tenant, &spec.name),
    )))
}

/// Keeps the `scratch` of a service whose files stay, because quotas count it and their file cannot shrink.
pub(super) fn keep_layer_size(model: &Model, spec: &mut AppSpec) -> Option<String> {
    let before = &model.app_named(spec)?.current.spec;
    let size = disk_quota::scratch_size(before);
    (model.group.stores_new_data() && size > disk_quota::scratch_size(spec) && before.has_layer_of(spec)).then(|| {
        spec.template.main.limits.scratch = before.template.main.limits.scratch;
        format!("its `scratch` stays at {size} while it keeps its files outside volumes")
    })
}

/// Refuses larger `resources` that do not fit beside a service's files. Its replica would stop for one that cannot start.
pub(super) fn check_room_at_files(view: &ClusterView<'_>, spec: &AppSpec) -> Result<(), Refusal> {
    let grows = |app: &&App| !spec.resources().fits(&app.current.spec.resources());
    let Some(app) = view.model.app_named(spec).filter(grows) else { return Ok(()) };
    let home = node_with_files(view, app.id, spec).filter(|node| view.is_connected(*node));
    let Some(home) = home.filter(|node| !can_grow_to(view, app.id, *node, spec.resources())) else { return Ok(()) };
    Err(Refusal::Conflict(format!(
        "node {node} has the service's files outside volumes, and lacks the capacity for its new `resources`. Lower them, \
         or move the service with its files: run `bellows cordon {node}`, apply with `--wait`, and run `bellows uncordon {node}`",
        node = view.node_name(home),
    )))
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
///
/// It is of the same project, or has the same command, as after the project's folder was renamed.
fn earlier_name(view: &ClusterView<'_>, spec: &AppSpec, mentioned: &BTreeSet<AppId>) -> Option<String> {
    spec.volumes().iter().filter(|mount| spec.release.recreates && !mount.read_only).find_map(|mount| {
        let key = object_key(&spec.tenant, &mount.name);
        let mut others =
            view.volume_users(&key).filter(|app| !mentioned.contains(&app.id)).map(|app| &app.current.spec);
        let other = others.find(|other| {
            let mut writable = other.volumes().iter().filter(|theirs| !theirs.read_only);
            let (theirs, own) = (&other.template.main, &spec.template.main);
            let has_same_image = is_same_image(&theirs.image, &own.image) || theirs.image_digest == own.image_digest;
            let is_twin = has_same_image && (&theirs.command, &theirs.args) == (&own.command, &own.args);
            (is_twin || other.template.project == spec.template.project)
                && other.release.recreates
                && writable.any(|theirs| (&theirs.name, &theirs.path) == (&mount.name, &mount.path))
        })?;
        let remedy = match other.template.project == spec.template.project {
            true => "If it was renamed, add --prune or remove it; if both should run, apply them together",
            false => {
                "Two servers on one folder lose data: remove that app or its project first, which keeps the volume"
            }
        };
        Some(format!(
            "app {} also writes to volume {} at {}, and would keep running. {remedy}",
            other.name, mount.name, mount.path
        ))
    })
}

/// Returns a notice for each volume that an app loses.
pub(super) fn dropped_volumes(view: &ClusterView<'_>, spec: &AppSpec) -> Vec<String> {
    let before = view.model.app_named(spec).into_iter().flat_map(|app| app.current.spec.volumes());
    let dropped = before.filter(|old| spec.volumes().iter().all(|new| new.name != old.name));
    // The volume that takes its place gets the replica's files too.
    let is_replaced = |old: &VolumeMount| {
        view.model.awaits_files(&spec.tenant, old) && spec.volumes().iter().any(|new| new.path == old.path)
    };
    let notice = |VolumeMount { path, name, .. }: &VolumeMount| {
        format!("volume {name} is no longer mounted at {path}; it is kept with its data")
    };
    dropped.filter(|old| !is_replaced(old)).map(notice).collect()
}

/// Returns a notice for each new mount that hides files of the app, as it would under Docker.
pub(super) fn covered_volumes(view: &ClusterView<'_>, spec: &AppSpec) -> Vec<String> {
    let Some(app) = view.model.app_named(spec) else { return Vec::new() };
    let before = &app.current.spec;
    let taken_over = super::covered_files::covering_volumes(view, app, spec);
    let mounts = &spec.template.main.mounts;
    let starts_without = |new: &&VolumeMount| {
        let exists = view.model.volumes.contains_key(&object_key(&spec.tenant, &new.name));
        (exists || new.shared || new.no_copy) && new.on_new_image != OnNewImage::Update
    };
    let folders = mounts.files.iter().filter(|file| file.entries.is_some()).map(|file| &file.path);
    let paths: BTreeSet<_> = folders.chain(mounts.volumes.iter().filter(starts_without).map(|new| &new.path)).collect();
    let is_new = |new: &&String| {
        !folder_volumes::has_mount_at(before, new) && taken_over.iter().all(|(_, mount)| mount.path != **new)
    };
    let notice = |path: &String| {
        // A mounted build context takes the service's files over in the same step.
        let contexts = spec.volumes().iter().filter(|new| new.on_new_image == OnNewImage::Update);
        let is_moved =
            |old: &VolumeMount| mounts.volumes.iter().any(|new| new.name == old.name && new.path != old.path);
        let around = before
            .volumes()
            .iter()
            .filter(|old| !is_moved(old))
            .chain(contexts)
            .filter(|old| !old.read_only && is_within(path, &old.path));
        match around.max_by_key(|old| old.path.len()) {
            Some(VolumeMount { name, .. }) => Some(format!(
                "the new mount hides what volume {name} has at {path}; those files stay in that volume and its backups"
            )),
            None if before.declares_folder(path) => None,
            None if before.has_layer_of(spec) => Some(format!(
                "the new mount hides what the service may have written to {path}; until its next new image or environment, those files are back if you remove it"
            )),
            None => {
                let mut volumes = spec.volumes().iter().filter(|new| new.path == *path && !new.read_only);
                let mount = volumes.find(|new| super::covered_files::writes_to_layer(before, new))?;
                Some(format!(
                    "volume {} does not get what the replica may have written to {path}; those files end with it",
                    mount.name
                ))
            }
        }
    };
    paths.into_iter().filter(is_new).filter_map(notice).collect()
}

/// Returns a notice for each volume that only removed apps have used. A renamed service gets a new one for a `VOLUME`.
pub(super) fn left_volumes(view: &ClusterView<'_>, specs: &[&AppSpec], removed: &BTreeSet<AppId>) -> Vec<String> {
    let pruned = removed.iter().filter_map(|id| view.model.apps.get(id)).map(|app| &app.current.spec);
    let mut mounts: BTreeMap<_, _> = pruned.flat_map(|spec| volume_keys(spec).zip(spec.volumes())).collect();
    for spec in specs.iter().filter(|spec| spec.template.project.is_some() && view.model.app_named(spec).is_none()) {
        let is_replaced = |(_, old): &(String, &VolumeMount)| {
            let mut own = volume_keys(spec).zip(spec.volumes());
            own.any(|(key, new)| new.path == old.path && !view.model.volumes.contains_key(&key))
        };
        let is_of_project =
            |old: &&AppSpec| (&old.tenant, &old.template.project) == (&spec.tenant, &spec.template.project);
        let earlier = view.model.removed_services.iter().filter(is_of_project);
        mounts.extend(earlier.flat_map(|old| volume_keys(old).zip(old.volumes())).filter(is_replaced));
    }
    let wanted: BTreeSet<String> =
        specs.iter().filter(|_| !mounts.is_empty()).flat_map(|spec| volume_keys(spec)).collect();
    let is_left = |key: &String| !wanted.contains(key) && view.volume_users(key).all(|user| removed.contains(&user.id));
    let notice = |VolumeMount { name, path, .. }: &VolumeMount| {
        format!(
            "volume {name} of a removed app is kept with its data; if that app was renamed, mount a volume with \
             `name: {name}` at {path}, and give it its present `size`"
        )
    };
    mounts.into_iter().filter(|(key, _)| is_left(key)).map(|(_, mount)| notice(mount)).collect()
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
