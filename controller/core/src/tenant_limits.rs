//! Tells the agents what the tenants' quotas mean for their nodes.

use std::sync::Arc;

use bellows_types::tenant_limits::{TenantLimits, TenantLimitsTable};

use crate::context::{ClusterView, LeaderContext};
use crate::effect::Effect;

impl ClusterView<'_> {
    /// Returns what agents enforce of a tenant's quota.
    pub fn tenant_limits(&self, tenant: &str) -> TenantLimits {
        let Some(quota) = self.model.access.quotas.get(tenant) else { return TenantLimits::default() };
        let used = self.state.quotas.of(tenant).all.memory();
        let memory = quota.memory;
        TenantLimits {
            memory,
            is_above_memory: memory.is_some_and(|memory| used > memory.0.into()),
            highest_priority: Some(quota.highest_priority()),
        }
    }
}

/// Sends the table to new sessions, and a changed one to all. Call it before the orders and allowances of a step are sent.
pub fn send(ctx: &mut LeaderContext<'_>) {
    if std::mem::take(&mut ctx.state.tenant_limits.is_use_due) {
        let changed = std::mem::take(&mut ctx.state.quotas.changed_memory);
        let is_known = |tenant: &String| ctx.view().tenant_limits(tenant) == ctx.state.tenant_limits.table.of(tenant);
        let are_known = changed.iter().all(is_known);
        ctx.state.tenant_limits.is_current &= are_known;
    }
    if !std::mem::replace(&mut ctx.state.tenant_limits.is_current, true) {
        let table = current_table(&ctx.view());
        if table != *ctx.state.tenant_limits.table {
            ctx.state.tenant_limits.table = Arc::new(table);
            ctx.state.tenant_limits.unsent = ctx.state.nodes().map(|(node, _)| node).collect();
        }
    }
    for node in std::mem::take(&mut ctx.state.tenant_limits.unsent) {
        if let Some(session) = ctx.state.node(node).and_then(|status| status.live_session()) {
            let table = ctx.state.tenant_limits.table.clone();
            ctx.effects.push(Effect::TenantLimits { node, session: session.id, table });
        }
    }
}

fn current_table(view: &ClusterView<'_>) -> TenantLimitsTable {
    let all = view.model.access.quotas.keys().map(|tenant| (tenant.clone(), view.tenant_limits(tenant)));
    TenantLimitsTable(all.filter(|(_, limits)| *limits != TenantLimits::default()).collect())
}
