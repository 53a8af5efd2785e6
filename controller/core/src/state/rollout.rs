//! Progress of replacing an app's outdated replicas.

use serde::Serialize;

use bellows_types::time::Timestamp;

#[derive(Clone, Copy, Debug, Serialize)]
pub struct RolloutProgress {
    /// Outdated replicas left.
    pub outdated: u32,
    /// Current replicas that are ready.
    pub ready: u32,
    /// When either last improved.
    pub since: Timestamp,
    /// An event said that it is stuck.
    pub reported: bool,
}
