//! Proposes the records that follow a restored backup.

use bellows_types::volume::VolumeFileState;
use bellows_types::{Millis, NodeId};

use crate::context::{ClusterView, LeaderContext};
use crate::model::command::Change;

/// Time for a commit to arrive before its proposal is repeated.
const REPEAT_AFTER: Millis = Millis(1_000);

pub fn skip_ids(ctx: &mut LeaderContext<'_>) {
    propose(ctx, Change::SkipIds { incarnation: ctx.model.incarnation });
}

/// Records the nodes that have reported since the restore. One with newer data stays unrecorded until an operator has decided about
/// that data, so that the next leader waits for it too.
pub fn record_reported_nodes(ctx: &mut LeaderContext<'_>) {
    let view = ctx.view();
    let is_reported = |node: &NodeId| !view.is_unheard(*node) && !has_newer_data(&view, *node);
    let nodes: Vec<NodeId> = view.model.unreported_nodes.iter().copied().filter(is_reported).collect();
    if !nodes.is_empty() {
        propose(ctx, Change::RecordReported { nodes });
    }
}

fn has_newer_data(view: &ClusterView<'_>, node: NodeId) -> bool {
    let files = view.state.volumes.disk(node).into_iter().flat_map(|disk| &disk.files);
    files.filter(|file| file.state == VolumeFileState::Active).any(|file| {
        view.model.volumes.get(&file.label.key).is_some_and(|record| record.generation < file.label.generation)
    })
}

fn propose(ctx: &mut LeaderContext<'_>, change: Change) {
    if ctx.now >= ctx.state.restore_record_due {
        ctx.state.restore_record_due = ctx.now + REPEAT_AFTER;
        ctx.propose(change);
    }
}
