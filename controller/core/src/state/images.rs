//! Which nodes have which images.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::Timestamp;
use serde::Serialize;

use crate::ids::{NodeId, SessionId};
use crate::input::ImageReport;

#[derive(Clone, Debug, Default, Serialize)]
pub struct ImageLocations {
    /// Connected nodes that report their images.
    pub nodes: BTreeMap<NodeId, NodeImageStatus>,
    holders: BTreeMap<String, BTreeSet<NodeId>>,
    pub prefetch_planned_at: Timestamp,
}

#[derive(Clone, Debug, Serialize)]
pub struct NodeImageStatus {
    pub session: SessionId,
    pub report: ImageReport,
    /// The list of images to keep that this session has received last.
    pub kept: Option<BTreeSet<String>>,
}

impl ImageLocations {
    pub fn update(&mut self, node: NodeId, session: SessionId, report: ImageReport) {
        let kept = self.remove(node).filter(|before| before.session == session).and_then(|before| before.kept);
        for digest in &report.ready {
            self.holders.entry(digest.clone()).or_default().insert(node);
        }
        self.nodes.insert(node, NodeImageStatus { session, report, kept });
    }

    pub fn remove(&mut self, node: NodeId) -> Option<NodeImageStatus> {
        let status = self.nodes.remove(&node)?;
        for digest in &status.report.ready {
            if self.holders.get_mut(digest).is_some_and(|nodes| nodes.remove(&node) && nodes.is_empty()) {
                self.holders.remove(digest);
            }
        }
        Some(status)
    }

    /// Returns the nodes that have an image unpacked, from `first` on and then those before it.
    pub fn holders(&self, digest: &str, first: NodeId) -> impl Iterator<Item = NodeId> {
        self.holders
            .get(digest)
            .into_iter()
            .flat_map(move |nodes| nodes.range(first..).chain(nodes.range(..first)))
            .copied()
    }

    pub fn pull(&self, node: NodeId, digest: &str) -> Option<&String> {
        self.nodes.get(&node)?.report.pulls.get(digest)
    }
}
