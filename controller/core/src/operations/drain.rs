//! Moves the volumes of a draining node away, one app at a time, so that only one app is stopped at a time.

use bellows_types::{NodeId, OperationId};

use super::Next;
use crate::admission::transfers::plan_move;
use crate::context::ClusterView;
use crate::model::command::{Change, NodeState, OperationStart};
use crate::model::operations::OperationPhase;

pub(super) fn next(view: &ClusterView<'_>, id: OperationId, node: NodeId) -> Next {
    let name = view.node_name(node);
    if !view.model.nodes.get(&node).is_some_and(|known| matches!(known.declared_state(), NodeState::Draining { .. })) {
        return Next::Enter(OperationPhase::Cancelled);
    }
    let left = view.model.volumes_on(node).count();
    let own = view.model.operations.values().find(|running| running.parent == Some(id));
    let mut keys = view.model.volumes_on(node).peekable();
    let other = keys.peek().and_then(|key| view.model.operation_on(key));
    if let Some(running) = own.or(other) {
        return Next::Wait(format!("{left} volumes are on {name}; {} runs", running.describe(view.model)));
    }
    let Some(key) = keys.next() else { return Next::Enter(OperationPhase::Succeeded) };
    match plan_move(view, key, None) {
        Ok(Some(start)) => {
            Next::Propose(vec![Change::StartOperation(Box::new(OperationStart { parent: Some(id), ..start }))])
        }
        Ok(None) => Next::Fail(format!("no other node can take volume {key}")),
        // Nodes that are only silent may be back in a moment, for example after an election.
        Err(refusal) if view.state.nodes().any(|(node, _)| !view.is_connected(node) && !view.is_gone(node)) => {
            Next::Wait(refusal.to_string())
        }
        Err(refusal) => Next::Fail(refusal.to_string()),
    }
}
