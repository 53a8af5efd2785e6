//! Commands that take the servers of node pools from one phase to the next.

use std::collections::BTreeMap;

use super::Application;
use crate::effect::EventKind;
use crate::model::command::{NodeState, Outcome, Refusal};
use crate::model::pools::{PoolChange, PoolServer, PoolStep, ServerPhase};

impl Application<'_> {
    pub(super) fn change_pool(&mut self, PoolChange { key, step, why }: &PoolChange) -> Result<Outcome, Refusal> {
        let phase = self.model.pools.servers.get(key).map(|server| server.phase);
        let node = self.model.node_named(key).map(|node| (node.id, node.state));
        let (at, may_delete) = (self.command.at, !self.model.is_deletion_paused());
        let has_data = || node.is_some_and(|(id, _)| self.model.nodes_with_data().any(|other| other == id));
        let (code, what, outcome) = match (step, phase, node) {
            (PoolStep::Order { pool }, None, None) => {
                let server = PoolServer { pool: pool.clone(), phase: ServerPhase::Creating, ordered: at, since: at };
                self.model.pools.servers.insert(key.clone(), server);
                ("server_ordered", "is requested from the provider", Outcome::Done)
            }
            (&PoolStep::Drain { deadline }, Some(ServerPhase::Active), Some((id, NodeState::Active)))
                if may_delete && !has_data() =>
            {
                let outcome = self.set_node_state(id, NodeState::Draining { deadline })?;
                self.set_server_phase(key, ServerPhase::Draining);
                ("server_unneeded", "is drained", outcome)
            }
            (PoolStep::Keep, Some(ServerPhase::Draining), Some((id, _))) => {
                ("server_kept", "is kept", self.set_node_state(id, NodeState::Active)?)
            }
            (PoolStep::Delete { from }, Some(phase), _) if phase == *from && may_delete && !has_data() => {
                ("server_deleting", "is being deleted", self.begin_deletion(key)?)
            }
            (PoolStep::Forget, Some(ServerPhase::Deleting), _) => {
                self.model.pools.servers.remove(key);
                return Ok(Outcome::Done);
            }
            (PoolStep::Resume { adopted }, ..) => return Ok(self.resume_pools(adopted)),
            _ => return Ok(Outcome::Done),
        };
        self.audit(
            EventKind::NodeChanged,
            None,
            node.map(|(id, _)| id),
            code,
            format!("server {key} {what}, because {why}"),
        );
        Ok(outcome)
    }

    pub(super) fn set_server_phase(&mut self, key: &str, phase: ServerPhase) {
        if let Some(server) = self.model.pools.servers.get_mut(key).filter(|server| server.phase != phase) {
            (server.phase, server.since) = (phase, self.command.at);
        }
    }

    /// The node is removed in the same entry, so that nothing is placed on it any more.
    fn begin_deletion(&mut self, key: &str) -> Result<Outcome, Refusal> {
        self.set_server_phase(key, ServerPhase::Deleting);
        let Some(node) = self.model.node_names.get(key).copied() else { return Ok(Outcome::Done) };
        let record = self.model.pools.servers.remove_entry(key);
        let outcome = self.remove_node(node);
        self.model.pools.servers.extend(record);
        outcome
    }

    fn resume_pools(&mut self, adopted: &BTreeMap<String, String>) -> Outcome {
        if self.model.incarnation <= 1 {
            return Outcome::Done;
        }
        let (model, at) = (&mut *self.model, self.command.at);
        model.pools.resumed_for = model.incarnation;
        // Such a server may have joined after the backup, and may have data.
        model
            .pools
            .servers
            .retain(|_, server| server.phase != ServerPhase::Creating || server.ordered >= model.restored_at);
        for (key, pool) in adopted.iter().filter(|(key, _)| model.node_names.contains_key(*key)) {
            let server = PoolServer { pool: pool.clone(), phase: ServerPhase::Active, ordered: at, since: at };
            model.pools.servers.entry(key.clone()).or_insert(server);
        }
        self.audit(
            EventKind::ClusterChanged,
            None,
            None,
            "cluster_changed",
            "node pools may delete servers again".to_owned(),
        );
        Outcome::Done
    }
}
