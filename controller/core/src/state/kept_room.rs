//! Room that is kept for apps whose replicas are about to start. `placement::own_room` decides how much.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::{AppId, NodeId, Resources, Timestamp};
use serde::Serialize;

/// Replicas that an app is to have on a node again.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct KeptPlaces {
    /// Includes those that are there.
    pub replicas: u32,
    pub until: Timestamp,
    /// Of each replica. A larger revision gets more only with a volume for one writer, and if it fits.
    pub size: Resources,
}

/// The room of one app on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct KeptAmount {
    /// Includes what its replicas there reserve.
    pub total: Resources,
    /// The part that no replica reserves.
    pub lacking: Resources,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct KeptRoomTable {
    /// For replicas that have ended, and for those that rebalancing makes room for.
    pub places: BTreeMap<AppId, BTreeMap<NodeId, KeptPlaces>>,
    /// Apps with a volume that keep the room of a larger revision, until their release has worked or has been rolled back.
    pub shrinking: BTreeSet<AppId>,
    /// Apps whose volumes were being moved or restored at the last update.
    pub in_transfer: BTreeSet<AppId>,
    /// When all entries are computed again. Until then only those of apps that are planned are.
    pub refresh_at: Timestamp,
    by_node: BTreeMap<NodeId, BTreeMap<AppId, KeptAmount>>,
    by_app: BTreeMap<AppId, BTreeMap<NodeId, KeptAmount>>,
}

impl KeptRoomTable {
    pub fn on(&self, node: NodeId) -> impl Iterator<Item = (AppId, KeptAmount)> + '_ {
        self.by_node.get(&node).into_iter().flatten().map(|(app, amount)| (*app, *amount))
    }

    pub fn amount(&self, app: AppId, node: NodeId) -> Option<KeptAmount> {
        self.by_app.get(&app)?.get(&node).copied()
    }

    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.by_node.keys().copied()
    }

    /// Returns the apps that keep room, or may begin to.
    pub fn apps(&self) -> impl Iterator<Item = AppId> + '_ {
        self.by_app.keys().chain(self.places.keys()).chain(&self.shrinking).copied()
    }

    pub fn has_app(&self, app: AppId) -> bool {
        self.by_app.contains_key(&app) || self.places.contains_key(&app) || self.shrinking.contains(&app)
    }

    /// Replaces an app's entries. Returns the nodes on which the total has changed.
    pub fn set(&mut self, app: AppId, amounts: BTreeMap<NodeId, KeptAmount>) -> Vec<NodeId> {
        let before = self.by_app.remove(&app).unwrap_or_default();
        let mut changed: Vec<NodeId> = before.keys().copied().filter(|node| !amounts.contains_key(node)).collect();
        for node in &changed {
            let apps = self.by_node.entry(*node).or_default();
            apps.remove(&app);
            if apps.is_empty() {
                self.by_node.remove(node);
            }
        }
        for (node, amount) in &amounts {
            let earlier = self.by_node.entry(*node).or_default().insert(app, *amount);
            changed.extend(earlier.is_none_or(|earlier| earlier.total != amount.total).then_some(*node));
        }
        if !amounts.is_empty() {
            self.by_app.insert(app, amounts);
        }
        changed
    }
}
