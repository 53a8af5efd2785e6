//! What the callers of an app need from it. `autoscale::callers` computes it.

use std::collections::BTreeSet;

use bellows_types::AppId;
use serde::Serialize;

#[derive(Clone, Debug, Default, Serialize)]
pub struct CallerNeeds {
    /// The apps of its tenant that have demand and call it, directly or through others.
    pub in_use: BTreeSet<AppId>,
    /// The highest priority among its callers, with or without demand.
    pub priority: Option<i32>,
    /// A caller grows or waits for capacity, so the app must have a replica.
    pub requires_replica: bool,
}
