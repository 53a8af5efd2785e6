//! What the callers of an app need from it. `autoscale::callers` computes it.

use serde::Serialize;

#[derive(Clone, Debug, Default, Serialize)]
pub struct CallerNeeds {
    /// The highest priority among the apps that call it, directly or through others, with or without demand.
    pub priority: Option<i32>,
    /// A caller grows or waits for capacity, so the app must have a replica.
    pub requires_replica: bool,
}
