//! The moves of rebalancing, for `bellows rebalance`.

use bellows_types::{NodeId, Reason, ReplicaId};

use super::View;
use crate::plan::rebalance::all_moves;
use crate::state::replica::Replica;

#[derive(Clone, Debug)]
pub struct MoveRow {
    pub replica: ReplicaId,
    pub tenant: String,
    pub app: String,
    pub from: String,
    pub to: String,
    pub reason: Reason,
    pub is_started: bool,
}

impl View<'_> {
    /// Returns the moves under way, and then those that would follow.
    pub fn moves(&self) -> Vec<MoveRow> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let replicas = &cluster.state.replicas;
        let running = cluster.state.apps.values().flat_map(|status| &status.moves.running);
        let running =
            running.filter_map(|(id, one)| self.move_row(replicas.get(*id)?, one.to, one.reason.clone(), true));
        let planned = all_moves(cluster)
            .into_iter()
            .filter_map(|one| self.move_row(replicas.at(one.slot), one.to, one.reason, false));
        running.chain(planned).collect()
    }

    fn move_row(&self, replica: &Replica, to: NodeId, reason: Reason, is_started: bool) -> Option<MoveRow> {
        let spec = &self.model().apps.get(&replica.app)?.current.spec;
        let (from, to) = (self.node_name(replica.node), self.node_name(to));
        Some(MoveRow {
            replica: replica.id,
            tenant: spec.tenant.clone(),
            app: spec.name.clone(),
            from,
            to,
            reason,
            is_started,
        })
    }
}
