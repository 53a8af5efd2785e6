//! What the agents were told about the tenants' quotas.

use std::sync::Arc;

use bellows_types::tenant_limits::TenantLimitsTable;
use serde::Serialize;

use crate::ids::NodeId;

#[derive(Clone, Debug, Default, Serialize)]
pub struct SentTenantLimits {
    /// Shared by the messages to all nodes.
    #[serde(skip)]
    pub table: Arc<TenantLimitsTable>,
    /// Cleared when a quota is set, and when a tenant has crossed its memory quota. Only then is the table built again.
    pub is_current: bool,
    /// Set at each tick. A tenant whose use hovers at its quota therefore causes at most one table for each tick.
    pub is_use_due: bool,
    /// Nodes that get the table at the end of this step.
    pub unsent: Vec<NodeId>,
}
