//! Proposes the records that follow a restored backup.

use std::collections::BTreeSet;

use bellows_types::volume::{HeldVolume, VolumeFileState};
use bellows_types::{Millis, NodeId};

use crate::context::{ClusterView, LeaderContext};
use crate::model::access::AccessChange;
use crate::model::command::{Change, NodeState};
use crate::model::revocations::RevocationStep;

/// Time for a commit to arrive before its proposal is repeated.
const REPEAT_AFTER: Millis = Millis(1_000);

/// Ends the drains of the restored state first. They may have been cancelled since, and their deadlines would stop replicas at once.
pub fn skip_ids(ctx: &mut LeaderContext<'_>) {
    let model = ctx.model;
    // An agent whose server still shuts down repeats its notice.
    let shutting_down = model.nodes.values().filter(|node| node.shutdown.is_some());
    let shutdowns = shutting_down.map(|node| Change::SetShutdown { node: node.id, at: None });
    let drained = model.nodes.values().filter(|node| matches!(node.declared_state(), NodeState::Draining { .. }));
    let ends = shutdowns.chain(drained.map(|node| {
        let state = if model.is_drained_by_pool(node.id) { NodeState::Active } else { NodeState::Cordoned };
        Change::SetNodeState { node: node.id, state }
    }));
    // The leader takes no request before the skip, so users and tokens are never accepted in between.
    let suspends = !model.access.accounts.is_empty();
    let wait = suspends.then(|| Change::Access(Box::new(AccessChange::Revocations(RevocationStep::Await))));
    propose(ctx, ends.chain(wait).chain([Change::SkipIds { incarnation: model.incarnation }]));
}

/// Returns whether [`skip_ids`] has yet to end a drain. No app is planned until then.
pub fn has_outdated_drain(view: &ClusterView<'_>) -> bool {
    view.waits_for_id_skip() && view.model.draining_nodes().next().is_some()
}

/// Keeps `Model::awaited_nodes` up to date. A node with newer data is awaited until an operator has decided about that data, so that the
/// next leader waits for it too. That includes a server that has joined again.
pub fn record_awaited_nodes(ctx: &mut LeaderContext<'_>) {
    let (view, awaited) = (ctx.view(), &ctx.model.awaited_nodes);
    if view.model.ids_skipped_for == 0 {
        return;
    }
    let files = view.state.volumes.all_files();
    let holders: BTreeSet<NodeId> = files.filter(|(_, file)| is_newer(&view, file)).map(|(node, _)| node).collect();
    let added: Vec<NodeId> = holders.difference(awaited).copied().collect();
    let removed: Vec<NodeId> = awaited.difference(&holders).copied().filter(|node| !view.is_unheard(*node)).collect();
    if !added.is_empty() || !removed.is_empty() {
        propose(ctx, [Change::AwaitNodes { added, removed }]);
    }
}

fn is_newer(view: &ClusterView<'_>, file: &HeldVolume) -> bool {
    let record = view.model.volumes.get(&file.label.key);
    file.state == VolumeFileState::Active && record.is_some_and(|record| record.generation < file.label.generation)
}

/// Does nothing while the previous proposal may still be on its way.
pub fn propose(ctx: &mut LeaderContext<'_>, changes: impl IntoIterator<Item = Change>) {
    if ctx.now >= ctx.state.restore_record_due {
        ctx.state.restore_record_due = ctx.now + REPEAT_AFTER;
        changes.into_iter().for_each(|change| ctx.propose(change));
    }
}
