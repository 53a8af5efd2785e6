//! Which nodes have which images.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use bellows_types::{AppSpec, Timestamp};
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

    /// Returns the nodes that have one of an image's manifests unpacked: `first` if it is one of them, those after it, and those before it.
    pub fn holders<'a>(
        &'a self,
        digests: impl Iterator<Item = &'a str> + Clone,
        first: NodeId,
    ) -> impl Iterator<Item = NodeId> {
        let sets = digests.filter_map(|digest| self.holders.get(digest));
        let own = sets.clone().any(|nodes| nodes.contains(&first)).then_some(first);
        let others = sets.flat_map(move |nodes| nodes.range((Excluded(first), Unbounded)).chain(nodes.range(..first)));
        own.into_iter().chain(others.copied())
    }

    /// Returns the progress or the error of a node's pull of the app's image or packed files.
    pub fn pull(&self, node: NodeId, spec: &AppSpec) -> Option<&String> {
        let pulls = &self.nodes.get(&node)?.report.pulls;
        spec.needed_manifests().find_map(|digest| pulls.get(digest))
    }
}
