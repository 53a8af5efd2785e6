//! Decides which volumes are saved together, and in which format.

use std::collections::BTreeSet;

use bellows_types::volume::VolumeLabel;
use bellows_types::{NodeId, feature_level};

use super::View;
use crate::admission::transfers::with_others_of_app;
use crate::context::ClusterView;
use crate::model::command::Refusal;

/// What an agent is asked to save at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeExport {
    pub node: NodeId,
    /// In the order of their keys.
    pub labels: Vec<VolumeLabel>,
    /// Version 0.4 cannot restore that format, so it is used only when there is no way back.
    pub is_sparse: bool,
}

impl ClusterView<'_> {
    /// Returns the first key of the volumes that a backup takes at one moment, or `None` for a volume that is saved alone.
    ///
    /// These are the volumes of its apps, and of all apps that share a volume with those. Apps whose volumes are on several nodes
    /// do not run, so each node's part can be saved alone.
    pub(super) fn backup_group(&self, key: &str) -> Option<String> {
        let node = self.model.volumes.get(key).filter(|record| record.is_created())?.node;
        if self.has_previous_agent(node) {
            return None;
        }
        let others = with_others_of_app(self, key).into_iter();
        let mut keys = others.filter(|(_, record)| record.node == node && record.is_created()).map(|(key, _)| key);
        keys.next().filter(|_| keys.next().is_some())
    }

    /// Returns whether a node runs version 0.4, which neither saves volumes together nor restores a sparse backup.
    pub fn has_previous_agent(&self, node: NodeId) -> bool {
        let status = self.state.node(node).filter(|status| status.ever_heard);
        status.is_some_and(|status| status.facts.feature_level < feature_level::LATEST)
    }
}

impl View<'_> {
    /// Refuses volumes that cannot be saved at one moment.
    pub fn plan_export(&self, keys: &BTreeSet<String>) -> Result<VolumeExport, Refusal> {
        let (mut nodes, mut labels) = (BTreeSet::new(), Vec::new());
        for key in keys {
            let record = self.model().volumes.get(key).ok_or_else(|| Refusal::unknown_volume(key))?;
            if let Some(problem) = self.cluster().and_then(|cluster| cluster.lost_data(key, record)) {
                return Err(Refusal::Conflict(problem));
            }
            self.cluster().map_or(Ok(()), |cluster| cluster.require_saved_files(key))?;
            nodes.insert(record.node);
            labels.push(record.label(key));
        }
        let node = nodes.pop_first().filter(|_| nodes.is_empty()).ok_or_else(|| {
            Refusal::Conflict(
                "only volumes of one node can be saved at one moment; check `bellows volume ls`".to_owned(),
            )
        })?;
        if labels.len() > 1 && self.cluster().is_some_and(|cluster| cluster.has_previous_agent(node)) {
            let name = self.node_name(node);
            return Err(Refusal::Conflict(format!(
                "{name} cannot save several volumes at one moment; upgrade its agent"
            )));
        }
        Ok(VolumeExport { node, labels, is_sparse: self.model().group.stores_new_data() })
    }
}
