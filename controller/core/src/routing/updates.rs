//! The replicas of an app, known to the ingresses that subscribed to it.

use std::collections::{BTreeMap, BTreeSet};

use crate::context::{ClusterView, LeaderContext};
use crate::effect::Effect;
use crate::ids::{AppId, NodeId, ReplicaId};
use crate::limits::Limits;
use crate::state::app::AppStatus;
use crate::state::replica::Replica;
use crate::state::requests::LASTING;
use crate::state::routes::{RouteReplica, RouteStatus, RouteUpdate};
use crate::state::schedule::BoundsSource;
use bellows_types::app::HoldLimits;
use bellows_types::reason::count;
use bellows_types::units::Millis;

/// `completed`: all replicas are known from now on, so that subscribers get complete lists.
pub(super) fn send_updates(
    ctx: &mut LeaderContext<'_>,
    mut apps: BTreeSet<AppId>,
    mut changed: BTreeSet<(AppId, ReplicaId)>,
    completed: bool,
) {
    apps.extend(changed.iter().map(|(app, _)| *app));
    if completed {
        apps = ctx.state.apps.iter().filter(|(_, status)| status.routes.is_some()).map(|(app, _)| *app).collect();
    }
    let mut batches: BTreeMap<NodeId, Vec<RouteUpdate>> = BTreeMap::new();
    for app in apps {
        let later = changed.split_off(&(AppId(app.0.saturating_add(1)), ReplicaId::default()));
        let replicas: Vec<ReplicaId> = changed.iter().filter(|(of, _)| *of == app).map(|(_, id)| *id).collect();
        changed = later;
        let Some(update) = next_update(ctx, app, replicas, completed) else {
            continue;
        };
        let table = ctx.state.apps.get(&app).and_then(|status| status.routes.as_ref());
        for node in table.into_iter().flat_map(|table| &table.subscribers) {
            batches.entry(*node).or_default().push(update.clone());
        }
        if update.removed
            && let Some(status) = ctx.state.apps.get_mut(&app)
        {
            status.routes = None;
        }
    }
    let fence = ctx.state.fence;
    for (node, updates) in batches {
        if let Some(session) = ctx.state.node(node).and_then(|status| status.live_session()) {
            ctx.effects.push(Effect::Routes { node, session: session.id, fence, updates });
        }
    }
}

/// Sends a node's replicas to their subscribers again, because they hold its earlier address.
pub fn resend_replicas_on(ctx: &mut LeaderContext<'_>, node: NodeId) {
    for slot in ctx.state.replicas_on(node) {
        let Replica { app, id, .. } = *ctx.state.replicas.at(slot);
        let table = ctx.state.apps.get_mut(&app).and_then(|status| status.routes.as_mut());
        if let Some(table) = table.filter(|table| table.replicas.contains_key(&id)) {
            table.moved.insert(id);
            ctx.state.route_changes.replicas.insert((app, id));
        }
    }
}

/// Updates the app's table. `None` when nothing in it changed.
fn next_update(ctx: &mut LeaderContext<'_>, app: AppId, replicas: Vec<ReplicaId>, whole: bool) -> Option<RouteUpdate> {
    let terms_changed = refresh_terms(ctx, app);
    let status = ctx.state.apps.get_mut(&app)?;
    let table = status.routes.as_mut()?;
    let mut changed = Vec::new();
    for id in replicas {
        let slot = status.replicas.get(&id);
        let after = slot.and_then(|slot| ctx.state.replicas.at(*slot).route_status());
        let before = match after {
            Some(after) => table.replicas.insert(id, after),
            None => table.replicas.remove(&id),
        };
        if table.moved.remove(&id) || before != after {
            changed.push(id);
        }
    }
    if changed.is_empty() && !terms_changed && !whole {
        return None;
    }
    table.version = ctx.state.route_changes.next_version(ctx.state.fence.term);
    let ids = if whole { table.replicas.keys().copied().collect() } else { changed };
    route_update(&ctx.view(), app, whole, &ids)
}

/// Returns whether subscribers need an update.
pub(super) fn refresh_terms(ctx: &mut LeaderContext<'_>, app: AppId) -> bool {
    let declared = ctx.model.apps.get(&app);
    let mut terms = declared.map(|declared| declared.current.spec.traffic.clone()).unwrap_or_default();
    let status = ctx.state.apps.get(&app);
    terms.hold.time = status.map_or(terms.hold.time, |status| hold_time(terms.hold, status, ctx.limits));
    if let Some(for_server) = ctx.state.pools.wait_for_server(app).filter(|_| terms.hold.covers_start) {
        terms.hold.time = for_server + terms.hold.time.max(ctx.limits.unmeasured_start_hold);
    }
    let starting = status.filter(|status| status.requests.held > 0).map_or(0, |status| status.counts.starting);
    let waiting = waiting_reason(&ctx.view(), app);
    let canary_share = declared.and_then(|declared| ctx.view().routed_canary_share(declared));
    let table = ctx.state.apps.get_mut(&app).and_then(|status| status.routes.as_mut());
    let Some(table) = table else { return false };
    let target = declared.and_then(|declared| declared.current.spec.requests_per_replica());
    let same = table.terms == terms
        && table.target == target
        && table.waiting == waiting
        && table.starting == starting
        && declared.is_some();
    (table.terms, table.waiting) = (terms, waiting);
    table.target = target;
    table.starting = starting;
    std::mem::replace(&mut table.canary_share, canary_share) != canary_share || !same
}

/// Returns how long requests are held. Unless the app sets the time, it covers twice the measured start or duration, a stall, and the wait for room.
pub fn hold_time(declared: HoldLimits, status: &AppStatus, limits: &Limits) -> Millis {
    let for_start = match status.start_time {
        _ if !declared.covers_start => Millis(0),
        Some(start) => twice_with_margin(start),
        None if status.counts.starting > 0 => limits.unmeasured_start_hold,
        None => Millis(0),
    };
    let holds_longer = declared.covers_start && status.requests.holds_longer;
    // A second answer of the same replica tells long requests from a slow start.
    let first_answer = Millis(status.requests.first_answer_time.estimate_us().unwrap_or(0) / 1_000);
    let for_two_starts = for_start + status.start_time.unwrap_or_default();
    let longest = limits.unmeasured_start_hold.max(twice_with_margin(first_answer)).max(for_two_starts);
    let longer = if holds_longer { longest } else { Millis(0) };
    // A queued request gets its turn only when an earlier one has ended.
    let duration = Millis(status.requests.duration_us(true).filter(|_| declared.covers_start).unwrap_or(0) / 1_000);
    let for_turn = twice_with_margin(duration).min(limits.unmeasured_start_hold);
    declared.time.max(for_start).max(longer).max(if duration >= LASTING { for_turn } else { Millis(0) })
}

/// The margin is for the wait for room and for the launch.
fn twice_with_margin(time: Millis) -> Millis {
    Millis(time.0.saturating_mul(2).next_multiple_of(1_000) + 5_000)
}

pub(super) fn route_update(view: &ClusterView<'_>, app: AppId, whole: bool, ids: &[ReplicaId]) -> Option<RouteUpdate> {
    let status = view.state.apps.get(&app)?;
    let table = status.routes.as_ref()?;
    let mut update = RouteUpdate { app, version: table.version, whole, ..RouteUpdate::default() };
    (update.terms, update.waiting) = (table.terms.clone(), table.waiting.clone());
    update.target = table.target;
    update.starting = table.starting;
    update.canary_share = table.canary_share;
    update.removed = !view.model.apps.contains_key(&app);
    for id in ids {
        match (table.replicas.get(id), status.replicas.get(id)) {
            (Some(route), Some(slot)) => {
                update.replicas.push(route_replica(view, view.state.replicas.at(*slot), *route));
            }
            _ => update.gone.push(*id),
        }
    }
    Some(update)
}

fn route_replica(view: &ClusterView<'_>, replica: &Replica, route: RouteStatus) -> RouteReplica {
    let owner = view.state.node(replica.node).map(|status| status.facts.ingress.clone()).unwrap_or_default();
    let (id, node, RouteStatus { ready, parked, surplus, standby, is_canary }) = (replica.id, replica.node, route);
    RouteReplica {
        id,
        node,
        owner,
        ready,
        parked,
        surplus,
        standby,
        is_canary,
        address: replica.observed.address.clone(),
    }
}

/// Returns why no replica takes requests, for clients that wait; empty when one does.
fn waiting_reason(view: &ClusterView<'_>, app: AppId) -> String {
    let Some(status) = view.state.apps.get(&app) else {
        return String::new();
    };
    let counts = &status.counts;
    if counts.current_ready + counts.outdated_ready > 0 {
        return String::new();
    }
    if let Some(unplaced) = &status.unplaced {
        return unplaced.text.clone();
    }
    let declared = view.model.apps.get(&app);
    if let Some(cause) = declared.and_then(|declared| view.pause_cause(declared)) {
        return format!("it has no replicas, because {cause}");
    }
    if declared.is_some_and(|declared| declared.is_serving_revision_waiting()) {
        return "its start waits for `depends_on` or `before_release`".to_owned();
    }
    if let Some(reason) = switched_off_reason(status) {
        return reason;
    }
    let crashed = status.terminated.back().filter(|_| status.backoff.delay.is_pending(view.now));
    match (crashed, counts.current + counts.outdated) {
        (Some(last), _) => format!("its replicas crash: {}", last.why),
        (None, 0) if counts.standby > 0 => "its standby replica is still starting, or waits for capacity".to_owned(),
        (None, 0) if view.wanted(app) == 0 => "it is scaled to 0 replicas".to_owned(),
        (None, 0) => "its first replica is about to start".to_owned(),
        (None, starting) => {
            format!("{} starting and not ready yet", count(starting, "replica is", "replicas are"))
        }
    }
}

fn switched_off_reason(status: &AppStatus) -> Option<String> {
    let bounds = &status.scaling.as_ref()?.bounds;
    bounds.policy.as_ref().filter(|policy| policy.max == 0)?;
    if let Some(room) = bounds.quota.filter(|room| room.replicas == 0) {
        return Some(format!("{} is used up", room.describe()));
    }
    Some(match bounds.source {
        BoundsSource::Override { until } => format!("it is scaled to 0 replicas until {}", until.utc()),
        _ => "it is scaled to 0 replicas by its schedule".to_owned(),
    })
}
