//! What the leader knows of the revocations that nodes keep.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::ids::{NodeId, SessionId};
use crate::model::revocations::Revocation;

#[derive(Clone, Debug, Default, Serialize)]
pub struct RevocationsStatus {
    /// Entries that nodes have reported and that are not in the log yet, by id.
    pub lacking: BTreeMap<String, Revocation>,
    /// Of the connected agents.
    pub copies: BTreeMap<NodeId, NodeCopy>,
    /// The version that all of `copies` are known to have, or 0.
    pub distributed: u64,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub struct NodeCopy {
    /// In which the agent has reported its list.
    pub session: SessionId,
    /// Of the list that it has reported or was sent.
    pub version: u64,
}
