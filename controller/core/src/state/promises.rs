//! Which apps get the room of the replicas that are ending on each node.

use std::collections::BTreeMap;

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

/// The promises of a node are in the order of their claims, the most urgent first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RoomPromises(BTreeMap<NodeId, Vec<RoomPromise>>);

impl RoomPromises {
    pub fn push(&mut self, node: NodeId, promise: RoomPromise) {
        self.0.entry(node).or_default().push(promise);
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    pub fn retain_nodes(&mut self, mut keep: impl FnMut(NodeId, &[RoomPromise]) -> bool) {
        self.0.retain(|node, promises| keep(*node, promises));
    }

    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &RoomPromise)> {
        self.0.iter().flat_map(|(node, promises)| promises.iter().map(|promise| (*node, promise)))
    }

    pub fn on(&self, node: NodeId) -> impl Iterator<Item = &RoomPromise> {
        self.0.get(&node).into_iter().flatten()
    }

    pub fn get(&self, node: NodeId, app: AppId) -> Option<&RoomPromise> {
        self.on(node).find(|promise| promise.app == app)
    }
}
