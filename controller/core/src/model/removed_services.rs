//! Remembers where removed services had their volumes.
//!
//! An app or a project that is removed, edited and applied again is then checked like one that is only edited.

use bellows_types::AppSpec;
use bellows_types::app::mounts::{FileMount, VolumeMount};

use super::apply::forget_oldest;
use super::{Model, object_key};

const MAX_REMOVED_SERVICES: usize = 1_024;

impl Model {
    /// Returns the mounts of the removed service with this name, as far as their volumes exist.
    pub fn removed_service(&self, spec: &AppSpec) -> Option<&AppSpec> {
        self.removed_services.iter().find(|old| is_same_app(old, spec) && old.template.project == spec.template.project)
    }

    /// Returns what the spec replaces: the app's newest one, or else that of the removed service.
    pub fn spec_before(&self, spec: &AppSpec) -> Option<&AppSpec> {
        self.app_named(spec).map(|app| &*app.current.spec).or_else(|| self.removed_service(spec))
    }

    pub(super) fn remember_removed_service(&mut self, spec: &AppSpec) {
        if !self.group.stores_new_data() || spec.run_options().is_some() {
            return;
        }
        let mut kept = AppSpec { tenant: spec.tenant.clone(), name: spec.name.clone(), ..AppSpec::default() };
        kept.template.project.clone_from(&spec.template.project);
        kept.template.like_docker = spec.template.like_docker.as_ref().map(|_| Box::default());
        for mount in spec.volumes().iter().filter(|mount| !mount.read_only) {
            kept.add_volume(VolumeMount { gitignore: Vec::new(), ..mount.clone() }, spec.volume_size(&mount.name));
            let source = spec.template.main.mounts.files.iter().find(|file| file.path == mount.path);
            let without_content = |file: &FileMount| FileMount { path: file.path.clone(), ..FileMount::default() };
            kept.template.main.mounts.files.extend(source.map(without_content));
        }
        if !kept.volumes().is_empty() {
            self.removed_services.push(kept);
            forget_oldest(&mut self.removed_services, MAX_REMOVED_SERVICES);
        }
    }

    pub(super) fn forget_removed_service(&mut self, spec: &AppSpec) {
        self.removed_services.retain(|old| !is_same_app(old, spec));
    }

    pub(super) fn forget_mounts_of_volume(&mut self, key: &str) {
        self.removed_services.retain_mut(|AppSpec { tenant, template, volume_sizes, .. }| {
            template.main.mounts.volumes.retain(|mount| object_key(tenant, &mount.name) != key);
            volume_sizes.retain(|name, _| object_key(tenant, name) != key);
            !template.main.mounts.volumes.is_empty()
        });
    }
}

fn is_same_app(one: &AppSpec, other: &AppSpec) -> bool {
    (&one.tenant, &one.name) == (&other.tenant, &other.name)
}
