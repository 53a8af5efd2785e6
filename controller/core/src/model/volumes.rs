//! Volumes: where they are, and which app uses each. All volumes of an app are on one node.

use bellows_types::{AppSpec, Bytes, Fence, NodeId};
use serde::{Deserialize, Serialize};

use super::{App, Model, object_key, split_key, with_tenant_flag};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    pub node: NodeId,
    pub size: Bytes,
    /// This leader moves or restores it, and has stopped its app. The next leader starts the app again.
    pub paused_by: Option<Fence>,
}

impl Model {
    pub fn volumes_of(&self, spec: &AppSpec) -> impl Iterator<Item = (&String, &VolumeRecord)> {
        spec.mounts
            .volumes
            .iter()
            .filter_map(|mount| self.volumes.get_key_value(&object_key(&spec.tenant, &mount.name)))
    }

    pub fn volume_node(&self, spec: &AppSpec) -> Option<NodeId> {
        self.volumes_of(spec).next().map(|(_, volume)| volume.node)
    }

    pub fn volume_user(&self, key: &str) -> Option<&App> {
        let (tenant, name) = split_key(key);
        self.apps_of(tenant)
            .find(|app| app.active_specs().flat_map(|spec| &spec.mounts.volumes).any(|mount| mount.name == name))
    }

    /// Returns why an app cannot have its volumes.
    pub fn find_volume_conflict(&self, spec: &AppSpec) -> Option<String> {
        let node = self.volume_node(spec)?;
        spec.mounts.volumes.iter().enumerate().find_map(|(index, mount)| {
            let (key, name) = (object_key(&spec.tenant, &mount.name), &mount.name);
            if let Some(other) = self.volume_user(&key).map(|app| &app.current.spec.name).filter(|other| **other != spec.name) {
                return Some(format!("volumes[{index}].name: app {other} uses volume {name}; choose another name, or remove it from that app"));
            }
            let (other, node) = (self.node_name(self.volumes.get(&key).filter(|volume| volume.node != node)?.node), self.node_name(node));
            Some(format!("volumes[{index}].name: volume {name} is on {other}, the app's others are on {node}; run `bellows volume move {} {node}`", with_tenant_flag(&spec.tenant, name)))
        })
    }
}
