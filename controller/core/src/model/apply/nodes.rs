//! Commands that add, change and remove nodes.

use std::collections::BTreeMap;

use bellows_types::Timestamp;
use bellows_types::ports::NodePorts;

use super::{Application, forget_oldest, state_name};
use crate::effect::EventKind;
use crate::ids::NodeId;
use crate::limits::MAX_REMOVED_NODES;
use crate::model::command::{NodeState, Outcome, Refusal};
use crate::model::pools::ServerPhase;
use crate::model::shutdown::NodeShutdown;
use crate::model::{Node, RemovedNode};

impl Application<'_> {
    pub(super) fn join(
        &mut self,
        name: &str,
        machine: &str,
        labels: BTreeMap<String, String>,
    ) -> Result<Outcome, Refusal> {
        let known = self.model.node_names.get(name);
        if let Some(node) = known.and_then(|id| self.model.nodes.get_mut(id)) {
            if node.machine != machine {
                return Err(Refusal::NodeNameTaken { name: name.to_owned() });
            }
            node.labels = labels;
            return Ok(Outcome::Node { node: node.id });
        }
        if self.model.pools.servers.get(name).is_some_and(|server| server.phase == ServerPhase::Deleting) {
            return Err(Refusal::Conflict(format!(
                "its pool is deleting server {name}, so it cannot join; if it was too late, raise the pool's `join_timeout`"
            )));
        }
        self.model.last_node.0 += 1;
        self.return_unsaved_volumes(self.model.last_node, name);
        Ok(self.insert_node(self.model.last_node, name, machine, labels))
    }

    /// Gives a removed server that joins again the volumes that await the files of its replicas. It has no file to report.
    fn return_unsaved_volumes(&mut self, id: NodeId, name: &str) {
        let was_its_id = |node| self.model.removed.iter().any(|old| old.id == node && old.name == name);
        for key in self.model.unsaved_folders.keys() {
            if let Some(volume) = self.model.volumes.get_mut(key).filter(|volume| was_its_id(volume.node)) {
                volume.node = id;
            }
        }
    }

    pub(super) fn insert_node(
        &mut self,
        id: NodeId,
        name: &str,
        machine: &str,
        labels: BTreeMap<String, String>,
    ) -> Outcome {
        self.set_server_phase(name, ServerPhase::Active);
        let (name, machine) = (name.to_owned(), machine.to_owned());
        let text = format!("node {name} joined");
        let ports = NodePorts::default();
        let joined = self.command.at;
        let node = Node { id, name, machine, labels, state: NodeState::Active, joined, ports, shutdown: None };
        self.model.node_names.insert(node.name.clone(), id);
        self.model.nodes.insert(id, node);
        self.audit(EventKind::NodeChanged, None, Some(id), "joined", text);
        Outcome::Node { node: id }
    }

    pub(super) fn set_node_state(&mut self, id: NodeId, state: NodeState) -> Result<Outcome, Refusal> {
        let Some(node) = self.model.nodes.get_mut(&id) else {
            return Err(unknown_node(id));
        };
        let changed = node.declared_state() != state;
        node.declare_state(state);
        let name = node.name.clone();
        let text = match node.shutdown {
            Some(_) => format!("node {name} will be {} after the shutdown of its server", state_name(state)),
            None => format!("node {name} is now {}", state_name(state)),
        };
        // The pool must not end a drain that an operator has asked for.
        self.set_server_phase(&name, ServerPhase::Active);
        if changed {
            self.audit(EventKind::NodeChanged, None, Some(id), state_name(state), text);
        }
        Ok(Outcome::Node { node: id })
    }

    /// A repetition changes nothing, and a further notice can only bring the shutdown forward.
    pub(super) fn set_shutdown(&mut self, id: NodeId, at: Option<Timestamp>) -> Outcome {
        let (now, is_drained_by_pool) = (self.command.at, self.model.is_drained_by_pool(id));
        let Some(node) = self.model.nodes.get_mut(&id) else { return Outcome::Done };
        let (name, before) = (node.name.clone(), node.shutdown);
        let declared = if is_drained_by_pool { NodeState::Active } else { node.declared_state() };
        let (code, text) = match at {
            Some(at) if before.is_none_or(|before| at < before.at) => {
                let noticed = before.map_or(now, |before| before.noticed);
                node.shutdown = Some(NodeShutdown { at, noticed, declared });
                (
                    "shutdown_notice",
                    format!("node {name} is now draining, because its server shuts down in {}", at - now),
                )
            }
            None if before.is_some() => {
                node.shutdown = None;
                let state = state_name(declared);
                ("shutdown_ended", format!("node {name} is now {state}, because its shutdown is over or cancelled"))
            }
            _ => return Outcome::Done,
        };
        node.declare_state(declared);
        // The pool must not end this drain, even if it has begun it.
        self.set_server_phase(&name, ServerPhase::Active);
        self.audit(EventKind::NodeChanged, None, Some(id), code, text);
        Outcome::Node { node: id }
    }

    pub(super) fn record_ports(&mut self, nodes: &[NodeId], ports: &NodePorts) {
        for id in nodes {
            if let Some(node) = self.model.nodes.get_mut(id) {
                node.ports.clone_from(ports);
            }
        }
    }

    pub(super) fn remove_node(&mut self, id: NodeId) -> Result<Outcome, Refusal> {
        let Some(node) = self.model.nodes.remove(&id) else {
            return Err(unknown_node(id));
        };
        self.model.node_names.remove(&node.name);
        // The leader no longer knows whether the server has data, so its pool must not delete it.
        self.model.pools.servers.remove(&node.name);
        self.model.awaited_nodes.remove(&id);
        // These volumes have no data yet, so the next `apply` may choose another node.
        let unsaved = &self.model.unsaved_folders;
        self.model.volumes.retain(|key, volume| volume.node != id || volume.is_created() || unsaved.contains_key(key));
        self.model.replaced.retain(|file, _| file.node != id);
        self.record_removal(id, node.name);
        Ok(Outcome::Node { node: id })
    }

    pub(super) fn record_removal(&mut self, id: NodeId, name: String) {
        self.audit(EventKind::NodeChanged, None, Some(id), "removed", format!("node {name} removed"));
        let (at, by) = (self.command.at, self.command.by.clone());
        self.model.removed.push(RemovedNode { id, name, at, by });
        forget_oldest(&mut self.model.removed, MAX_REMOVED_NODES);
    }
}

fn unknown_node(id: NodeId) -> Refusal {
    Refusal::UnknownNode { name: id.to_string(), nearest: None }
}
