//! Keeps the room that ending replicas free for the apps that wait for it.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::time::Timestamp;
use bellows_types::units::{Millis, Resources};

use super::own_room::{kept_on, reserved_by};
use super::succession::room_of_predecessor;
use crate::context::{ClusterView, LeaderContext, NODES_CONNECT_WITHIN};
use crate::ids::{AppId, NodeId, OrderSequence};
use crate::state::promises::{PromiseState, RoomPromise};
use crate::state::replica::{Retirement, RetirementCause};

/// A new leader knows within this time which app a preemption was for.
const PROMISED_AGAIN_WITHIN: Millis = Millis(5_000);
/// Enough for a few passes of `plan::reclaim`.
const TIME_TO_PROMISE: Millis = Millis(500);

/// Returns when a new leader has heard of all demand, and has had a few passes to promise room to it.
pub fn claims_known_at(view: &ClusterView<'_>) -> Timestamp {
    view.state.since + NODES_CONNECT_WITHIN + TIME_TO_PROMISE
}

/// Starts nothing on a node until its room is promised again. Promises end with their leader, or with the node's connection.
pub fn await_claims(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let until = claims_known_at(&ctx.view()).max(ctx.now + TIME_TO_PROMISE);
    ctx.state.awaiting_claims.insert(node, until);
}

pub fn end_waits_for_claims(ctx: &mut LeaderContext<'_>) {
    let (now, before) = (ctx.now, ctx.state.awaiting_claims.len());
    ctx.state.awaiting_claims.retain(|_, until| now < *until);
    ctx.state.room_freed |= ctx.state.awaiting_claims.len() < before;
}

/// Returns whether requests wait for a standby replica on the node. Its app is not unplaced while the agent tries the wake again.
pub fn awaits_wake(view: &ClusterView<'_>, node: NodeId, app: AppId) -> bool {
    let status = view.state.apps.get(&app).filter(|status| status.requests.held > 0);
    let ids = status.into_iter().flat_map(|status| &status.standby.replicas);
    ids.filter_map(|id| view.state.replicas.get(*id))
        .any(|one| one.node == node && !one.is_awake() && one.retirement.is_none())
}

/// Returns whether a node's room is kept for another app. Otherwise a small replica would start in the room of the first victim,
/// while the second one is still ending.
pub fn is_promised(view: &ClusterView<'_>, node: NodeId, app: AppId) -> bool {
    let resources = view.model.apps.get(&app).map(|declared| declared.serving().spec.resources).unwrap_or_default();
    apps_ahead(view, node, app).next().is_some() || takes_kept_room(view, node, kept_on(view, node, app), resources)
}

/// Returns the nodes on which `app` only has to leave room to apps that are stopped or whose promise is delayed, and no preemption is
/// under way. Each has the room that the app's victims must make up for.
pub fn nodes_with_kept_room(view: &ClusterView<'_>, app: AppId) -> BTreeMap<NodeId, Resources> {
    let has = |node, state| promises_ahead(view, node, app).any(|promise| promise.state == state);
    let delayed = view
        .state
        .promised
        .nodes()
        .filter(|node| has(*node, PromiseState::Delayed) && !has(*node, PromiseState::TooSmall));
    let promised = |node| {
        let sizes = promises_ahead(view, node, app)
            .filter(|promise| promise.state == PromiseState::Delayed)
            .filter_map(|promise| needs_of(view, promise));
        sizes.fold(Resources::default(), |sum, (count, size)| sum + size.times(count))
    };
    let delayed =
        delayed.map(|node| (node, (promised(node) - awaited_room(view, node, app)) + kept_on(view, node, app)));
    let kept = nodes_kept_for_others(view, app).map(|node| (node, kept_on(view, node, app)));
    kept.chain(delayed).filter(|(node, _)| !has_preemption_ahead(view, *node, app)).collect()
}

fn nodes_kept_for_others<'a>(view: &'a ClusterView<'_>, app: AppId) -> impl Iterator<Item = NodeId> + 'a {
    view.state.kept.nodes().filter(move |node| is_kept_for_others(view, *node, app))
}

/// Also true while [`kept_on`] is zero because of the app's own kept room, which it can use up while it is planned.
pub fn is_kept_for_others(view: &ClusterView<'_>, node: NodeId, app: AppId) -> bool {
    let mut others =
        view.state.kept.on(node).filter(|(other, amount)| *other != app && amount.lacking != Resources::default());
    others.any(|(other, _)| view.priority(other) >= view.priority(app))
}

fn takes_kept_room(view: &ClusterView<'_>, node: NodeId, kept: Resources, resources: Resources) -> bool {
    kept != Resources::default() && !(kept + resources).fits(&view.free_on(node))
}

/// Returns whether replicas on the node are ending for other apps, which get that room first. A new leader may not know them yet.
pub fn has_apps_ahead(view: &ClusterView<'_>, node: NodeId, app: AppId) -> bool {
    view.state.awaiting_claims.contains_key(&node) || apps_ahead(view, node, app).next().is_some()
}

fn has_preemption_ahead(view: &ClusterView<'_>, node: NodeId, app: AppId) -> bool {
    !view.state.awaiting_claims.contains_key(&node)
        && view.state.promised.get(node, app).is_none_or(|own| !own.is_preemption)
        && promises_ahead(view, node, app).any(|promise| promise.is_preemption)
}

/// Returns whether an app may claim room on a node that is promised to others. The order of the claims then decides who starts first.
pub fn may_join_promises(view: &ClusterView<'_>, node: NodeId, app: AppId) -> bool {
    has_apps_ahead(view, node, app)
        && !has_preemption_ahead(view, node, app)
        && promises_ahead(view, node, app).all(|promise| promise.state == PromiseState::Coming)
}

/// Returns whether an app may preempt on a node beside those that wait there. Whichever room is free first goes to the first replica that
/// fits, so a larger one with a higher priority could be left waiting for this app's victims.
pub fn may_share_promise(view: &ClusterView<'_>, node: NodeId, app: AppId, resources: Resources) -> bool {
    let is_no_larger = |other| {
        let declared = view.model.apps.get(&other);
        declared.is_none_or(|one| one.current.spec.resources.max(one.serving().spec.resources).fits(&resources))
    };
    has_apps_ahead(view, node, app)
        && !is_kept_for_others(view, node, app)
        && apps_ahead(view, node, app).all(|other| view.priority(other) == view.priority(app) || is_no_larger(other))
}

fn apps_ahead<'a>(view: &'a ClusterView<'_>, node: NodeId, app: AppId) -> impl Iterator<Item = AppId> + 'a {
    promises_ahead(view, node, app).map(|promise| promise.app)
}

fn promises_ahead<'a>(
    view: &'a ClusterView<'_>,
    node: NodeId,
    app: AppId,
) -> impl Iterator<Item = &'a RoomPromise> + 'a {
    let holds_requests = move || view.state.apps.get(&app).is_some_and(|status| status.requests.held > 0);
    let is_under_way = |promise: &RoomPromise| promise.is_preemption && promise.state == PromiseState::Coming;
    // Requests do not wait for the jobs of another claim's victims, or for room that may never be enough.
    let is_passed = move |other: &RoomPromise| {
        let both_preempt = is_under_way(other) && view.state.promised.get(node, app).is_some_and(is_under_way);
        (both_preempt || other.state != PromiseState::Coming) && holds_requests()
    };
    let earlier = view.state.promised.on(node).take_while(move |promise| promise.app != app);
    earlier.filter(move |other| {
        (view.state.unplaced.contains(&other.app) || awaits_wake(view, node, other.app))
            && view.priority(other.app) >= view.priority(app)
            && !is_passed(other)
    })
}

/// Returns the nodes whose room is kept for another app, or may be because an earlier leader has freed room there.
pub(super) fn promised_nodes(view: &ClusterView<'_>, app: AppId) -> BTreeSet<NodeId> {
    let is_inherited = |one: &Retirement| {
        one.cause == RetirementCause::Preempted
            && one.order == OrderSequence(0)
            && view.now < one.since + PROMISED_AGAIN_WITHIN
    };
    let retiring =
        view.state.apps.get(&app).filter(|status| status.is_worker).into_iter().flat_map(|status| &status.retiring);
    let preempted = retiring
        .filter_map(|id| view.state.replicas.get(*id))
        .filter(|one| one.retirement.as_deref().is_some_and(is_inherited));
    let known = view.state.promised.nodes().filter(|node| is_promised(view, *node, app));
    let known = known.chain(view.state.awaiting_claims.keys().copied());
    known.chain(preempted.map(|replica| replica.node)).chain(nodes_kept_for_others(view, app)).collect()
}

/// Returns whether the waiting apps still fit on the node beside a new replica. They may wait for a job that takes an hour.
pub fn leaves_promised_room(view: &ClusterView<'_>, node: NodeId, app: AppId, resources: Resources) -> bool {
    let kept = kept_on(view, node, app);
    // Otherwise an earlier leader has preempted the app there.
    let is_known = is_kept_for_others(view, node, app) || has_apps_ahead(view, node, app);
    let status = view.state.node(node).filter(|_| is_known && !takes_kept_room(view, node, kept, resources));
    let Some(status) = status else { return false };
    // A preemption promises the room of its victims. What is kept for this app goes only to a higher priority.
    let own = view.state.kept.amount(app, node).map(|kept| kept.total - reserved_by(view, app, node));
    let is_outranked = apps_ahead(view, node, app).any(|other| view.priority(other) > view.priority(app));
    if own.is_some_and(|own| resources.fits(&own)) && !is_outranked {
        return true;
    }
    if view.state.awaiting_claims.contains_key(&node) {
        return false;
    }
    let mut room = status.free() - kept + awaited_room(view, node, app);
    for (count, needed) in promises_ahead(view, node, app).filter_map(|promise| needs_of(view, promise)) {
        if !needed.fits(&room) {
            return false;
        }
        for _ in 0..count {
            if !needed.fits(&room) {
                break;
            }
            room = room - needed;
        }
    }
    resources.fits(&room)
}

/// Returns the room of the ending replicas that the apps ahead of `app` wait for. If later victims counted, a series of small claims
/// could take each piece of room that becomes free.
fn awaited_room(view: &ClusterView<'_>, node: NodeId, app: AppId) -> Resources {
    let retired_by = promises_ahead(view, node, app).map(|promise| promise.retired_by).max();
    let is_awaited = |one: &Retirement| retired_by.is_none_or(|time| one.since <= time);
    let replicas = view.replicas_of_node(node);
    let leaving =
        replicas.filter(|one| one.is_retiring_for_room() && one.retirement.as_deref().is_some_and(is_awaited));
    leaving.fold(Resources::default(), |sum, replica| sum + replica.resources)
}

/// Returns how many replicas still wait for a promise, and the room that each one needs.
fn needs_of(view: &ClusterView<'_>, promise: &RoomPromise) -> Option<(u32, Resources)> {
    let unplaced = view.state.apps.get(&promise.app).and_then(|status| status.unplaced.as_ref());
    let (count, is_trial) = unplaced.map_or((1, false), |unplaced| (unplaced.count, unplaced.trial));
    let size = view.model.apps.get(&promise.app)?.revision_to_start(is_trial).spec.resources;
    Some((count.min(promise.replicas).max(1), size - room_of_predecessor(view, promise.app)))
}
