//! Keeps the room that preempted replicas free for the apps that wait for it, and the room of an app that is stopped for a short time.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::units::{Millis, Resources};

use crate::context::{ClusterView, LeaderContext};
use crate::ids::{AppId, NodeId, OrderSequence};
use crate::model::App;
use crate::model::operations::Operation;
use crate::state::replica::{Replica, ReplicaRole, Retirement, RetirementCause};

/// A new leader knows within this time which app a preemption was for.
const PROMISED_AGAIN_WITHIN: Millis = Millis(5_000);

const KEPT_FOR_VOLUME_APP: Millis = Millis(30_000);

/// Returns whether a replica's end is part of a release, or a failure. Its replacement then gets its room before any app that waits.
pub fn leaves_room_to_own_app(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let is_replaced = match replica.retirement.as_ref().map(|retirement| retirement.cause) {
        None | Some(RetirementCause::Outdated) => true,
        // That is what a new leader assumes of a replica that was parked for a release.
        Some(RetirementCause::Surplus) => {
            replica.role != ReplicaRole::Current || view.model.apps.get(&replica.app).is_some_and(App::is_on_trial)
        }
        Some(_) => false,
    };
    is_replaced && !replica.is_retiring_for_room()
}

/// Lets an app use the room of its replica that has just ended. One with a volume can start nowhere else, and may first have to wait for
/// its back-off, a new volume or further room.
pub fn keep_for_replacement(ctx: &mut LeaderContext<'_>, app: AppId) {
    ctx.state.replacing.insert(app);
    if ctx.model.apps.get(&app).is_some_and(|declared| declared.has_volumes()) {
        let retry = ctx.state.apps.get(&app).and_then(|status| status.backoff.delay.next_retry(ctx.now));
        ctx.state.room_kept_until.insert(app, retry.unwrap_or(ctx.now) + KEPT_FOR_VOLUME_APP);
    }
}

/// Stops keeping room for apps that have their replacement, or have not started it in time.
pub fn release_kept_room(ctx: &mut LeaderContext<'_>) {
    let (now, apps) = (ctx.now, &ctx.state.apps);
    let has_none = |app: &AppId| apps.get(app).is_some_and(|status| status.counts.alive() == 0);
    ctx.state.room_kept_until.retain(|app, until| now < *until && has_none(app));
    let is_undecided = |app: &AppId| ctx.model.apps.get(app).is_some_and(|declared| declared.fallback().is_some());
    let has_old_replica = |app: &AppId| apps.get(app).is_some_and(|status| status.counts.leaving() > 0);
    ctx.state.shrinking.retain(|app| is_undecided(app) || has_old_replica(app));
}

/// Notes a release that gives an app with a volume less room than the revision that worked. A rollback needs the difference.
pub fn app_changed(ctx: &mut LeaderContext<'_>, app: AppId) {
    let is_smaller = |declared: &App| {
        let good = declared.fallback().filter(|_| declared.stops_first());
        good.is_some_and(|good| !good.spec.resources.fits(&declared.current.spec.resources))
    };
    if ctx.model.apps.get(&app).is_some_and(is_smaller) {
        ctx.state.shrinking.insert(app);
    }
}

/// Returns the room that `app` must leave to apps with volumes: those that wait for a replacement, those whose volume is being moved
/// or restored, and those that may be rolled back to a larger revision.
fn kept_for_volume_apps(view: &ClusterView<'_>, app: AppId) -> impl Iterator<Item = (NodeId, Resources)> + use<> {
    let mut kept = BTreeMap::<(NodeId, AppId), Resources>::new();
    let mut keep = |other: &App, node: NodeId, needed: Resources| {
        if other.id != app && other.wanted > 0 && view.priority(other.id) >= view.priority(app) {
            let on_node = view.replicas_of(other.id).filter(|(_, replica)| replica.node == node);
            let lacking = on_node.fold(needed, |rest, (_, replica)| rest - replica.resources);
            let most = kept.entry((node, other.id)).or_default();
            *most += lacking - *most;
        }
    };
    let with_home = |other: &AppId| {
        let declared = view.model.apps.get(other)?;
        Some((declared, view.model.volume_node(&declared.serving().spec)?))
    };
    for (other, home) in view.state.room_kept_until.keys().filter_map(with_home) {
        keep(other, home, other.serving().spec.resources);
    }
    for (other, home) in view.state.shrinking.iter().filter_map(with_home) {
        keep(other, home, other.fallback().unwrap_or(&other.current).spec.resources);
    }
    for transfer in view.model.operations.values().filter_map(Operation::transfer) {
        let user = transfer.volumes.keys().find_map(|key| view.volume_user(key));
        let Some(other) = user else { continue };
        // It starts on its present node again if the move fails.
        for node in view.model.volume_node(&other.serving().spec).into_iter().chain([transfer.to]) {
            keep(other, node, other.serving().spec.resources);
        }
    }
    kept.into_iter().map(|((node, _), room)| (node, room)).filter(|(_, room)| *room != Resources::default())
}

/// Returns whether a node's room is kept for another app. Otherwise a preempted app would start again in the room of its first replica,
/// while the second one is still ending.
pub fn is_promised(view: &ClusterView<'_>, node: NodeId, app: AppId) -> bool {
    apps_ahead(view, node, app).next().is_some() || kept_for_volume_apps(view, app).any(|(kept_on, _)| kept_on == node)
}

fn apps_ahead<'a>(view: &'a ClusterView<'_>, node: NodeId, app: AppId) -> impl Iterator<Item = AppId> + 'a {
    let promised = view.state.promised.get(&node).filter(|apps| !apps.contains(&app)).into_iter().flatten().copied();
    promised.filter(move |other| view.state.unplaced.contains(other) && view.priority(*other) >= view.priority(app))
}

/// Returns the nodes whose room is kept for another app, or may be because an earlier leader has preempted this app there.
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
    let known = view.state.promised.keys().copied().filter(|node| is_promised(view, *node, app));
    let for_volumes = kept_for_volume_apps(view, app).map(|(node, _)| node);
    known.chain(preempted.map(|replica| replica.node)).chain(for_volumes).collect()
}

/// Returns whether the waiting apps still fit on the node beside a new replica. They may wait for a job that takes an hour.
pub(super) fn leaves_promised_room(view: &ClusterView<'_>, node: NodeId, app: AppId, resources: Resources) -> bool {
    let Some(status) = view.state.node(node).filter(|_| is_promised(view, node, app)) else { return false };
    let replicas = status.replicas.values().map(|slot| view.state.replicas.at(*slot));
    let leaving = replicas.filter(|replica| replica.is_retiring_for_room());
    let kept = kept_for_volume_apps(view, app).filter(|(kept_on, _)| *kept_on == node);
    let kept = kept.fold(Resources::default(), |sum, (_, resources)| sum + resources);
    if kept != Resources::default() && !(kept + resources).fits(&status.free()) {
        return false;
    }
    let mut room = leaving.fold(status.free() - kept, |sum, replica| sum + replica.resources);
    for other in apps_ahead(view, node, app) {
        let unplaced = view.state.apps.get(&other).and_then(|status| status.unplaced.as_ref());
        let (Some(unplaced), Some(declared)) = (unplaced, view.model.apps.get(&other)) else { continue };
        let needed = if unplaced.trial { &declared.current } else { declared.serving() }.spec.resources;
        if !needed.fits(&room) {
            return false;
        }
        for _ in 0..unplaced.count.max(1) {
            if !needed.fits(&room) {
                break;
            }
            room = room - needed;
        }
    }
    resources.fits(&room)
}
