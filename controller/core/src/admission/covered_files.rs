//! Keeps a new volume from hiding what a service has written to its own files at that path.
//!
//! A volume takes those files over by itself if one running service has some. Any other has to be filled first.

use std::collections::BTreeMap;

use bellows_types::AppSpec;
use bellows_types::app::mounts::{FileMount, OnNewImage, VolumeMount, is_within};
use bellows_types::image_name::BUILT_PREFIX;

use super::folder_volumes::is_for_folder;
use super::image_volumes::{as_running, fill_command, node_of_oldest_replica, overlaps};
use super::migrate::was_built_in;
use super::nested_volumes::may_have_data;
use crate::context::ClusterView;
use crate::model::command::Refusal;
use crate::model::volumes::volume_keys;
use crate::model::{App, with_tenant_flag};
use crate::own_layer::awaited_node;

/// Returns the new volumes of `spec`, by their keys, that belong where the service has so far written to its layer.
pub(super) fn covering_volumes<'s>(
    view: &ClusterView<'_>,
    app: &App,
    spec: &'s AppSpec,
) -> Vec<(String, &'s VolumeMount)> {
    let mounts = volume_keys(spec).zip(spec.volumes());
    let new: Vec<_> = mounts.filter(|(key, mount)| !mount.read_only && !view.model.volumes.contains_key(key)).collect();
    if new.is_empty() {
        return new;
    }
    let running = as_running(view.model, &app.serving().spec);
    let is_taken_over = |mount: &VolumeMount| {
        let source = spec.template.main.mounts.files.iter().find(|file| file.path == mount.path);
        // Version 0.4 has also left a large part of the build context to the image.
        let is_of_build =
            |file: &FileMount| file.packed.is_some() && running.template.main.image.starts_with(BUILT_PREFIX);
        // A bind mount of an empty folder has `copy: false` without its author's wish.
        let may_have_files = !mount.no_copy || is_for_folder(spec, mount);
        view.model.group.stores_new_data() && source.map_or(may_have_files, is_of_build)
    };
    // A part of the build context gets a volume of its own if another service mounts it.
    let is_in_context = |mount: &VolumeMount| {
        let is_around = |outer: &VolumeMount| is_of_image(&running, spec, outer) && is_within(&mount.path, &outer.path);
        is_for_folder(spec, mount) && spec.volumes().iter().any(is_around)
    };
    let is_written = |(_, mount): &(String, &VolumeMount)| {
        (is_of_image(&running, spec, mount) || is_in_context(mount) || is_taken_over(mount))
            && writes_to_layer(&running, mount)
    };
    new.into_iter().filter(is_written).collect()
}

/// Returns the volumes of `spec` that were filled with a folder of the service's image, and that it has yet to mount.
pub(super) fn filled_volumes<'s>(view: &ClusterView<'_>, running: &AppSpec, spec: &'s AppSpec) -> Vec<&'s VolumeMount> {
    let is_filled = |(key, mount): &(String, &VolumeMount)| {
        let exists = view.model.volumes.get(key).is_some_and(|record| record.is_created());
        exists && !mount.read_only && is_for_folder(spec, mount) && writes_to_layer(running, mount)
    };
    let filled: Vec<_> = volume_keys(spec).zip(spec.volumes()).filter(is_filled).map(|(_, mount)| mount).collect();
    let is_in_context = |mount: &&VolumeMount| {
        filled.iter().any(|outer| outer.on_new_image == OnNewImage::Update && is_within(&mount.path, &outer.path))
    };
    filled.iter().copied().filter(is_in_context).collect()
}

fn is_of_image(running: &AppSpec, spec: &AppSpec, mount: &VolumeMount) -> bool {
    mount.on_new_image == OnNewImage::Update || was_built_in(running, spec, &mount.path)
}

pub(super) fn writes_to_layer(running: &AppSpec, mount: &VolumeMount) -> bool {
    let has_one_set_of_files = running.layer_spec().is_some() || running.most_replicas() <= 1;
    has_one_set_of_files && running.job().is_none() && !running.declares_folder(&mount.path)
}

/// Returns whether the app has a replica or a stored layer.
pub(super) fn has_run(view: &ClusterView<'_>, app: &App) -> bool {
    view.replicas_of(app.id).next().is_some() || view.state.volumes.layers_of(app.id).next().is_some()
}

/// Refuses to move a volume if the same program would miss files: those of the volume, or those that it has written to
/// the new path all along, as after a mistyped path.
pub(super) fn check_moved(view: &ClusterView<'_>, spec: &AppSpec) -> Result<(), Refusal> {
    let Some(app) = view.model.app_named(spec).filter(|_| view.model.group.stores_new_data()) else { return Ok(()) };
    let running = as_running(view.model, &app.serving().spec);
    let is_new_path = |new: &VolumeMount| {
        let history = app.history();
        let mut earlier = history.iter().flat_map(|revision| revision.spec.volumes());
        earlier.all(|old| (&old.name, &old.path) != (&new.name, &new.path))
    };
    for new @ VolumeMount { name, path, .. } in spec.volumes().iter().filter(|new| !new.read_only) {
        let Some(old) = running.volumes().iter().find(|old| old.name == *name && is_new_path(new)) else { continue };
        if program_at(&app.serving().spec, path) != program_at(spec, path) {
            continue;
        }
        let earlier = &old.path;
        let has_own_data = may_have_data(view.model, spec, old) && !spec.template.main.mounts.has_source(new);
        if overlaps(earlier, path) && has_own_data {
            return Err(Refusal::Conflict(format!(
                "volume {name} has the files of {earlier}. At {path} they would be in other folders, and the service \
                 would not find them. Keep it at {earlier}; for a volume at {path}, add a second one"
            )));
        }
        if has_run(view, app) && !new.no_copy && writes_to_layer(&running, new) {
            return Err(Refusal::Conflict(format!(
                "volume {name} has the files of {earlier}, and would hide what the service has written to {path}.\n  \
                 if that path was a mistake: give the volume another name, and it takes over the files in {path}\n  \
                 to use volume {name} as it is: first apply the file without that mount",
            )));
        }
    }
    Ok(())
}

/// Returns what decides whether the service looks for its data at `path`. Most variables have nothing to do with that.
fn program_at(spec: &AppSpec, path: &str) -> AppSpec {
    spec.program().with_template(|template| template.main.env.retain(|_, value| value.contains(path)))
}

/// Refuses a new volume that cannot take the files over, because its service does not run with them, or several services have some.
pub(super) fn check(view: &ClusterView<'_>, specs: &[&AppSpec]) -> Result<(), Refusal> {
    let mut writers = BTreeMap::<String, Vec<_>>::new();
    for (app, spec) in specs.iter().filter_map(|spec| Some((view.model.app_named(spec)?, *spec))) {
        for (key, mount @ VolumeMount { name, path, .. }) in covering_volumes(view, app, spec) {
            let has_files = view.state.volumes.layers_of(app.id).next().is_some();
            let problem = match node_of_oldest_replica(view, app)? {
                _ if awaited_node(view, app.id, &app.serving().spec).is_some() => format!(
                    "the new volume {name} would hide what the service has written to {path}, because the node \
                     with its files is lost. Wait for that node, or give its files up with `bellows node rm`"
                ),
                // The agent keeps the files of whichever stops last.
                Some(_) if view.replicas_of(app.id).filter(|(_, one)| !one.was_never_ready()).count() > 1 => format!(
                    "the new volume {name} can get the files in {path} of only one replica, and the service has \
                     several now. Let its rollout end, or scale it to one, and apply the file again"
                ),
                Some(node) => {
                    writers.entry(key).or_default().push((spec, mount, node));
                    continue;
                }
                None if has_files => format!(
                    "the new volume {name} would hide what the service has written to {path}, unless it runs.\n  \
                     to take the files along: start it, with `bellows project start` or `bellows scale`, and apply the file again\n  \
                     to delete all its files outside volumes: run `bellows rm {}` first",
                    with_tenant_flag(&spec.tenant, &spec.name),
                ),
                None => continue,
            };
            return Err(Refusal::Conflict(problem).of_app(spec, specs.len()));
        }
    }

    let Some((key, writers)) = writers.into_iter().find(|(_, all)| all.len() > 1) else { return Ok(()) };
    let sources: Vec<_> = writers.iter().map(|(spec, mount, _)| format!("{}:{}", spec.name, mount.path)).collect();
    let (spec, mount, node) = writers[0];
    let node = view.node_name(view.model.volume_node(spec).unwrap_or(node));
    Err(Refusal::Conflict(format!(
        "the new volume {} would hide what the services have written to {}.\n  \
         if one of them only reads there: make its mount read-only, with `:ro` or `read_only`\n  \
         to take the files along: let them run but stop writing there, run `{}`, and apply the file\n  \
         to start without their files: run that command with an empty local folder in place of theirs",
        mount.name,
        mount.path,
        fill_command(&key, &sources.join(" "), spec.volume_size(&mount.name), &format!(" --node {node}")),
    )))
}
