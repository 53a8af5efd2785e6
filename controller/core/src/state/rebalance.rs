//! What rebalancing remembers of nodes and apps. A new leader begins without it.

use std::collections::BTreeMap;

use bellows_types::{NodeId, Reason, ReplicaId, Timestamp};
use serde::Serialize;

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct NodeBalance {
    pub overloaded_since: Option<Timestamp>,
    /// Since when it has less than half the average reservation.
    pub underused_since: Option<Timestamp>,
    /// It has received a replica because it was underused, and gets more until it is at the average, or until this time.
    pub fills_until: Timestamp,
    /// It was overloaded, or a long search has found nothing for it. Until this time it gets replicas only for a spread.
    pub skipped_until: Timestamp,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct AppMoves {
    /// By the replica that ends.
    #[serde(serialize_with = "crate::pairs::serialize")]
    pub running: BTreeMap<ReplicaId, RunningMove>,
    /// A replacement has failed.
    pub paused_until: Timestamp,
}

#[derive(Clone, Debug, Serialize)]
pub struct RunningMove {
    pub replacement: ReplicaId,
    pub to: NodeId,
    pub reason: Reason,
    pub since: Timestamp,
    /// The app with a volume that gets the room.
    pub for_app: Option<bellows_types::AppId>,
}
