//! Gives the nodes the list of revocations, and takes from them what a restored state lacks.
//!
//! An agent reports its list before its hello. The leader replaces that list only after its entries are in the log.

use crate::context::{ClusterView, LeaderContext};
use crate::effect::Effect;
use crate::ids::{NodeId, SessionId};
use crate::model::access::AccessChange;
use crate::model::command::Change;
use crate::model::revocations::{Revocation, RevocationStep};
use crate::plan::restore;
use crate::state::revocations::NodeCopy;

/// Bounds the traffic of frequent revocations. 10,000 nodes have a new list after about half a minute.
const NODES_PER_TICK: usize = 32;

pub fn reported(ctx: &mut LeaderContext<'_>, from: (NodeId, SessionId), version: u64, entries: Vec<Revocation>) {
    let (node, session) = from;
    let is_current = has_session(&ctx.view(), node, session);
    let status = &mut ctx.state.revocations;
    for entry in entries.into_iter().filter(|entry| ctx.model.lacks_revocation(entry, ctx.now)) {
        if status.lacking.get(&entry.id).is_none_or(|other| entry.replaces(other)) {
            status.lacking.insert(entry.id.clone(), entry);
        }
    }
    if is_current {
        status.copies.insert(node, NodeCopy { session, version });
        status.distributed = 0;
    }
}

/// Forgets the entries that are in the log now, also those that the limit of the list has dropped again.
pub fn committed(ctx: &mut LeaderContext<'_>, change: &AccessChange) {
    let AccessChange::Revocations(RevocationStep::Repeat { revocations, .. }) = change else { return };
    let lacking = &mut ctx.state.revocations.lacking;
    for entry in revocations {
        if lacking.get(&entry.id) == Some(entry) {
            lacking.remove(&entry.id);
        }
    }
}

/// Runs at each tick.
pub fn advance(ctx: &mut LeaderContext<'_>) {
    let view = ctx.view();
    if view.waits_for_id_skip() {
        return;
    }
    let ends_wait = view.model.access.awaits_revocations && has_all_reports(&view);
    let lacking = &view.state.revocations.lacking;
    if lacking.is_empty() && !ends_wait {
        return distribute(ctx);
    }
    let step = RevocationStep::Repeat { revocations: lacking.values().cloned().collect(), ends_wait };
    restore::propose(ctx, [Change::Access(Box::new(AccessChange::Revocations(step)))]);
}

/// Returns whether a node from before the restore has reported, or none is left that could.
///
/// The other nodes get the usual time of a new leader, because the first one may have been down during a revocation.
fn has_all_reports(view: &ClusterView<'_>) -> bool {
    let model = view.model;
    // An adopted node joins after the restore, but is awaited until it has reported.
    let earlier =
        model.nodes.values().filter(|node| node.joined < model.restored_at || model.awaited_nodes.contains(&node.id));
    let mut earlier = earlier.peekable();
    if earlier.peek().is_none() {
        return view.now >= view.state.reports_due && view.state.unknown_nodes.is_empty();
    }
    !view.may_miss_replicas() && earlier.any(|node| view.state.node(node.id).is_some_and(|status| status.ever_heard))
}

/// Sends the list to the nodes with the oldest copies. Visits every node, but only after a change or a new session.
fn distribute(ctx: &mut LeaderContext<'_>) {
    let list = &ctx.model.access.revocations;
    if list.version == ctx.state.revocations.distributed || list.version == 0 {
        return;
    }
    let mut copies = std::mem::take(&mut ctx.state.revocations.copies);
    copies.retain(|node, copy| has_session(&ctx.view(), *node, copy.session));
    let mut outdated: Vec<_> = copies.iter_mut().filter(|(_, copy)| copy.version != list.version).collect();
    if outdated.len() <= NODES_PER_TICK {
        ctx.state.revocations.distributed = list.version;
    }

    outdated.sort_by_key(|(_, copy)| copy.version);
    let mut sessions = Vec::new();
    for (node, copy) in outdated.into_iter().take(NODES_PER_TICK) {
        copy.version = list.version;
        sessions.push((*node, copy.session));
    }
    ctx.state.revocations.copies = copies;
    if !sessions.is_empty() {
        ctx.effects.push(Effect::Revocations { sessions, list: list.clone() });
    }
}

fn has_session(view: &ClusterView<'_>, node: NodeId, session: SessionId) -> bool {
    view.state.node(node).and_then(|status| status.session.as_ref()).is_some_and(|open| open.id == session)
}
