//! Keeps an app's room for it while it replaces a replica, or is stopped for a short time.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use bellows_types::{KeptRoom, Millis, Resources, Timestamp};

use super::filters::out_of_service;
use super::promises::has_apps_ahead;
use super::succession::can_grow_to;
use crate::context::{ClusterView, LeaderContext};
use crate::ids::{AppId, NodeId};
use crate::model::App;
use crate::model::operations::Operation;
use crate::state::kept_room::{KeptAmount, KeptPlaces};
use crate::state::node::NodeStatus;
use crate::state::rejections::Filter;
use crate::state::replica::{Replica, ReplicaRole, RetirementCause};

/// After the back-off, if there is one.
const KEPT_FOR: Millis = Millis(30_000);
const REFRESH_EVERY: Millis = Millis(250);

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

/// Lets an app use the room of its replica that has just ended, and keeps that room while it waits for its back-off, or while another app
/// waits for a preemption there. An app with a volume can start nowhere else, so it may also wait for a new volume or for further room.
pub fn keep_for_replacement(ctx: &mut LeaderContext<'_>, app: AppId, node: NodeId, size: Resources) {
    ctx.state.replacing.insert(app);
    let Some(declared) = ctx.model.apps.get(&app).filter(|declared| declared.run.is_none()) else { return };
    let retry = ctx.state.apps.get(&app).and_then(|status| status.backoff.delay.retry_at.last().copied());
    let retry = retry.filter(|at| *at > ctx.now);
    if declared.has_volumes() || retry.is_some() || has_apps_ahead(&ctx.view(), node, app) {
        let node = ctx.model.volume_node(&declared.serving().spec).unwrap_or(node);
        keep_one_more(ctx, app, node, size, retry.unwrap_or(ctx.now));
    }
}

/// Keeps the room that rebalancing frees for an app on the node of its volumes.
pub fn keep_while_freed(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(spec) = ctx.model.apps.get(&app).map(|declared| &declared.serving().spec) else { return };
    if let Some(home) = ctx.model.volume_node(spec) {
        keep_one_more(ctx, app, home, spec.resources, ctx.now);
    }
}

/// Keeps an app's room from the end of a move or a restore until its replicas are ordered.
fn keep_after_transfer(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(declared) = ctx.model.apps.get(&app) else { return };
    let spec = &declared.serving().spec;
    let has_room = |home: &NodeId| can_grow_to(&ctx.view(), app, *home, spec.resources);
    if let Some(home) = ctx.model.volume_node(spec).filter(has_room) {
        let places = KeptPlaces { replicas: declared.wanted, size: spec.resources, until: ctx.now + KEPT_FOR };
        ctx.state.kept.places.insert(app, [(home, places)].into());
    }
}

/// Keeps room for one replica more than the app has on the node, until shortly after `start`.
fn keep_one_more(ctx: &mut LeaderContext<'_>, app: AppId, node: NodeId, size: Resources, start: Timestamp) {
    let replicas = ctx.view().replicas_on(app, node) + 1;
    let kept = ctx.state.kept.places.entry(app).or_default().entry(node).or_default();
    *kept = KeptPlaces {
        replicas: kept.replicas.max(replicas),
        size: kept.size.max(size),
        until: kept.until.max(start + KEPT_FOR),
    };
    ctx.state.to_plan.insert(app);
}

/// Notes a release that gives an app with a volume less room than the revision that worked. A rollback needs the difference.
pub fn app_changed(ctx: &mut LeaderContext<'_>, app: AppId) {
    let is_smaller = |declared: &App| {
        let good = declared.fallback().filter(|_| declared.stops_first());
        good.is_some_and(|good| !good.spec.resources.fits(&declared.current.spec.resources))
    };
    if ctx.model.apps.get(&app).is_some_and(is_smaller) {
        ctx.state.kept.shrinking.insert(app);
    }
}

/// Brings the kept room up to date. Call it before apps are planned.
pub fn update(ctx: &mut LeaderContext<'_>) {
    let (view, kept) = (ctx.view(), &ctx.state.kept);
    let mut apps: BTreeSet<AppId> = transfers(&view).map(|(app, _)| app.id).collect();
    let transferred: Vec<AppId> = kept.in_transfer.difference(&apps).copied().collect();
    let in_transfer = apps.clone();
    let is_due = ctx.now >= kept.refresh_at;
    match is_due {
        true => apps.extend(kept.apps()),
        false => apps.extend(ctx.state.to_plan.iter().filter(|app| kept.has_app(**app))),
    }
    ctx.state.kept.in_transfer = in_transfer;
    transferred.iter().for_each(|app| keep_after_transfer(ctx, *app));
    apps.into_iter().chain(transferred).for_each(|app| update_app(ctx, app));
    if is_due {
        ctx.state.kept.refresh_at = ctx.now + REFRESH_EVERY;
        // A session may be new, or an app that may take the room.
        let view = ctx.view();
        let is_stale = |node: &NodeId| {
            let session = view.state.node(*node).and_then(NodeStatus::live_session);
            session.is_some_and(|session| session.kept != list_for_agent(&view, *node))
        };
        let stale: Vec<NodeId> = view.state.kept.nodes().filter(is_stale).collect();
        ctx.state.allowance_changes.extend(stale);
    }
}

/// Releases the room of replicas that the app has just started on another node, and keeps that of one that stops before its successor starts.
pub fn app_planned(ctx: &mut LeaderContext<'_>, app: AppId) {
    if ctx.state.kept.has_app(app) || replaced_replica(&ctx.view(), app).is_some() {
        update_app(ctx, app);
    }
}

/// Returns the replica of an app with a volume that is ending for a release. Its agent must know that, because the leader may be gone by its end.
fn replaced_replica<'a>(view: &ClusterView<'a>, app: AppId) -> Option<&'a Replica> {
    view.state.apps.get(&app).filter(|status| !status.volumes.is_empty() && status.counts.leaving() > 0)?;
    view.model.apps.get(&app).filter(|declared| declared.stops_first() && view.needed(app) > 0)?;
    // A stop that an earlier leader has ordered has no retirement.
    let is_ending = |replica: &Replica| replica.retirement.is_some() || replica.is_stopping();
    let mut replicas = view.replicas_of(app).map(|(_, replica)| replica);
    replicas.find(|replica| is_ending(replica) && leaves_room_to_own_app(view, replica))
}

fn update_app(ctx: &mut LeaderContext<'_>, app: AppId) {
    let places = ctx.state.kept.places.remove(&app).unwrap_or_default();
    let (view, declared) = (ctx.view(), ctx.model.apps.get(&app));
    let places = declared.map(|declared| places_still_needed(&view, declared, places)).unwrap_or_default();
    let has_old_replica = view.state.apps.get(&app).is_some_and(|status| status.counts.leaving() > 0);
    let is_shrinking =
        view.state.kept.shrinking.contains(&app) && (has_old_replica || declared.and_then(App::fallback).is_some());
    let amounts = declared.map(|declared| amounts(&view, declared, &places, is_shrinking)).unwrap_or_default();
    if !is_shrinking {
        ctx.state.kept.shrinking.remove(&app);
    }
    if !places.is_empty() {
        ctx.state.kept.places.insert(app, places);
    }
    let changed = ctx.state.kept.set(app, amounts);
    ctx.state.room_freed |= !changed.is_empty();
    ctx.state.allowance_changes.extend(changed);
}

/// Leaves out the places that have expired or that the app cannot use, and those for replicas that the app has again or does not need.
fn places_still_needed(
    view: &ClusterView<'_>,
    declared: &App,
    mut places: BTreeMap<NodeId, KeptPlaces>,
) -> BTreeMap<NodeId, KeptPlaces> {
    let app = declared.id;
    // Above its `min`, an unready replica would yield its room to a wake too.
    let least = view.bounds(declared).filter(|_| !declared.has_volumes()).map_or(u32::MAX, |bounds| bounds.min.max(1));
    let counts = view.state.apps.get(&app).map(|status| status.counts).unwrap_or_default();
    let others = if declared.stops_first() { counts.trial } else { counts.outdated };
    let mut missing = view.needed(app).min(least).saturating_sub(counts.current + counts.standby + others);
    places.retain(|node, kept| {
        let present = view.replicas_on(app, *node);
        let is_usable = matches!(
            out_of_service(view, *node, &declared.serving().spec),
            None | Some(Filter::NotUp | Filter::DiskFull)
        );
        let lacking =
            if is_usable && view.now < kept.until { kept.replicas.saturating_sub(present).min(missing) } else { 0 };
        (kept.replicas, missing) = (present + lacking, missing - lacking);
        lacking > 0
    });
    places
}

/// Returns the room that an app needs for its places, for a rollback to a larger revision, and while its volume is moved or restored.
fn amounts(
    view: &ClusterView<'_>,
    declared: &App,
    places: &BTreeMap<NodeId, KeptPlaces>,
    is_shrinking: bool,
) -> BTreeMap<NodeId, KeptAmount> {
    let (app, spec) = (declared.id, &declared.serving().spec);
    let for_places = |(node, kept): (&NodeId, &KeptPlaces)| {
        let size = size_of_successor(view, declared, *node, kept.size);
        if spec.mounts.has_one_writer() {
            // A replica that is there leaves its room to the next one.
            return (*node, KeptAmount { total: size, lacking: size - reserved_by(view, app, *node) });
        }
        let lacking = size.times(kept.replicas - view.replicas_on(app, *node));
        (*node, KeptAmount { total: size.times(kept.replicas), lacking })
    };
    let mut amounts: BTreeMap<NodeId, KeptAmount> = places.iter().map(for_places).collect();
    let Some(home) = view.model.volume_node(spec).filter(|_| declared.wanted > 0) else { return amounts };
    let mut keep = |node: NodeId, total: Resources| {
        let most = amounts.entry(node).or_default();
        let lacking = total - reserved_by(view, app, node);
        *most = KeptAmount { total: most.total.max(total), lacking: most.lacking.max(lacking) };
    };
    if let Some(old) = replaced_replica(view, app) {
        keep(home, size_of_successor(view, declared, home, old.declared_resources()));
    }
    if is_shrinking {
        keep(home, declared.fallback().unwrap_or(&declared.current).spec.resources);
    }
    for (_, target) in transfers(view).filter(|(user, _)| user.id == app) {
        // It starts on its present node again if the move fails.
        [home, target].into_iter().for_each(|node| keep(node, size_with_rollback(declared).times(declared.wanted)));
    }
    amounts
}

/// A larger revision that does not fit keeps only the room of the `old` one. More would block other apps for nothing.
fn size_of_successor(view: &ClusterView<'_>, declared: &App, node: NodeId, old: Resources) -> Resources {
    let new = declared.serving().spec.resources;
    if declared.stops_first() && can_grow_to(view, declared.id, node, new) { new } else { old.min(new) }
}

/// Returns the size of a replica, or that of the last good revision if it is larger, because a rollback may follow.
pub fn size_with_rollback(declared: &App) -> Resources {
    declared.current.spec.resources.max(declared.fallback().map(|good| good.spec.resources).unwrap_or_default())
}

/// Returns the apps whose volumes are being moved or restored, each with the node that gets them.
fn transfers<'a>(view: &ClusterView<'a>) -> impl Iterator<Item = (&'a App, NodeId)> + use<'a> {
    let view = *view;
    let running = view.model.operations.values().filter_map(Operation::transfer);
    running.flat_map(move |transfer| {
        let users = transfer.volumes.keys().flat_map(move |key| view.volume_users(key));
        users.filter(|app| app.run.is_none()).map(|app| (app, transfer.to))
    })
}

pub fn reserved_by(view: &ClusterView<'_>, app: AppId, node: NodeId) -> Resources {
    let replicas = view.replicas_of_node(node).filter(|replica| replica.app == app);
    replicas.fold(Resources::default(), |sum, replica| sum + replica.resources)
}

/// Returns the room on a node that `app` must leave to others.
pub fn kept_on(view: &ClusterView<'_>, node: NodeId, app: AppId) -> Resources {
    kept_against(view, node, Some(app), view.priority(app))
}

/// As [`kept_on`], also for an app that is not declared yet.
///
/// Among equals, an app may always use what is kept for itself. Otherwise neither of two would start when the room is not enough for both.
pub fn kept_against(view: &ClusterView<'_>, node: NodeId, app: Option<AppId>, priority: i32) -> Resources {
    let (mut higher, mut equal, mut own) = <(Resources, Resources, Resources)>::default();
    for (other, amount) in view.state.kept.on(node) {
        match view.priority(other).cmp(&priority) {
            // It may have started replicas since its entry was computed.
            _ if Some(other) == app => own = amount.total - reserved_by(view, other, node),
            Ordering::Greater => higher += amount.lacking,
            Ordering::Equal => equal += amount.lacking,
            Ordering::Less => {}
        }
    }
    if own == Resources::default() { higher + equal } else { higher + equal.min(view.free_on(node) - higher - own) }
}

/// Returns the free room on a node that is not kept for other apps.
pub fn room_for(view: &ClusterView<'_>, node: NodeId, app: AppId) -> Resources {
    view.free_on(node) - kept_on(view, node, app)
}

/// Returns what a node's agent must know, because it wakes replicas and uses allowances without asking.
pub fn list_for_agent(view: &ClusterView<'_>, node: NodeId) -> Vec<KeptRoom> {
    let Some(status) = view.state.node(node) else { return Vec::new() };
    let takers = std::cell::LazyCell::new(|| {
        let replicas = status.replicas.values().map(|slot| view.state.replicas.at(*slot));
        let with_standby = replicas.filter(|replica| replica.standby.is_some()).map(|replica| replica.app);
        with_standby.chain(status.allowances.values().map(|one| one.allowance.app)).collect::<BTreeSet<AppId>>()
    });
    let entry = |(app, amount): (AppId, KeptAmount)| {
        let may_take = |other: &AppId| match view.priority(*other).cmp(&view.priority(app)) {
            Ordering::Equal => *other != app && view.state.kept.amount(*other, node).is_some(),
            order => order.is_gt(),
        };
        KeptRoom { app, total: amount.total, open_to: takers.iter().copied().filter(may_take).collect() }
    };
    view.state.kept.on(node).map(entry).collect()
}
