//! A rollback undoes a release and keeps the data: the earlier revision mounts the volumes that have it now.

use bellows_types::AppSpec;
use bellows_types::app::mounts::{FileMount, Mounts, OnConflict, OnNewImage, VolumeMount, is_within};

use super::folder_volumes::{has_mount_at, is_for_folder};
use super::image_volumes::{complete, is_for_image, names_of_stored, undeclared};
use super::migrate::{may_have_one, was_built_in};
use super::projects::keep_shared;
use super::subfolders::is_subfolder;
use crate::context::ClusterView;
use crate::model::command::{KeptFiles, Refusal};
use crate::model::volumes::{mounts_volume, volume_keys};
use crate::model::{App, Revision};

/// Returns the spec of `target` with the empty sources that `apply` has dropped. They delete what later sources have written.
pub(super) fn with_empty_sources(app: &App, target: &Revision) -> AppSpec {
    let source = |spec: &'_ AppSpec, mount: &VolumeMount| {
        let is_mounted = spec.volumes().iter().any(|one| (&one.name, &one.path) == (&mount.name, &mount.path));
        spec.template.main.mounts.files.iter().find(|file| is_mounted && file.path == mount.path).map(|file| file.mode)
    };
    let (history, mut spec) = (app.history(), *target.spec.clone());
    // A folder for data keeps the files of its earlier sources when it is empty.
    let was_empty = |mount: &&VolumeMount| {
        let mut until_then = history.iter().filter(|old| old.number <= target.number);
        is_for_folder(&target.spec, mount)
            && mount.no_copy
            && mount.on_new_image != OnNewImage::Update
            && until_then.all(|old| source(&old.spec, mount).is_none())
    };
    for mount in target.spec.volumes().iter().filter(was_empty) {
        let Some(mode) = history.iter().find_map(|later| source(&later.spec, mount)) else { continue };
        let empty = FileMount { path: mount.path.clone(), entries: Some(Vec::new()), mode, ..FileMount::default() };
        spec.template.main.mounts.files.push(empty);
    }
    spec
}

/// Completes `spec`, a kept revision whose image has these `VOLUME`s. Returns the new volumes that get a replica's files.
pub(super) fn keep_present(
    view: &ClusterView<'_>,
    app: &App,
    spec: &mut AppSpec,
    folders: &[String],
) -> Result<Option<KeptFiles>, Refusal> {
    let current = &app.current.spec;
    for mount in current.volumes() {
        let kept = replaces_copy(current, mount, spec).then(|| mount.clone());
        let kept = kept.or_else(|| added_since(view, app, mount, spec));
        if let Some(kept) = kept.or_else(|| in_place_of_left_volume(current, mount, spec)) {
            if is_part_of_folder(mount, spec) && !has_mount_at(spec, &mount.path) {
                let source = current.template.main.mounts.files.iter().find(|file| file.path == mount.path);
                spec.template.main.mounts.files.extend(source.cloned());
            }
            spec.disposable.retain(|path| *path != kept.path);
            spec.add_volume(VolumeMount { on_conflict: OnConflict::Stop, ..kept }, current.volume_size(&mount.name));
            spec.release.recreates |= current.release.recreates;
        }
    }
    if volume_keys(current).any(|key| view.volume_users(&key).any(|user| user.id != app.id && user.run.is_none())) {
        keep_shared(view.model, spec);
    }
    // The earlier strategy would start a second server on the files of the running one.
    let is_single = app.with_wanted(spec.clone()).most_replicas() <= 1;
    spec.release.recreates |=
        current.release.recreates && is_single && spec.template.main.mounts.writes_to_shared_storage();
    // Only the volumes that it gets show whether it can keep its steps.
    let steps = std::mem::take(&mut spec.release.canary);
    let kept = keep_image_volumes(view, app, spec, folders)?;
    spec.release.canary = steps;
    spec.drop_impossible_canary();

    // Without the volume, the next replica would not wait for the copy.
    volume_keys(current).filter(|key| !mounts_volume(spec, key)).try_for_each(|key| view.require_saved_files(&key))?;
    Ok(kept)
}

/// Removes the volume of a folder or a `VOLUME` whose data has moved to another volume. Returns the mount that replaces it.
///
/// `apply` allows that move only into a volume that was prepared for it. Another declared volume may be a mistake.
fn in_place_of_left_volume(current: &AppSpec, mount: &VolumeMount, spec: &mut AppSpec) -> Option<VolumeMount> {
    let is_left = |old: &VolumeMount| {
        old.path == mount.path
            && (is_for_folder(spec, old) || is_for_image(spec, old))
            && current.volumes().iter().all(|one| one.name != old.name)
    };
    let is_new = !mount.read_only && spec.volumes().iter().all(|old| old.name != mount.name);
    let index = spec.volumes().iter().position(is_left).filter(|_| is_new)?;

    let follows = current.template.main.mounts.has_source(mount);
    let Mounts { volumes, files, .. } = &mut spec.template.main.mounts;
    let old = volumes.remove(index);
    files.retain(|file| follows || file.path != mount.path);
    spec.volume_sizes.remove(&old.name);
    Some(VolumeMount { on_new_image: if follows { old.on_new_image } else { mount.on_new_image }, ..mount.clone() })
}

/// Returns whether the earlier revision has only a copy of the volume's folder, as a mount or in its image.
fn replaces_copy(current: &AppSpec, mount: &VolumeMount, spec: &AppSpec) -> bool {
    let follows = is_for_folder(current, mount) && current.template.main.mounts.has_source(mount);
    let has_copy = spec.template.main.mounts.files.iter().any(|file| file.path == mount.path && file.entries.is_some())
        || was_built_in(spec, current, &mount.path)
        || mount.on_new_image == OnNewImage::Update;
    follows && has_copy && can_add(mount, spec)
}

/// Returns the mount that keeps a volume which has got data at a path where the earlier revision mounts nothing.
///
/// A volume that only a failed revision has had may be the cause of that failure.
fn added_since(view: &ClusterView<'_>, app: &App, mount: &VolumeMount, spec: &AppSpec) -> Option<VolumeMount> {
    let works = |old: &Revision| {
        old.proven || view.replicas_of(app.id).any(|(_, one)| one.observed.ready && old.runs_like(one.revision))
    };
    let has_used_it = |old: &&Revision| works(old) && old.spec.volumes().iter().any(|one| one.name == mount.name);
    let has_data = !mount.read_only && app.history().iter().any(has_used_it);
    if !has_data || has_mount_at(spec, &mount.path) || spec.job().is_some() || !can_add(mount, spec) {
        return None;
    }
    let present = &app.current.spec.template.main.mounts;
    if !present.has_source(mount) || is_part_of_folder(mount, spec) {
        return Some(mount.clone());
    }
    // The earlier revision has the image's files there, so those become the source. Another app would get them too.
    let is_around = |outer: &VolumeMount| outer.path != mount.path && is_within(&mount.path, &outer.path);
    let has_files_of_image = !spec.template.main.mounts.covers(&mount.path) && !present.volumes.iter().any(is_around);
    (has_files_of_image && !mount.shared).then(|| VolumeMount {
        on_new_image: OnNewImage::Update,
        tracked: true,
        gitignore: Vec::new(),
        checkout: String::new(),
        ..mount.clone()
    })
}

/// Returns whether the spec mounts the folder around this one. The files of that part have moved to a volume of its own.
fn is_part_of_folder(mount: &VolumeMount, spec: &AppSpec) -> bool {
    spec.volumes().iter().any(|outer| is_subfolder(spec, mount, outer))
}

/// Returns a notice for each volume that `restored` has in addition to those that its revision was applied with.
pub(super) fn describe_kept(app: &App, target: &Revision, restored: &AppSpec) -> Vec<String> {
    let earlier = target.as_applied();
    let kept = restored.volumes().iter().filter(|mount| earlier.volumes().iter().all(|old| old.path != mount.path));
    let describe = |mount @ VolumeMount { name, path, .. }: &VolumeMount| {
        let kept = format!("volume {name} stays at {path} with what the app has written there");
        // Only the volume of a build context has taken over the service's own files.
        let is_of_folder = |one: &VolumeMount| one.name == *name && one.on_new_image != OnNewImage::Update;
        let hides_files = earlier.layer_spec().is_some()
            && mount.on_new_image == OnNewImage::Update
            && app.current.spec.volumes().iter().any(is_of_folder);
        match hides_files {
            true => {
                format!("{kept} since that mount was added. For what it had there before, apply the file without it")
            }
            false => kept,
        }
    };
    kept.map(describe).collect()
}

fn can_add(mount: &VolumeMount, spec: &AppSpec) -> bool {
    spec.most_replicas() <= 1 && spec.volumes().iter().all(|other| other.path != mount.path && other.name != mount.name)
}

/// Gives an earlier revision the volumes that an `apply` of its file would: those added since, and those for `folders`.
///
/// A rollback keeps the number of replicas, so what was disposable only for the sake of several is not any more.
fn keep_image_volumes(
    view: &ClusterView<'_>,
    app: &App,
    spec: &mut AppSpec,
    folders: &[String],
) -> Result<Option<KeptFiles>, Refusal> {
    let current = &app.current.spec;
    let had_several = spec.most_replicas() > 1;
    let mut restored = app.with_wanted(spec.clone());
    let has_one = restored.most_replicas() <= 1;
    if !has_one && may_have_one(app) && !undeclared(current, folders).is_empty() {
        // This stored app gets its volume when it is back at one replica.
        return Ok(None);
    }
    let added = |path: &String| current.volumes().iter().any(|one| one.path == *path && is_for_image(current, one));
    let (names, missing) = (names_of_stored(spec), undeclared(spec, folders));
    let mut kept = None;
    if !has_one && spec.job().is_none() {
        spec.disposable.extend(missing.iter().filter(|path| !added(path)).cloned());
    }
    if !had_several {
        kept = complete(view, spec, folders, names.as_ref())?;
    } else if has_one && (restored.disposable.iter().any(added) || !missing.is_empty()) {
        restored.disposable.retain(|path| !added(path));
        kept = complete(view, &mut restored, folders, names.as_ref())?;
        *spec = restored;
    }
    Ok(kept)
}
