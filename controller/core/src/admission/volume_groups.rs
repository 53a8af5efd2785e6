//! Apps that share volumes, directly or through other apps, run on one node and move together.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bellows_types::AppSpec;
use bellows_types::app::Scale;

use super::AdmittedApp;
use crate::context::ClusterView;
use crate::model::App;
use crate::model::volumes::volume_keys;

/// Returns the positions of the changed apps with volumes, in groups that need one node.
pub(super) fn of_changed(apps: &[AdmittedApp]) -> Vec<Vec<usize>> {
    let has_work = |index: &usize| apps[*index].changed && !apps[*index].spec.volumes().is_empty();
    let mut left: BTreeSet<usize> = (0..apps.len()).filter(has_work).collect();
    let mut users: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for index in &left {
        volume_keys(&apps[*index].spec).for_each(|key| users.entry(key).or_default().push(*index));
    }
    let mut groups = Vec::new();
    while let Some(first) = left.pop_first() {
        let mut group = Vec::new();
        let mut found = vec![first];
        while let Some(index) = found.pop() {
            let others = volume_keys(&apps[index].spec).filter_map(|key| users.remove(&key)).flatten();
            found.extend(others.filter(|other| left.remove(other)));
            group.push(index);
        }
        groups.push(group);
    }
    groups
}

/// Returns the apps that need the node of this volume.
pub(super) fn apps_around<'a>(view: &ClusterView<'a>, key: &str) -> Vec<&'a App> {
    let mut apps = BTreeMap::new();
    let mut seen = BTreeSet::from([key.to_owned()]);
    let mut keys = vec![key.to_owned()];
    while let Some(key) = keys.pop() {
        for app in view.volume_users(&key).filter(|app| app.run.is_none()) {
            apps.insert(app.id, app);
            keys.extend(app.volume_keys().filter(|other| seen.insert(other.clone())));
        }
    }
    apps.into_values().collect()
}

/// Returns a spec with one replica that needs of a node what these apps need together.
pub(super) fn as_one_app<'a>(view: &ClusterView<'_>, specs: &[&'a AppSpec]) -> Cow<'a, AppSpec> {
    if let [only] = specs {
        return Cow::Borrowed(only);
    }
    let mut all = AppSpec { scale: Scale::Fixed { replicas: 1 }, ..AppSpec::default() };
    let mut volumes = BTreeMap::new();
    for spec in specs {
        let running = view.model.app_named(spec).filter(|app| app.has_volumes()).map_or(0, |app| view.needed(app.id));
        all.tenant.clone_from(&spec.tenant);
        all.template.main.resources += spec.resources().times(running.max(1));
        all.constraints.extend_from_slice(&spec.constraints);
        for mount in spec.volumes() {
            let largest = all.volume_size(&mount.name).max(spec.volume_size(&mount.name));
            all.volume_sizes.insert(mount.name.clone(), largest);
            volumes.insert(&mount.name, mount);
        }
    }
    if let Some(narrowest) = specs.iter().min_by_key(|spec| spec.template.main.image_manifests.architectures().count())
    {
        all.template.main.image.clone_from(&narrowest.template.main.image);
        all.template.main.image_manifests.clone_from(&narrowest.template.main.image_manifests);
    }
    all.priority = specs.iter().map(|spec| spec.priority).min().unwrap_or_default();
    all.template.main.mounts.volumes = volumes.into_values().cloned().collect();
    Cow::Owned(all)
}
