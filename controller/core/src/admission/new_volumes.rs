//! Refuses or announces the new volumes of a request, as far as the files do not ask for them.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::mounts::VolumeMount;
use bellows_types::reason::count;
use bellows_types::{AppSpec, Bytes, NodeId};

use super::AdmittedApp;
use super::image_volumes::is_added;
use crate::context::ClusterView;
use crate::model::Model;
use crate::model::command::{KeptFiles, Refusal};
use crate::model::volumes::{key_in_command, volume_keys};
use crate::request::AppRequest;

const MAX_LISTED_VOLUMES: usize = 20;

/// Refuses to create a volume that the file only uses. Its data is elsewhere, or its name is mistyped.
pub(super) fn check_external(model: &Model, apps: &[AppRequest], names: &BTreeSet<String>) -> Result<(), Refusal> {
    let mut mounts = apps.iter().flat_map(|app| volume_keys(&app.spec).zip(app.spec.volumes()));
    let missing = mounts.find(|(key, mount)| names.contains(&mount.name) && !model.volumes.contains_key(key));
    let Some((key, _)) = missing else { return Ok(()) };
    Err(Refusal::Conflict(format!(
        "the external volume {key} does not exist in the cluster; create it with `bellows volume fill {} FOLDER`, \
         from Docker's files or from an empty folder",
        key_in_command(&key)
    )))
}

/// Adds the notices. `new` has the node of each new volume.
pub(super) fn describe(
    view: &ClusterView<'_>,
    apps: &mut [AdmittedApp],
    new: &BTreeMap<String, NodeId>,
    kept_files: &[KeptFiles],
) {
    describe_disk_space(view, apps, new);
    let filled: BTreeMap<_, _> = kept_files.iter().flat_map(|kept| &kept.volumes).collect();
    for AdmittedApp { spec, notices, .. } in apps {
        let taking_over =
            volume_keys(spec).zip(spec.volumes()).filter(|(key, mount)| !mount.read_only && filled.contains_key(key));
        notices.extend(taking_over.map(|(_, VolumeMount { name, path, .. })| {
            format!("the new volume {name} gets the files that the running replica has in {path}")
        }));
    }
}

/// Says in one notice what the volumes take that are derived from a Compose file or from an image.
fn describe_disk_space(view: &ClusterView<'_>, apps: &mut [AdmittedApp], new: &BTreeMap<String, NodeId>) {
    let is_derived = |spec: &AppSpec, mount| spec.template.project.is_some() || is_added(spec, mount);
    let mut volumes = BTreeMap::new();
    let mut first_user = None;
    for (index, AdmittedApp { spec, .. }) in apps.iter().enumerate() {
        for (key, mount) in volume_keys(spec).zip(spec.volumes()).filter(|(_, mount)| is_derived(spec, mount)) {
            let Some(node) = new.get(&key) else { continue };
            let size = spec.volume_size(&mount.name);
            let text = format!("{} ({size} at {} on {})", mount.name, mount.path, view.node_name(*node));
            volumes.entry(key).or_insert((size.0, text));
            first_user.get_or_insert(index);
        }
    }
    let Some(first_user) = first_user.map(|index| &mut apps[index]) else { return };

    let total = Bytes(volumes.values().fold(0, |sum, (size, _)| size.saturating_add(sum)));
    let mut listed: Vec<&str> = volumes.values().take(MAX_LISTED_VOLUMES).map(|(_, text)| &**text).collect();
    listed.extend((volumes.len() > listed.len()).then_some("and more"));
    let (cause, advice) = match first_user.spec.template.project {
        Some(_) => (
            "the project gets",
            "set `size` in the app file, or add `volumes: {NAME: {x-bellows: {size: 20Gi}}}` to the Compose file, without the project in NAME",
        ),
        None => ("the images' VOLUMEs get", "declare a volume with that name and path in `volumes`"),
    };
    first_user.notices.push(format!(
        "{cause} {} for {total} of disk space: {}. A volume ties its services to its node, and holds no more than its \
         size, which can grow later but not shrink. To choose a size, {advice}",
        count(volumes.len() as u64, "new volume", "new volumes"),
        listed.join(", "),
    ));
}
