//! Restores an app's `spread` after nodes have returned, joined or got room: replicas of the fullest zones are replaced, as in a drain.

use std::collections::BTreeMap;

use bellows_types::app::{AppSpec, Spread};

use super::victims::{SpreadDomain, spread_domain, spread_of, victims};
use crate::context::{ClusterView, LeaderContext};
use crate::ids::{AppId, NodeId};
use crate::placement::filters::out_of_service;
use crate::state::replica::{ReplicaRole, ReplicaSlot};

/// Replicas of the app in a zone, and how many more it has room for.
#[derive(Clone, Copy, Debug, Default)]
struct ZoneUse {
    replicas: u32,
    room: u32,
}

/// Looks at all apps with a spread, once per `Limits::rebalance_every`.
pub fn plan(ctx: &mut LeaderContext<'_>) {
    if ctx.now < ctx.state.rebalanced_at + ctx.limits.rebalance_every || ctx.view().may_miss_replicas() {
        return;
    }
    ctx.state.rebalanced_at = ctx.now;
    for app in ctx.model.apps.keys() {
        for slot in misplaced(&ctx.view(), *app) {
            ctx.state.change(slot, |replica| replica.role = ReplicaRole::Outdated);
        }
    }
}

/// Returns the replicas to replace now. Nothing moves while anything else about the app changes.
fn misplaced(view: &ClusterView<'_>, app: AppId) -> Vec<ReplicaSlot> {
    let (Some(spread), Some(declared), Some(status)) =
        (spread_of(view, app), view.model.apps.get(&app), view.state.apps.get(&app))
    else {
        return Vec::new();
    };
    let counts = status.counts;
    let is_steady = counts.current_ready == view.wanted(app) && counts.current_ready == counts.current;
    let is_changing = counts.outdated + counts.trial + counts.held + counts.silent_ready > 0;
    if !is_steady || is_changing || declared.has_volumes() || counts.current <= spread.max_skew {
        return Vec::new();
    }
    let mut zones = zone_use(view, app, &declared.serving().spec, spread);
    let most = (u64::from(counts.current) * u64::from(view.limits.surge.0) / 1_000).max(1);
    let mut moves = count_moves(&mut zones, spread.max_skew, most);
    if moves.is_empty() {
        return Vec::new();
    }
    let mut is_moved = |slot: &ReplicaSlot| {
        let left = moves.entry(spread_domain(view, spread, view.state.replicas.at(*slot).node)).or_default();
        std::mem::replace(left, left.saturating_sub(1)) > 0
    };
    victims(view, app, ReplicaRole::Current, usize::MAX).into_iter().filter(|slot| is_moved(slot)).collect()
}

fn zone_use<'a>(
    view: &ClusterView<'a>,
    app: AppId,
    spec: &AppSpec,
    spread: &Spread,
) -> BTreeMap<SpreadDomain<'a>, ZoneUse> {
    let mut zones: BTreeMap<SpreadDomain<'a>, ZoneUse> = BTreeMap::new();
    for (node, _) in view.state.nodes().filter(|(node, _)| out_of_service(view, *node, spec).is_none()) {
        zones.entry(spread_domain(view, spread, node)).or_default().room += u32::from(has_room(view, app, spec, node));
    }
    zones.remove(&SpreadDomain::Label(None));
    // Placement counts standby replicas too.
    for (_, replica) in
        view.replicas_of(app).filter(|(_, replica)| replica.counts().current + replica.counts().standby > 0)
    {
        zones.entry(spread_domain(view, spread, replica.node)).or_default().replicas += 1;
    }
    zones
}

/// A replica that works is not given up for one on a node that is unreliable.
fn has_room(view: &ClusterView<'_>, app: AppId, spec: &AppSpec, node: NodeId) -> bool {
    let (Some(status), Some(backoff)) = (view.state.node(node), view.state.apps.get(&app).map(|app| &app.backoff))
    else {
        return false;
    };
    spec.resources.fits(&status.free())
        && spec.max_per_node.is_none_or(|most| view.replicas_on(app, node) < most)
        && status.distrust() + backoff.distrust(node, view.now) == 0
        && !backoff.is_full(node, view.now)
}

/// Returns how many replicas leave each zone.
fn count_moves<'a>(
    zones: &mut BTreeMap<SpreadDomain<'a>, ZoneUse>,
    max_skew: u32,
    most: u64,
) -> BTreeMap<SpreadDomain<'a>, u32> {
    let mut sources: std::collections::BinaryHeap<_> =
        zones.iter().map(|(zone, used)| (used.replicas, *zone)).collect();
    let mut targets: std::collections::BinaryHeap<_> =
        zones.values().filter(|used| used.room > 0).map(|used| (std::cmp::Reverse(used.replicas), used.room)).collect();
    let mut moves = BTreeMap::new();
    for _ in 0..most {
        let (Some((fullest, zone)), Some((std::cmp::Reverse(emptiest), room))) = (sources.pop(), targets.pop()) else {
            break;
        };
        if fullest <= emptiest + max_skew {
            break;
        }
        *moves.entry(zone).or_default() += 1;
        sources.push((fullest - 1, zone));
        targets.extend((room > 1).then_some((std::cmp::Reverse(emptiest + 1), room - 1)));
    }
    moves
}
