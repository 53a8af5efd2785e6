//! Proposes the records that follow a restored backup.

use std::collections::BTreeSet;

use bellows_types::volume::{HeldVolume, VolumeFileState};
use bellows_types::{Millis, NodeId};

use crate::context::{ClusterView, LeaderContext};
use crate::model::command::Change;

/// Time for a commit to arrive before its proposal is repeated.
const REPEAT_AFTER: Millis = Millis(1_000);

pub fn skip_ids(ctx: &mut LeaderContext<'_>) {
    propose(ctx, Change::SkipIds { incarnation: ctx.model.incarnation });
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
        propose(ctx, Change::AwaitNodes { added, removed });
    }
}

fn is_newer(view: &ClusterView<'_>, file: &HeldVolume) -> bool {
    let record = view.model.volumes.get(&file.label.key);
    file.state == VolumeFileState::Active && record.is_some_and(|record| record.generation < file.label.generation)
}

fn propose(ctx: &mut LeaderContext<'_>, change: Change) {
    if ctx.now >= ctx.state.restore_record_due {
        ctx.state.restore_record_due = ctx.now + REPEAT_AFTER;
        ctx.propose(change);
    }
}
