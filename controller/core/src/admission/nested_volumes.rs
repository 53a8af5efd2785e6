//! Keeps a new volume from hiding a part of another one. The controller cannot know which folders have files, so any may.

use bellows_types::AppSpec;
use bellows_types::app::mounts::{VolumeMount, is_within};

use super::image_volumes::{fill_command, node_flag};
use super::migrate::was_built_in;
use super::subfolders::is_subfolder;
use crate::model::command::Refusal;
use crate::model::volumes::volume_keys;
use crate::model::{Model, object_key};

/// Follows a refusal whose steps may need a running replica.
pub(super) const AFTER_REMOVAL: &str = "The service was removed. If a step needs it, first apply its earlier file. \
    If you no longer need that data, delete its volume with `bellows volume rm`";

/// Refuses a new volume that would start without what the app has written to its path in another volume.
pub(super) fn check(model: &Model, spec: &AppSpec) -> Result<(), Refusal> {
    let problem = problem_of_change(model, spec, |before| hidden_part(model, before, spec));
    problem.map_or(Ok(()), |problem| Err(Refusal::Conflict(problem)))
}

/// Returns what `find` says of the spec that this one replaces, with advice if that service was removed.
pub(super) fn problem_of_change(
    model: &Model,
    spec: &AppSpec,
    find: impl FnOnce(&AppSpec) -> Option<String>,
) -> Option<String> {
    let problem = find(model.spec_before(spec)?)?;
    Some(if model.app_named(spec).is_some() { problem } else { format!("{problem}\n  {AFTER_REMOVAL}") })
}

/// Returns whether the app may have written to the volume, or to the folder that it will be created with.
pub(super) fn may_have_data(model: &Model, spec: &AppSpec, mount: &VolumeMount) -> bool {
    let is_created = model.volumes.get(&object_key(&spec.tenant, &mount.name)).is_some_and(|one| one.is_created());
    !mount.read_only && (is_created || model.awaits_files(&spec.tenant, mount))
}

fn hidden_part(model: &Model, before: &AppSpec, spec: &AppSpec) -> Option<String> {
    volume_keys(spec).zip(spec.volumes()).filter(|(key, _)| !model.volumes.contains_key(key)).find_map(|(key, new)| {
        let VolumeMount { name, path, .. } = new;
        let around = before.volumes().iter().filter(|old| is_within(path, &old.path));
        let outer = around.max_by_key(|old| old.path.len())?;
        // An author who mounts other files wants those. Under Docker, the same folder would have what the service has written.
        let is_replaced = spec.template.main.mounts.has_source(new)
            && !is_subfolder(spec, new, outer)
            && !was_built_in(before, spec, path);
        (outer.path != *path && !is_replaced && may_have_data(model, before, outer)).then(|| {
            let sources = format!("{}:{path}", spec.name);
            format!(
                "volume {} keeps the files of {path} already, and the new volume {name} would hide them.\n  \
                 to keep them where they are: undo this change\n  \
                 to move them: make the app stop writing there, such as with its maintenance mode, run `{}`, and apply the file\n  \
                 to start empty: run that command with an empty local folder in place of {sources}",
                outer.name,
                fill_command(&key, &sources, spec.volume_size(name), &node_flag(model, spec, outer)),
            )
        })
    })
}
