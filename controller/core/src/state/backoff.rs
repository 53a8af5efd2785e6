//! Records of recent failures: per app, and for the cluster as a whole.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::ids::NodeId;
use bellows_types::time::Timestamp;

/// How long the replacements of crashed replicas wait.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CrashDelay {
    /// Crashes in a row.
    pub level: u32,
    pub last_crash: Timestamp,
    /// When each crashed replica may be replaced.
    pub retry_at: Vec<Timestamp>,
}

impl CrashDelay {
    /// Returns how many replacements have to wait, and drops those that are due.
    pub fn waiting(&mut self, now: Timestamp) -> u32 {
        self.retry_at.retain(|at| *at > now);
        u32::try_from(self.retry_at.len()).unwrap_or(u32::MAX)
    }

    pub fn next_retry(&self, now: Timestamp) -> Option<Timestamp> {
        self.retry_at.iter().copied().filter(|at| *at > now).min()
    }

    pub fn is_pending(&self, now: Timestamp) -> bool {
        self.next_retry(now).is_some()
    }
}

/// Recent crashes and rejected starts of one app.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CrashBackoff {
    pub delay: CrashDelay,
    /// Crashes per node, and until when they worsen its rank for this app.
    pub distrusted: BTreeMap<NodeId, (u32, Timestamp)>,
    /// Nodes that rejected a start for lack of room, and until when they are skipped.
    pub full: BTreeMap<NodeId, Timestamp>,
}

impl CrashBackoff {
    /// True when no node has to be skipped or ranked lower.
    pub fn is_clean(&self) -> bool {
        self.distrusted.is_empty() && self.full.is_empty()
    }

    pub fn distrust(&self, node: NodeId, now: Timestamp) -> u32 {
        self.distrusted.get(&node).filter(|(_, until)| now < *until).map_or(0, |(level, _)| *level)
    }

    pub fn is_full(&self, node: NodeId, now: Timestamp) -> bool {
        self.full.get(&node).is_some_and(|until| now < *until)
    }
}

/// Limits replacements while many nodes are silent: a network failure is then more likely than dead servers.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ReplacementRateLimiter {
    pub active_until: Timestamp,
    pub recent_losses: Vec<Timestamp>,
    /// The current second since 1970 ...
    pub second: u64,
    /// ... and the replacements granted in it.
    pub granted: u32,
}
