//! The servers that node pools have ordered. Each is recorded before it is created, and until it is deleted.
//!
//! ```text
//! Creating ── joins ──▶ Active ◀──▶ Draining
//!     └────────────────────┴───────────┴──▶ Deleting ──▶ no record
//! ```

use std::collections::BTreeMap;

use bellows_types::{NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use super::{Model, Node};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolRecords {
    /// By key.
    pub servers: BTreeMap<String, PoolServer>,
    /// The incarnation in which an operator has last allowed deletions.
    pub resumed_for: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolServer {
    pub pool: String,
    pub phase: ServerPhase,
    pub ordered: Timestamp,
    /// When its phase began.
    pub since: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerPhase {
    Creating,
    Active,
    /// The pool has begun the drain of its node, and may end it.
    Draining,
    Deleting,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolChange {
    pub key: String,
    pub step: PoolStep,
    /// For the event.
    pub why: String,
}

/// A step that does not fit the server's phase any more changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolStep {
    Order {
        pool: String,
    },
    Drain {
        deadline: Timestamp,
    },
    Keep,
    Delete {
        from: ServerPhase,
    },
    Forget,
    /// Has no key. `adopted` holds the pool of each server that was ordered after the restored backup.
    Resume {
        adopted: BTreeMap<String, String>,
    },
}

impl Model {
    /// The records of a restored backup are outdated: a server that had not joined then may hold a volume now.
    pub fn is_deletion_paused(&self) -> bool {
        self.incarnation > self.pools.resumed_for.max(1)
    }

    pub fn node_named(&self, name: &str) -> Option<&Node> {
        self.nodes.get(self.node_names.get(name)?)
    }

    pub fn pool_server_of(&self, node: NodeId) -> Option<&PoolServer> {
        self.pools.servers.get(&self.nodes.get(&node)?.name)
    }

    pub fn is_drained_by_pool(&self, node: NodeId) -> bool {
        self.pool_server_of(node).is_some_and(|server| server.phase == ServerPhase::Draining)
    }

    /// Returns the nodes that have data of a volume, or are about to get some. A node may come twice.
    pub fn nodes_with_data(&self) -> impl Iterator<Item = NodeId> {
        let targets = self.operations.values().filter_map(|running| Some(running.transfer()?.to));
        self.volumes.values().map(|volume| volume.node).chain(self.replaced.keys().map(|file| file.node)).chain(targets)
    }
}
