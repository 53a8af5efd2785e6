//! Decides what the `VOLUME`s of an image become, so that no stop deletes what a service has written there.

use std::collections::BTreeMap;

use bellows_types::app::mounts::{DEFAULT_VOLUME_BYTES, OnNewImage, TEMPORARY_FOLDERS, VolumeMount, is_within};
use bellows_types::app::names::{dashed, shortened};
use bellows_types::{AppSpec, Bytes, NodeId, ReplicaId, RevisionNumber};

use super::covered_files::{covering_volumes, filled_volumes};
use super::upgrade::require_latest;
use crate::context::ClusterView;
use crate::model::command::{AppDeclaration, KeptFiles, Refusal};
use crate::model::volumes::{UnsavedFolder, key_in_command, volume_keys};
use crate::model::{App, Model, object_key};
use crate::request::ImageVolumeNames;
use crate::state::replica::{PlacementRecord, Replica};

/// Gives a service with at most one replica its volumes, and refuses a larger one that does not declare these folders.
///
/// Returns the new volumes that get the files of a running replica.
pub(super) fn complete(
    view: &ClusterView<'_>,
    spec: &mut AppSpec,
    folders: &[String],
    names: Option<&ImageVolumeNames>,
) -> Result<Option<KeptFiles>, Refusal> {
    if spec.job().is_some() {
        return Ok(None);
    }
    let removed = || view.model.removed_service(spec).filter(|_| spec.most_replicas() <= 1);
    let current = view.model.app_named(spec).map(|app| &*app.current.spec).or_else(removed);
    // They stay when a new image no longer has their `VOLUME`, and through a removal of the app.
    let added_before = current.into_iter().flat_map(|current| {
        current.volumes().iter().filter(move |mount| is_for_image(current, mount)).map(move |mount| (current, mount))
    });
    let added_before: Vec<_> = added_before.collect();
    added_before.iter().try_for_each(|(_, mount)| check_not_replaced(view.model, spec, mount))?;
    let mut paths: Vec<String> = added_before.iter().map(|(_, mount)| mount.path.clone()).collect();
    paths.retain(|path| !spec.declares_folder(path));

    let missing = undeclared(spec, folders);
    if spec.most_replicas() > 1 {
        // Until the upgrade is complete, the file could not say `disposable`.
        let first = paths.first().or(missing.first().filter(|_| view.model.group.stores_new_data()));
        return first.map_or_else(|| files_to_keep(view, spec, &[]), |path| Err(needs_choice(spec, path)));
    }

    // The order must not depend on the app's past, or the next `apply` would be a change.
    let is_new = |path: &String| !paths.iter().any(|kept| is_within(path, kept));
    let new: Vec<String> = missing.into_iter().filter(is_new).collect();
    paths.extend(new);
    paths.sort();
    if let Some(path) = paths.first().filter(|_| !spec.release.canary.is_empty()) {
        return Err(excludes_canary(spec, path));
    }
    for path in paths {
        let (mount, size) = volume_for(view.model, spec, &path, names);
        match added_before.iter().find(|(_, earlier)| earlier.path == path) {
            Some((current, earlier)) => spec.add_volume(
                VolumeMount { on_new_image: mount.on_new_image, ..(*earlier).clone() },
                declared_size(names, &mount).unwrap_or(current.volume_size(&earlier.name)),
            ),
            None => spec.add_volume(mount, size),
        }
    }
    files_to_keep(view, spec, folders)
}

/// A service of a project may be from a Compose file, whose volumes never stop a rollout.
pub(super) fn names_of_stored(spec: &AppSpec) -> Option<ImageVolumeNames> {
    spec.template.project.as_ref().map(|_| ImageVolumeNames { prefix: spec.name.clone(), ..Default::default() })
}

/// Returns the folders that the spec does not declare, without those that lie within others of them.
pub(super) fn undeclared(spec: &AppSpec, folders: &[String]) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    for folder in folders {
        let is_temporary = TEMPORARY_FOLDERS.contains(&folder.as_str()) && !spec.template.main.options.read_only;
        let is_declared = spec.declares_folder(folder) && !lies_within_tmpfs(spec, folder);
        if !is_temporary && !is_declared && !found.iter().any(|outer| is_within(folder, outer)) {
            found.push(folder.clone());
        }
    }
    found
}

/// Memory around a `VOLUME` does not say that its data may be lost. Docker gives it a volume there too.
fn lies_within_tmpfs(spec: &AppSpec, folder: &str) -> bool {
    let mounts = &spec.template.main.mounts;
    let paths = mounts.paths();
    let declared = paths.iter().map(|(_, path)| &**path).chain(spec.disposable.iter().map(String::as_str));
    let nearest = declared.filter(|path| is_within(folder, path)).max_by_key(|path| path.len());
    let outer = nearest.filter(|path| *path != folder && !TEMPORARY_FOLDERS.contains(path));
    mounts.tmpfs.iter().any(|tmpfs| Some(&*tmpfs.path) == outer)
}

/// Returns a new volume with its size. Without `names`, the spec is from an app file.
pub(super) fn volume_for(
    model: &Model,
    spec: &AppSpec,
    path: &str,
    names: Option<&ImageVolumeNames>,
) -> (VolumeMount, Bytes) {
    let name = volume_name(names.map_or(&spec.name, |names| &names.prefix), path);
    let stops = names.is_none() && model.group.stores_new_data();
    let on_new_image = if stops { OnNewImage::Stop } else { OnNewImage::Keep };
    let mount = VolumeMount { name, path: path.to_owned(), on_new_image, ..VolumeMount::default() };
    let size = declared_size(names, &mount).unwrap_or(Bytes(DEFAULT_VOLUME_BYTES));
    (mount, size)
}

fn declared_size(names: Option<&ImageVolumeNames>, mount: &VolumeMount) -> Option<Bytes> {
    names?.sizes.get(&mount.name).copied()
}

/// The two dashes keep the name apart from those that files declare.
fn volume_name(prefix: &str, path: &str) -> String {
    shortened(format!("{prefix}--{}", dashed(path)).trim_end_matches('-').to_owned())
}

/// Returns whether the volume has the name that a `VOLUME` at its path gets, from an app file or from a Compose file.
pub(super) fn is_for_image(spec: &AppSpec, mount: &VolumeMount) -> bool {
    let of_compose = spec.template.project.as_ref().and_then(|project| {
        let project = shortened(dashed(project));
        Some(format!("{project}-{}", spec.name.strip_prefix(&project)?))
    });
    let mut prefixes = [Some(spec.name.clone()), of_compose].into_iter().flatten();
    !mount.shared && prefixes.any(|prefix| volume_name(&prefix, &mount.path) == mount.name)
}

/// Records which volumes of a Compose file have the name for a `VOLUME`, because no field tells them from added ones.
pub(super) fn mark_declared(spec: &mut AppSpec) {
    let declared = spec.volumes().iter().filter(|mount| is_for_image(spec, mount));
    let labels: Vec<_> = declared.map(|mount| (declared_label(mount), "true".to_owned())).collect();
    spec.labels.extend(labels);
}

fn declared_label(mount: &VolumeMount) -> String {
    shortened(format!("bellows-declared-{}", mount.name))
}

/// Returns whether Bellows has added the volume for a `VOLUME`, and the app's file does not declare it.
pub(crate) fn is_added(spec: &AppSpec, mount: &VolumeMount) -> bool {
    let is_labelled = spec.labels.contains_key(&declared_label(mount));
    let is_of_compose = spec.template.project.is_some() && !is_labelled;
    is_for_image(spec, mount) && (mount.on_new_image == OnNewImage::Stop || is_of_compose)
}

/// Refuses a volume without the data in place of one that Bellows has added, of which the file's author may not know.
fn check_not_replaced(model: &Model, spec: &AppSpec, earlier: &VolumeMount) -> Result<(), Refusal> {
    let covering = spec.volumes().iter().filter(|mount| is_within(&earlier.path, &mount.path));
    let Some(mount) = covering.max_by_key(|mount| mount.path.len()) else { return Ok(()) };
    if mount.name == earlier.name || spec.disposable.contains(&earlier.path) {
        return Ok(());
    }
    let key = object_key(&spec.tenant, &mount.name);
    let mut mounted = model.spec_before(spec).into_iter().flat_map(AppSpec::volumes);
    let (which, otherwise) = match mounted.find(|old| old.name == mount.name && old.path != mount.path) {
        // A corrected path: that volume was not prepared for this data.
        Some(old) => (
            format!("volume {} has the files of {} instead", mount.name, old.path),
            format!("To use {} as it is, first apply the file without that mount", mount.name),
        ),
        None if model.volumes.contains_key(&key) => return Ok(()),
        None => (
            format!("the new volume {} would start without it", mount.name),
            format!(
                "To start empty, first run `bellows volume fill {} FOLDER{}` with an empty folder",
                key_in_command(&key),
                node_flag(model, spec, earlier)
            ),
        ),
    };
    let VolumeMount { name, path, .. } = earlier;
    Err(Refusal::Conflict(format!(
        "the data of {path} is in volume {name}, and {which}. To keep the data, mount a volume with `name: {name}` at \
         {path}, and give it its present `size`. {otherwise}"
    )))
}

/// Refuses an empty volume for a `VOLUME` in place of a declared one that has left the file.
pub(super) fn check_not_dropped(model: &Model, spec: &AppSpec) -> Result<(), Refusal> {
    let Some(before) = model.app_named(spec).map(|app| &app.current.spec) else { return Ok(()) };
    let is_dropped = |old: &&VolumeMount| {
        !old.read_only
            && spec.volumes().iter().all(|kept| kept.name != old.name)
            && spec.volumes().iter().any(|new| new.path == old.path && is_for_image(spec, new))
    };
    before.volumes().iter().filter(is_dropped).try_for_each(|old| check_not_replaced(model, spec, old))
}

/// Returns the command that creates a volume from the files of replicas. Each source is `APP:/PATH`.
pub(super) fn fill_command(key: &str, sources: &str, size: Bytes, node_flag: &str) -> String {
    format!("bellows volume fill {} {sources}{node_flag} --size {}Mi", key_in_command(key), size.0.div_ceil(1 << 20))
}

/// Returns the flag that puts a new volume beside this one, because an app needs all its volumes on one node.
pub(super) fn node_flag(model: &Model, spec: &AppSpec, beside: &VolumeMount) -> String {
    let record = model.volumes.get(&object_key(&spec.tenant, &beside.name));
    let node = record.and_then(|record| model.nodes.get(&record.node));
    node.map(|node| format!(" --node {}", node.name)).unwrap_or_default()
}

/// Refuses to let replicas write to one `VOLUME` unless the author has said so, or they do that already.
pub(super) fn check_assumed_sharing(
    model: &Model,
    spec: &AppSpec,
    folders: &[String],
    assumed: &[String],
) -> Result<(), Refusal> {
    let current = model
        .app_named(spec)
        .map(|app| &app.current.spec)
        .filter(|current| current.most_replicas() > 1 || spec.most_replicas() <= 1);
    let is_shared_already = |old: &VolumeMount, mount: &VolumeMount| {
        old.name == mount.name && old.path == mount.path && old.shared && !old.read_only
    };
    let is_new = |mount: &&VolumeMount| {
        current.is_none_or(|current| !current.volumes().iter().any(|old| is_shared_already(old, mount)))
    };
    let has_data = |mount: &&VolumeMount| {
        let mut kept = folders.iter().filter(|folder| !TEMPORARY_FOLDERS.contains(&folder.as_str()));
        assumed.contains(&mount.path) && kept.any(|folder| overlaps(folder, &mount.path))
    };
    let Some(VolumeMount { name, path, .. }) = spec.volumes().iter().filter(is_new).find(has_data) else {
        return Ok(());
    };
    let writers = if spec.most_replicas() > 1 { "all replicas of" } else { "another service with the same command as" };
    let remedy = if spec.most_replicas() > 1 { "keep one replica" } else { "give each its own volume" };
    Err(Refusal::BadSpec(format!(
        "image {} keeps data in {path}, and {writers} {} would write to volume {name} at once:\n  \
         data of one program, such as a database: {remedy}, because two servers on one folder lose data\n  \
         files that are made for that, such as uploads: see \"Sharing\" in docs/reference/data.md",
        spec.template.main.image, spec.name,
    )))
}

pub(super) fn overlaps(one: &str, other: &str) -> bool {
    is_within(one, other) || is_within(other, one)
}

/// Refuses a second replica of an app that has got a volume for its image.
pub(super) fn check_count(model: &Model, tenant: &str, name: &str, replicas: u32) -> Result<(), Refusal> {
    let Some(app) = model.find_app(tenant, name).ok().filter(|_| replicas > 1) else { return Ok(()) };
    let spec = &app.current.spec;
    spec.volumes()
        .iter()
        .find(|mount| is_for_image(spec, mount))
        .map_or(Ok(()), |mount| Err(needs_choice(spec, &mount.path)))
}

fn needs_choice(spec: &AppSpec, path: &str) -> Refusal {
    let place = if spec.template.project.is_some() { " (in a Compose file, under `x-bellows`)" } else { "" };
    Refusal::BadSpec(format!(
        "image {} keeps data in {path}, so its file must say what that folder is before {} gets several replicas:\n  \
         data of one program, such as a database: keep one replica, and it has a volume\n  \
         files that each replica may lose: add `disposable: [{path}]`{place}, or a `tmpfs`\n  \
         files that all replicas write at once, such as uploads: move them to an object store, or see \
         \"Sharing\" in docs/reference/data.md",
        spec.template.main.image, spec.name,
    ))
}

fn excludes_canary(spec: &AppSpec, path: &str) -> Refusal {
    Refusal::BadSpec(format!(
        "image {} keeps data in {path}, and a `canary` would run two revisions on that volume:\n  \
         to keep the data: remove `canary`\n  \
         if each replica may lose those files: add `disposable: [{path}]`",
        spec.template.main.image,
    ))
}

/// Returns the record that new volumes get the files of the app's replica, which has written them into its layer.
fn files_to_keep(view: &ClusterView<'_>, spec: &AppSpec, folders: &[String]) -> Result<Option<KeptFiles>, Refusal> {
    let Some(app) = view.model.app_named(spec) else { return Ok(None) };
    let running = as_running(view.model, &app.serving().spec);
    let covering = covering_volumes(view, app, spec);
    let mut unsaved = undeclared(&running, folders);
    unsaved.extend(covering.iter().map(|(_, mount)| mount.path.clone()));
    let is_needed = |(key, mount): &(String, &VolumeMount)| match mount.shared {
        // `covered_files::check` has made sure that no other service has files for it.
        true => covering.iter().any(|(other, _)| other == key),
        false => !view.model.volumes.contains_key(key) && unsaved.iter().any(|folder| overlaps(folder, &mount.path)),
    };
    let needed: Vec<_> = volume_keys(spec).zip(spec.volumes()).filter(is_needed).collect();
    let filled = filled_volumes(view, &running, spec);
    let mounts: Vec<&VolumeMount> = needed.iter().map(|(_, mount)| *mount).chain(filled).collect();
    let Some(first) = mounts.first() else { return Ok(None) };
    let node = node_of_oldest_replica(view, app)?;
    // Without a replica, the last good revision starts only beside the test of a revision whose volumes are all shared.
    if node.is_none() && (spec.template.main.mounts.has_one_writer() || app.recreates() || spec.release.recreates) {
        return Ok(None);
    }
    require_latest(view.model, &format!("keeping the files of {} in a volume", first.path))?;

    // The last good revision runs again if the new one cannot start, and must find its files then.
    let revisions = completed_revisions(view, app, |earlier| {
        let is_free = |mount: &&&VolumeMount| {
            !earlier.declares_folder(&mount.path) && earlier.volumes().iter().all(|one| one.name != mount.name)
        };
        let free: Vec<_> =
            mounts.iter().filter(is_free).filter(|one| one.shared || earlier.most_replicas() <= 1).collect();
        for mount in free {
            earlier.add_volume((*mount).clone(), spec.volume_size(&mount.name));
            earlier.release.recreates |= mount.shared && spec.release.recreates;
        }
    });
    let unsaved = |mount| UnsavedFolder::of(app, spec, mount, process_to_spare(view, app));
    let volumes = needed.into_iter().filter_map(|(key, mount)| Some((key, (node?, unsaved(mount))))).collect();
    Ok(Some(KeptFiles { app: app.id, generation: app.generation, revisions, volumes }))
}

/// Returns the kept revisions of a service that `complete` changes.
pub(super) fn completed_revisions(
    view: &ClusterView<'_>,
    app: &App,
    complete: impl Fn(&mut AppSpec),
) -> BTreeMap<RevisionNumber, AppDeclaration> {
    let changed = app.history().into_iter().filter(|revision| revision.spec.job().is_none()).filter_map(|revision| {
        let mut spec = *revision.spec.clone();
        complete(&mut spec);
        spec.drop_impossible_canary();
        (spec != *revision.spec).then(|| (revision.number, super::apps::declaration(view, spec, None)))
    });
    changed.collect()
}

/// Returns the spec without the declarations of folders whose files are in the replica's layer.
pub(super) fn as_running(model: &Model, spec: &AppSpec) -> AppSpec {
    let mut running = AppSpec { disposable: Vec::new(), ..spec.clone() };
    running.template.main.mounts.volumes.retain(|mount| !model.awaits_files(&spec.tenant, mount));
    running
}

/// Returns `None` if the app has no replica.
pub(super) fn node_of_oldest_replica(view: &ClusterView<'_>, app: &App) -> Result<Option<NodeId>, Refusal> {
    let oldest = oldest_replica(view, app);
    if oldest.is_none() && view.may_miss_replicas() {
        let name = &app.current.spec.name;
        return Err(Refusal::Conflict(format!(
            "a node that may have files of app {name} has not reported yet; retry in a few seconds"
        )));
    }
    Ok(oldest.map(|replica| replica.node))
}

fn oldest_replica<'a>(view: &ClusterView<'a>, app: &App) -> Option<&'a Replica> {
    let replicas = view.replicas_of(app.id).map(|(_, replica)| replica);
    replicas.filter(|one| one.ownership.counts() && !view.is_gone(one.node)).min_by_key(|one| one.id)
}

/// Returns the process that a new volume does not interrupt. One that was started after a restore has only just begun.
pub(super) fn process_to_spare(view: &ClusterView<'_>, app: &App) -> Option<(ReplicaId, u32)> {
    let oldest = oldest_replica(view, app)?;
    let is_new = view.model.incarnation > 1 && matches!(oldest.placement, PlacementRecord::Decided(_));
    (!is_new).then_some((oldest.id, oldest.observed.attempt))
}
