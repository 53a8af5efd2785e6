//! Keeps a change of a service's bind mounts from hiding what it has written. Each folder is a volume of its own here,
//! whereas under Docker all of them show the project's one tree.

use std::collections::BTreeSet;

use bellows_types::AppSpec;
use bellows_types::app::files::is_placeholder;
use bellows_types::app::mounts::{FileMount, Mounts, OnConflict, OnNewImage, VolumeMount, is_within};
use bellows_types::app::names::is_volume_of_folder;

use super::image_volumes::{is_for_image, node_flag};
use super::nested_volumes::may_have_data;
use super::subfolders::start_of_inner_names;
use crate::context::ClusterView;
use crate::model::Model;
use crate::model::volumes::{key_in_command, volume_keys};

/// Returns why the service cannot go from `before` to `spec`. `wanted` has the volumes that the project goes on using.
pub(super) fn hidden_files(
    model: &Model,
    before: &AppSpec,
    spec: &AppSpec,
    wanted: &BTreeSet<String>,
) -> Option<String> {
    let has_data = |(_, old): &(String, &VolumeMount)| is_for_folder(before, old) && may_have_data(model, before, old);
    replaced_volume(before, spec).or_else(|| {
        let mut left =
            volume_keys(before).zip(before.volumes()).filter(has_data).filter(|(key, _)| !wanted.contains(key));
        left.find_map(|(key, old)| renamed_folder(model, spec, &key, old))
    })
}

/// As [`hidden_files`], for a new service and one that is removed. Only a mount at the same path shows that it was renamed.
pub(super) fn hidden_by_successor(
    model: &Model,
    old: &AppSpec,
    spec: &AppSpec,
    wanted: &BTreeSet<String>,
) -> Option<String> {
    let at_same_paths = old
        .clone()
        .with_template(|template| template.main.mounts.volumes.retain(|mount| has_mount_at(spec, &mount.path)));
    replaced_volume(old, spec).or_else(|| hidden_files(model, &at_same_paths, spec, wanted))
}

/// Keeps `on_conflict` from starting a rollout by itself, because one `apply` sets it for all volumes and the next for none.
///
/// The same holds for what git knows, which a commit changes. For a revision that has not started yet, a choice
/// does count, and so does a repository that the last `apply` lacked.
pub(super) fn keep_conflict_choices(view: &ClusterView<'_>, spec: &mut AppSpec) {
    let Some(app) = view.model.app_named(spec).filter(|_| spec.template.main.mounts.has_any_source()) else { return };
    let has_choice = spec.volumes().iter().any(|mount| mount.on_conflict != OnConflict::Stop);
    let mut pairs = spec.volumes().iter().zip(app.current.spec.volumes());
    let has_repository = pairs.any(|(mount, before)| mount.tracked && !before.tracked);
    let has_started =
        view.replicas_of(app.id).any(|(_, one)| one.observed.ready && app.current.runs_like(one.revision));
    if (has_choice || has_repository) && app.has_untried_source(app.current.number) && !has_started {
        return;
    }
    let mut unchanged = spec.clone();
    for (mount, before) in unchanged.template.main.mounts.volumes.iter_mut().zip(app.current.spec.volumes()) {
        mount.on_conflict = before.on_conflict;
        mount.gitignore.clone_from(&before.gitignore);
        mount.tracked = before.tracked;
        mount.checkout.clone_from(&before.checkout);
    }
    if unchanged.runs_same(&app.current.spec) {
        *spec = unchanged;
    }
}

fn is_empty(file: &FileMount) -> bool {
    let entries = file.entries.as_ref().filter(|_| file.packed.is_none());
    entries.is_some_and(|all| all.iter().all(|entry| is_placeholder(&entry.path)))
}

/// Removes the empty source of a volume, unless it has to delete the files of an earlier source. It would start a rollout.
pub(super) fn drop_unneeded_sources(model: &Model, spec: &mut AppSpec) {
    let before = model.spec_before(spec).map(|before| &before.template.main.mounts.files);
    let Mounts { files, volumes, .. } = &mut spec.template.main.mounts;
    for volume in volumes {
        let is_unneeded = |file: &mut FileMount| {
            file.path == volume.path && is_empty(file) && before.into_iter().flatten().all(|old| old.path != file.path)
        };
        if files.extract_if(.., is_unneeded).count() > 0 {
            volume.gitignore.clear();
            volume.tracked = false;
            volume.checkout.clear();
            volume.on_conflict = OnConflict::Stop;
        }
    }
}

pub(super) fn has_mount_at(spec: &AppSpec, path: &str) -> bool {
    spec.template.main.mounts.paths().iter().any(|(_, mounted)| *mounted == path)
}

pub(super) fn is_for_folder(spec: &AppSpec, mount: &VolumeMount) -> bool {
    spec.template.project.as_ref().is_some_and(|project| is_volume_of_folder(project, &mount.name))
}

fn replaced_volume(before: &AppSpec, spec: &AppSpec) -> Option<String> {
    // Only a new mount, which its author has chosen, replaces the volume for a `VOLUME`.
    let mut writable = before.volumes().iter().filter(|mount| !mount.read_only && !is_for_image(before, mount));
    let has_files =
        |spec: &AppSpec, path: &String| spec.template.main.mounts.files.iter().any(|file| file.path == *path);
    // If it had these files before, its author chooses the copy by `:ro`, but not by `x-bellows` or several replicas.
    let leaves_docker =
        before.template.like_docker.is_some() && (spec.template.like_docker.is_none() || spec.most_replicas() > 1);
    let mount = writable.find(|mount| {
        let is_copy = has_files(spec, &mount.path)
            && (leaves_docker || (is_for_folder(before, mount) && !has_files(before, &mount.path)));
        // The copy of a build context is in the image.
        (is_copy || (leaves_docker && mount.on_new_image == OnNewImage::Update))
            && spec.volumes().iter().all(|kept| kept.path != mount.path)
    })?;
    let remedy = match leaves_docker {
        true if spec.most_replicas() > 1 => {
            "Keep one replica to keep the volume, or first apply one with `:ro` on this mount"
        }
        true => {
            "Add `like_docker: {}` under `x-bellows` to keep the volume, or first apply the app with `:ro` on this mount"
        }
        false => "Move those files away to keep the volume, or first apply the app without this mount",
    };
    Some(format!(
        "{} has the data of volume {}, and would become a read-only copy of local files, or the image's folder. {remedy}",
        mount.path, mount.name
    ))
}

/// Finds a new volume in place of that of a bind mount. Under Docker, a renamed folder has what the service wrote there.
fn renamed_folder(model: &Model, spec: &AppSpec, old_key: &str, old: &VolumeMount) -> Option<String> {
    let mounts = || volume_keys(spec).zip(spec.volumes());
    // Its path may have been renamed with it.
    let is_unmounted = !has_mount_at(spec, &old.path);
    let is_new_folder = |(key, new): &(String, &VolumeMount)| {
        is_unmounted
            && !is_within(&new.path, &old.path)
            && !new.read_only
            && is_for_folder(spec, new)
            && !model.volumes.contains_key(key)
    };
    let (key, new) = mounts().find(|(_, new)| new.path == old.path).or_else(|| mounts().find(is_new_folder))?;
    let (name, path, node) = (&old.name, &old.path, node_flag(model, spec, old));
    let (from, to) = (key_in_command(old_key), key_in_command(&key));
    // The names do not tell `app/media` from `app-media`.
    let if_nested = if name.starts_with(&start_of_inner_names(new)) {
        format!("if that folder lies within the new one: mount it too, at its place in {}\n  otherwise, ", new.path)
    } else if new.name.starts_with(&start_of_inner_names(old)) {
        format!(
            "if the new folder lies within that one: run `bellows volume fill {to} {}:{path}/SUBFOLDER{node}`\n  otherwise, ",
            spec.name
        )
    } else {
        String::new()
    };
    (!model.volumes.contains_key(&key)).then(|| {
        format!(
            "what the service has written to {path} is in volume {name}, and the new volume {} would start without it.\n  \
             {if_nested}to take it along: stop the project, and run `bellows volume backup {from} {name}.zst` and \
             `bellows volume restore {to} {name}.zst --from {name}{node}`\n  \
             to start without it: run `bellows volume fill {to} FOLDER{node}` with an empty folder",
            new.name
        )
    })
}
