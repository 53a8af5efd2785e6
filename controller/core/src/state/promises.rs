//! Which apps get the room of the replicas that are ending on each node.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::time::Timestamp;
use serde::Serialize;

use crate::ids::{AppId, NodeId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RoomPromise {
    pub app: AppId,
    /// How many of its replicas will fit on the node.
    pub replicas: u32,
    /// Working replicas end for it, which may take as long as their jobs.
    pub is_preemption: bool,
    /// The replicas that it waits for were retired by this time.
    pub retired_by: Timestamp,
    pub state: PromiseState,
    /// It stays set, so that repeated wakes do not keep the room unused for ever.
    pub first_too_small_at: Option<Timestamp>,
}

/// Apps that hold requests wait only behind `Coming`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum PromiseState {
    Coming,
    /// The ending replicas will free enough, but one of them has turned out to be at work.
    Delayed,
    /// They no longer free enough, for example because a wake has taken some of the room.
    TooSmall,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RoomPromises {
    /// In the order of their claims, the most urgent first.
    by_node: BTreeMap<NodeId, Vec<RoomPromise>>,
    /// No set is empty.
    nodes_by_app: BTreeMap<AppId, BTreeSet<NodeId>>,
}

impl RoomPromises {
    pub fn push(&mut self, node: NodeId, promise: RoomPromise) {
        self.by_node.entry(node).or_default().push(promise);
        self.nodes_by_app.entry(promise.app).or_default().insert(node);
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }

    pub fn retain_nodes(&mut self, mut keep: impl FnMut(NodeId, &[RoomPromise]) -> bool) {
        self.by_node.retain(|node, promises| keep(*node, promises));
        self.nodes_by_app.retain(|_, nodes| {
            nodes.retain(|node| self.by_node.contains_key(node));
            !nodes.is_empty()
        });
    }

    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.by_node.keys().copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &RoomPromise)> {
        self.by_node.iter().flat_map(|(node, promises)| promises.iter().map(|promise| (*node, promise)))
    }

    pub fn on(&self, node: NodeId) -> impl Iterator<Item = &RoomPromise> {
        self.by_node.get(&node).into_iter().flatten()
    }

    pub fn get(&self, node: NodeId, app: AppId) -> Option<&RoomPromise> {
        self.on(node).find(|promise| promise.app == app)
    }

    pub fn has_app(&self, app: AppId) -> bool {
        self.nodes_by_app.contains_key(&app)
    }

    pub fn of_app(&self, app: AppId) -> impl Iterator<Item = (NodeId, &RoomPromise)> {
        let nodes = self.nodes_by_app.get(&app).into_iter().flatten();
        nodes.filter_map(move |node| Some((*node, self.get(*node, app)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_app_loses_its_promises_with_their_nodes() {
        let mut promises = RoomPromises::default();
        for (node, app) in [(1, 1), (1, 2), (2, 2)] {
            let promise = RoomPromise {
                app: AppId(app),
                replicas: 1,
                is_preemption: false,
                retired_by: Timestamp::default(),
                state: PromiseState::Coming,
                first_too_small_at: None,
            };
            promises.push(NodeId(node), promise);
        }
        promises.retain_nodes(|node, _| node == NodeId(2));

        assert!(!promises.has_app(AppId(1)));
        assert_eq!(promises.of_app(AppId(2)).map(|(node, _)| node).collect::<Vec<_>>(), [NodeId(2)]);
    }
}
