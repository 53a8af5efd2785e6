//! Keeps the files of a subfolder in sight when it gets a volume of its own, or loses it.
//!
//! This goes by the volumes of the two folders, so it also holds if a service gets another name or path in the same step.

use std::collections::BTreeSet;

use bellows_types::app::mounts::{OnNewImage, VolumeMount, is_within};
use bellows_types::app::names::{dashed, shortened};
use bellows_types::{AppId, AppSpec, Timestamp};

use super::covered_files::{has_run, writes_to_layer};
use super::folder_volumes::{has_mount_at, is_for_folder};
use super::image_volumes::{fill_command, node_flag};
use super::nested_volumes::{AFTER_REMOVAL, may_have_data};
use crate::context::ClusterView;
use crate::model::volumes::key_in_command;
use crate::model::{App, Model, object_key};

/// A service that writes to a folder, or has done so until its removal.
struct FolderWriter<'a> {
    spec: &'a AppSpec,
    /// `None` after its removal.
    app: Option<&'a App>,
    mount: &'a VolumeMount,
}

/// Returns why the service cannot get its mounts.
///
/// `removed` are the apps that the request removes, and `wanted` has the volumes that the project goes on using.
pub(super) fn hidden_files(
    view: &ClusterView<'_>,
    spec: &AppSpec,
    removed: &BTreeSet<AppId>,
    wanted: &BTreeSet<String>,
) -> Option<String> {
    spec.volumes().iter().filter(|outer| is_for_folder(spec, outer)).find_map(|outer| {
        let writers = writers_of(view, spec, outer);
        let own = writers.iter().find(|writer| writer.spec.name == spec.name);
        let renamed = || writers.iter().find(|writer| writer.app.is_none_or(|app| removed.contains(&app.id)));
        let is_left = |inner: &VolumeMount| own.is_some() || !wanted.contains(&object_key(&spec.tenant, &inner.name));
        let merged = own.or_else(renamed).and_then(|writer| merged_folder(view.model, spec, outer, writer, is_left));
        let mut inner = spec.volumes().iter().filter(|inner| !inner.read_only && is_subfolder(spec, inner, outer));
        let problem =
            merged.or_else(|| inner.find_map(|inner| split_folder(view.model, spec, outer, inner, &writers)))?;
        Some(if writers.iter().all(|one| one.app.is_none()) {
            format!("{problem}\n  {AFTER_REMOVAL}")
        } else {
            problem
        })
    })
}

/// Returns whether `inner` has the folder that `outer` shows at the same path under Docker.
pub(super) fn is_subfolder(spec: &AppSpec, inner: &VolumeMount, outer: &VolumeMount) -> bool {
    let Some(path) = inner.path.strip_prefix(&outer.path).filter(|path| path.starts_with('/')) else { return false };
    is_for_folder(spec, outer) && inner.name == shortened(start_of_inner_names(outer) + &dashed(path))
}

/// Returns how the volumes of the folder's subfolders are named.
pub(super) fn start_of_inner_names(outer: &VolumeMount) -> String {
    let project = outer.name.strip_suffix("-dir").filter(|_| !outer.name.contains("--"));
    project.map_or_else(|| format!("{}-", outer.name), |project| format!("{project}--dir-"))
}

/// Returns where a mount of the folder at `other` shows what `outer` has at the path of `inner`.
fn same_place(inner: &VolumeMount, outer: &VolumeMount, other: &VolumeMount) -> String {
    inner.path.replacen(&outer.path, &other.path, 1)
}

/// Returns the apps that write to the folder, or else those that did, newest first.
fn writers_of<'a>(view: &ClusterView<'a>, spec: &AppSpec, folder: &'a VolumeMount) -> Vec<FolderWriter<'a>> {
    let (model, key) = (view.model, object_key(&spec.tenant, &folder.name));
    let as_writer = |spec: &'a AppSpec, app| {
        let mount =
            spec.volumes().iter().find(|mount| mount.name == folder.name && may_have_data(model, spec, mount))?;
        Some(FolderWriter { spec, app, mount })
    };
    let users = model.volume_users(&key).filter(|app| app.run.is_none());
    let mut writers: Vec<_> = users.filter_map(|app| as_writer(&app.current.spec, Some(app))).collect();
    // Only a service has a replica to copy from.
    writers.sort_by_key(|writer| writer.spec.job().is_some());

    // The volume of a build context takes over what the service has written to its own files.
    let is_taken_over =
        |app: &&App| folder.on_new_image == OnNewImage::Update && writes_to_layer(&app.current.spec, folder);
    let own = model.app_named(spec).filter(is_taken_over).filter(|app| has_run(view, app));
    writers.extend(own.map(|app| FolderWriter { spec: &app.current.spec, app: Some(app), mount: folder }));
    if writers.is_empty() {
        let removed = model.removed_services.iter().rev().filter(|old| old.tenant == spec.tenant);
        writers.extend(removed.filter_map(|old| as_writer(old, None)));
    }
    writers
}

/// Finds a subfolder that loses its own mount, and is then a part of the volume around it.
fn merged_folder(
    model: &Model,
    spec: &AppSpec,
    outer: &VolumeMount,
    writer: &FolderWriter<'_>,
    is_left: impl Fn(&VolumeMount) -> bool,
) -> Option<String> {
    let before = writer.spec;
    let old = before.volumes().iter().find(|old| {
        is_subfolder(before, old, writer.mount)
            && may_have_data(model, before, old)
            && is_left(old)
            && !has_mount_at(spec, &same_place(old, writer.mount, outer))
    })?;
    let VolumeMount { name, path, .. } = old;
    Some(format!(
        "what the service has written to {path} is in volume {name}, and volume {} lacks it.\n  \
         to keep it where it is: add a mount of that folder at {} to this service\n  \
         to take it along: run `bellows cp {}:{path} FOLDER` for a copy, apply the project once with such a mount and \
         `:ro`, apply it without the mount, copy the files back, and give them their owner again with `bellows exec`",
        outer.name,
        same_place(old, writer.mount, outer),
        before.name,
    ))
}

/// Finds a subfolder whose volume lacks what was written there through the folder around it.
fn split_folder(
    model: &Model,
    spec: &AppSpec,
    outer: &VolumeMount,
    inner: &VolumeMount,
    writers: &[FolderWriter<'_>],
) -> Option<String> {
    let (writer, key) = (writers.first()?, object_key(&spec.tenant, &inner.name));
    let is_apart = |one: &FolderWriter<'_>| {
        let path = same_place(inner, outer, one.mount);
        let is_between =
            |other: &str| other != one.mount.path && is_within(other, &one.mount.path) && is_within(&path, other);
        one.spec.template.main.mounts.paths().iter().any(|(_, other)| is_between(other))
    };
    let since = writer.app.map_or(Timestamp(0), |app| app.current.at);
    let exists = model.volumes.contains_key(&key);
    // A new volume takes over a part of the service's own files by itself.
    let is_taken_over = !exists && writer.spec.volumes().iter().all(|mount| mount.name != outer.name);
    if is_taken_over || writers.iter().any(is_apart) || (exists && model.was_filled_since(&key, since)) {
        return None;
    }

    let (name, path) = (&inner.name, same_place(inner, outer, writer.mount));
    let own = format!("{}:{path}", writer.spec.name);
    let mut others = model.volume_users(&key).map(|user| &user.current.spec).filter(|other| other.job().is_none());
    let theirs =
        others.find_map(|other| Some((&other.name, &other.volumes().iter().find(|one| one.name == *name)?.path)));
    let volume = key_in_command(&key);
    let with_empty_folder = format!("with an empty local folder in place of {own}");
    let (command, without_files) = match theirs {
        Some((other, at)) => {
            (format!("bellows volume fill {volume} {own} {other}:{at} --replace"), format!("without {own}"))
        }
        None if exists => (format!("bellows volume fill {volume} {own} --replace"), with_empty_folder),
        None => (fill_command(&key, &own, spec.volume_size(name), &node_flag(model, spec, outer)), with_empty_folder),
    };
    let earlier_files = (exists && theirs.is_none()).then(|| {
        format!("\n  if you need the earlier files of volume {name}: first save them with `bellows volume backup`")
    });
    Some(format!(
        "a subfolder has a mount of its own, whose volume {name} would hide what was written to {own}.\n  \
         to take the files along: let the services run but stop writing there, run `{command}`, and apply the file\n  \
         if there is no such folder yet: run that command {without_files}{}",
        earlier_files.unwrap_or_default(),
    ))
}
