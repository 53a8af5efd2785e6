//! What this leader knows of the node pools beyond their records.

use std::collections::{BTreeMap, BTreeSet};

use crate::input::NodeFacts;
use bellows_types::pool::PoolSpec;
use bellows_types::{AppId, AppSpec, Millis, NodeId, Timestamp};
use serde::Serialize;

use crate::task::TaskId;

/// Until this leader has seen a server of the pool join. No server counts as late before this time.
const UNMEASURED_BOOT: Millis = Millis(180_000);
const MAX_DRAIN_DOUBLINGS: u32 = 6;
/// Only prevents an overflow.
const MAX_REPLACEMENT_DOUBLINGS: u32 = 30;
/// After this time the provider may have been corrected, and another server is tried.
const DELIVERY_COUNTS_FOR: Millis = Millis(3_600_000);
const FAILURE_COUNTS_FOR: Millis = Millis(3_600_000);

#[derive(Clone, Debug, Default, Serialize)]
pub struct PoolsStatus {
    /// In the order of the configuration.
    pub pools: Vec<PoolStatus>,
    /// By key.
    pub servers: BTreeMap<String, ServerProgress>,
    /// The next time to look at the servers, and for missing room.
    pub due: Timestamp,
    pub growth_due: Timestamp,
    pub shrinking_due: Timestamp,
    /// Counts the keys that this leader has made.
    pub last_key: u64,
    /// What the pools do for each app with unplaced replicas.
    pub notes: BTreeMap<AppId, String>,
    /// Apps whose requests are held until a server has booted for them, and when a server was last booting.
    pub held_apps: BTreeMap<AppId, Timestamp>,
    /// The servers that the pools expect to drain. New replicas avoid them.
    pub unneeded: BTreeMap<NodeId, UnneededKind>,
}

/// Why a server is expected to be drained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum UnneededKind {
    /// Its replicas fit on the other nodes.
    Now,
    /// They fit once the servers that are starting have joined.
    AfterBoot,
    /// They fit if the pools at these positions add a server each, which costs less.
    Replaceable(Vec<usize>),
    /// They fit, but one of them must not be moved at the moment.
    AfterWork,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct PoolStatus {
    pub spec: PoolSpec,
    /// The latest one that has succeeded.
    pub listing: Option<ServerListing>,
    /// Of the latest attempt.
    pub list_error: Option<String>,
    pub list_task: Option<TaskId>,
    pub list_began: Option<Timestamp>,
    /// Why the latest server did not join. `None` once another one has.
    pub failure: Option<String>,
    /// In a row.
    pub failures: u32,
    /// No server is ordered before this time.
    pub paused_until: Timestamp,
    /// From the order of the latest server until it joined.
    pub boot_time: Option<Millis>,
    /// Shows what the provider really delivers.
    pub latest_server: Option<DeliveredServer>,
    /// Entry `n` says since when more than `n` servers are unneeded. Which ones these are changes with each placement.
    pub unneeded_since: Vec<Timestamp>,
    /// Drains that were taken back since the last one that led to a deletion.
    pub cancelled_drains: u32,
    /// How often cheaper servers were ordered for this pool's servers, since the last drain that led to a deletion.
    pub replacement_attempts: u32,
}

#[derive(Clone, Debug, Serialize)]
pub struct DeliveredServer {
    pub key: String,
    pub facts: NodeFacts,
    pub joined: Timestamp,
}

#[derive(Clone, Debug, Serialize)]
pub struct ServerListing {
    pub keys: BTreeSet<String>,
    /// When the provider was started.
    pub began: Timestamp,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct ServerProgress {
    /// Position of its pool, if this leader has ordered it. No other leader creates it.
    pub ordered_for: Option<usize>,
    /// A step is proposed, and no other one follows before this time or its commit.
    pub proposed_until: Timestamp,
    pub has_create_begun: bool,
    pub has_delete_begun: bool,
    pub task: Option<TaskId>,
    /// When the latest call ended.
    pub call_ended: Option<Timestamp>,
    /// Of the latest call.
    pub error: Option<String>,
    /// The pool has counted its join, or its failure.
    pub is_counted: bool,
    /// Whether the latest list during which its node was connected had it. If not, a list that lacks it proves nothing.
    pub was_listed: Option<bool>,
    /// Since when its draining node has no replica.
    pub empty_since: Option<Timestamp>,
}

impl PoolsStatus {
    pub fn new(specs: &[PoolSpec]) -> Self {
        let pools = specs.iter().map(|spec| PoolStatus { spec: spec.clone(), ..PoolStatus::default() });
        Self { pools: pools.collect(), ..Self::default() }
    }

    pub fn position(&self, name: &str) -> Option<usize> {
        self.pools.iter().position(|pool| pool.spec.name == name)
    }

    pub fn note_committed(&mut self, key: &str) {
        self.due = Timestamp(0);
        if let Some(progress) = self.servers.get_mut(key) {
            progress.proposed_until = Timestamp(0);
        }
    }

    /// Returns whether a server waits for new servers to take its replicas.
    pub fn awaits_replacement(&self) -> bool {
        self.unneeded.values().any(|kind| *kind == UnneededKind::AfterBoot)
    }

    /// Returns how long an app's requests may wait for the server that is booting for it.
    pub fn wait_for_server(&self, app: AppId) -> Option<Millis> {
        self.pools.iter().map(|pool| pool.spec.join_timeout).max().filter(|_| self.held_apps.contains_key(&app))
    }

    /// Returns how long a server for this app may take. Zero if no pool has one.
    pub fn boot_time_for(&self, app: &AppSpec) -> Millis {
        let suited = self.pools.iter().filter(|pool| pool.spec.suits(app));
        suited.map(|pool| pool.boot_time.unwrap_or(UNMEASURED_BOOT)).max().unwrap_or_default()
    }
}

impl PoolStatus {
    /// The real placement may not fit where the planned one did. Each attempt restarts replicas, so attempts become rarer.
    pub fn wait_before_drain(&self) -> Millis {
        Millis(self.spec.unneeded_after.0 << self.cancelled_drains.min(MAX_DRAIN_DOUBLINGS))
    }

    /// Cheaper servers may turn out not to hold the replicas, and are then deleted again. So these attempts become rarer too.
    pub fn wait_before_replacement(&self) -> Millis {
        Millis(self.spec.unneeded_after.0 << self.replacement_attempts.min(MAX_REPLACEMENT_DOUBLINGS))
    }

    /// Returns the time from its order after which a server is late, and other pools are tried.
    pub fn late_after(&self) -> Millis {
        self.boot_time.map_or(UNMEASURED_BOOT, |took| (took + took).max(UNMEASURED_BOOT))
    }

    /// Other pools come first meanwhile. Its pause alone is shorter than the time that the next pool needs to fail.
    pub fn recent_failures(&self, now: Timestamp) -> u32 {
        if now < self.paused_until + FAILURE_COUNTS_FOR { self.failures } else { 0 }
    }

    /// Returns the latest failure while it still counts.
    pub fn recent_failure(&self, now: Timestamp) -> Option<&str> {
        self.failure.as_deref().filter(|_| self.recent_failures(now) > 0)
    }

    pub fn recent_server(&self, now: Timestamp) -> Option<&DeliveredServer> {
        self.latest_server.as_ref().filter(|server| now < server.joined + DELIVERY_COUNTS_FOR)
    }

    /// Returns the keys that the provider lists now. `None` while that is not known.
    pub fn current_listing(&self) -> Option<&ServerListing> {
        self.listing.as_ref().filter(|_| self.list_error.is_none())
    }

    /// Returns whether a listing that began after `since` lacks the key.
    pub fn lacks(&self, key: &str, since: Timestamp) -> bool {
        self.listing.as_ref().is_some_and(|listing| listing.began > since && !listing.keys.contains(key))
    }
}
