//! Keeps an app's room for it while it replaces a replica, or is stopped for a short time.

use std::collections::BTreeMap;

use bellows_types::units::{Bytes, CpuMilli, Millis, Resources};

use crate::context::{ClusterView, LeaderContext};
use crate::ids::{AppId, NodeId};
use crate::model::App;
use crate::model::operations::Operation;
use crate::state::replica::{Replica, ReplicaRole, RetirementCause};

/// After the back-off, if there is one.
const KEPT_FOR: Millis = Millis(30_000);

/// Returns whether a replica's end is part of a release, or a failure. Its replacement then gets its room before any app that waits.
pub fn leaves_room_to_own_app(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let is_replaced = match replica.retirement.as_ref().map(|retirement| retirement.cause) {
        None | Some(RetirementCause::Outdated | RetirementCause::Discarded) => true,
        // That is what a new leader assumes of a replica that was parked for a release.
        Some(RetirementCause::Surplus) => {
            replica.role != ReplicaRole::Current || view.model.apps.get(&replica.app).is_some_and(App::is_on_trial)
        }
        Some(_) => false,
    };
    is_replaced && !replica.is_retiring_for_room()
}

/// Lets an app use the room of its replica that has just ended. If that was its last one, the room is kept while it waits for its
/// back-off. An app with a volume can start nowhere else, so it may also wait for a new volume or for further room.
pub fn keep_for_replacement(ctx: &mut LeaderContext<'_>, app: AppId, node: NodeId) {
    ctx.state.replacing.insert(app);
    let Some(declared) = ctx.model.apps.get(&app) else { return };
    let retry = ctx.state.apps.get(&app).and_then(|status| status.backoff.delay.next_retry(ctx.now));
    if declared.has_volumes() || retry.is_some() {
        let node = ctx.model.volume_node(&declared.serving().spec).unwrap_or(node);
        ctx.state.room_kept_until.insert(app, (node, retry.unwrap_or(ctx.now) + KEPT_FOR));
    }
}

/// Stops keeping room for apps that have their replacement, or have not started it in time.
pub fn release_kept_room(ctx: &mut LeaderContext<'_>) {
    let (now, apps) = (ctx.now, &ctx.state.apps);
    let has_none = |app: &AppId| apps.get(app).is_some_and(|status| status.counts.alive() == 0);
    ctx.state.room_kept_until.retain(|app, (_, until)| now < *until && has_none(app));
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

/// Plans the apps whose allowances would use kept room, and those that may get one again on a node where room is no longer kept.
pub fn update_allowances(ctx: &mut LeaderContext<'_>) {
    let mut rest = BTreeMap::new();
    for (node, kept) in kept_room(&ctx.view(), |_| true) {
        let free =
            rest.entry(node).or_insert_with(|| ctx.state.node(node).map(|status| status.free()).unwrap_or_default());
        *free = *free - kept;
    }
    let before = std::mem::replace(&mut ctx.state.room_beside_kept, rest);
    let (view, mut apps) = (ctx.view(), Vec::new());
    let rest = &view.state.room_beside_kept;
    for status in before.keys().filter(|node| !rest.contains_key(node)).filter_map(|node| view.state.node(*node)) {
        apps.extend(&status.subscriptions);
    }
    for (node, room) in rest.iter().filter(|(node, room)| before.get(node) != Some(room)) {
        let is_too_large =
            |app: &AppId| view.model.apps.get(app).is_some_and(|one| !one.serving().spec.resources.fits(room));
        let allowances = view.state.node(*node).into_iter().flat_map(|status| status.allowances.values());
        apps.extend(allowances.map(|granted| granted.allowance.app).filter(is_too_large));
    }
    ctx.state.to_plan.extend(apps);
}

/// Returns the room that `app` must leave to others. Equals that both keep room on a node leave each other none, or neither would start
/// when it is not enough for both.
pub(super) fn kept_for_others(view: &ClusterView<'_>, app: AppId) -> impl Iterator<Item = (NodeId, Resources)> {
    let (own, priority) = (kept_room(view, |other| other == app), view.priority(app));
    let mut kept = kept_room(view, |other| other != app && view.priority(other) == priority);
    kept.retain(|(node, _)| own.iter().all(|(own_node, _)| own_node != node));
    kept.into_iter().chain(kept_room(view, |other| view.priority(other) > priority))
}

/// Returns the free room that apps need: those that wait for a replacement, those whose volume is being moved or restored,
/// and those that may be rolled back to a larger revision.
fn kept_room(view: &ClusterView<'_>, counts: impl Fn(AppId) -> bool) -> Vec<(NodeId, Resources)> {
    let mut kept = BTreeMap::<(NodeId, AppId), Resources>::new();
    let mut keep = |other: &App, node: NodeId, room: Resources| {
        if other.wanted > 0 && counts(other.id) {
            let on_node = view.replicas_of(other.id).filter(|(_, replica)| replica.node == node);
            let lacking = on_node.fold(room, |rest, (_, replica)| rest - replica.resources);
            let most = kept.entry((node, other.id)).or_default();
            *most += lacking - *most;
        }
    };
    let with_home = |other: &AppId| {
        let declared = view.model.apps.get(other)?;
        Some((declared, view.model.volume_node(&declared.serving().spec)?))
    };
    for (other, (node, _)) in &view.state.room_kept_until {
        // Without demand, an app is wanted only for its idle grace.
        let Some(other) = view.model.apps.get(other).filter(|_| view.needed(*other) > 0) else { continue };
        keep(other, *node, other.serving().spec.resources);
    }
    for (other, home) in view.state.shrinking.iter().filter_map(with_home) {
        keep(other, home, other.fallback().unwrap_or(&other.current).spec.resources);
    }
    for transfer in view.model.operations.values().filter_map(Operation::transfer) {
        let user = transfer.volumes.keys().find_map(|key| view.volume_user(key));
        let Some(other) = user else { continue };
        let (one, count) = (other.serving().spec.resources, u64::from(other.wanted));
        let all = Resources { cpu: CpuMilli(one.cpu.0 * count), memory: Bytes(one.memory.0.saturating_mul(count)) };
        // It starts on its present node again if the move fails.
        for node in view.model.volume_node(&other.serving().spec).into_iter().chain([transfer.to]) {
            keep(other, node, all);
        }
    }
    kept.into_iter().map(|((node, _), room)| (node, room)).filter(|(_, room)| *room != Resources::default()).collect()
}
