//! Finds the moves that restore an app's `spread` after nodes have returned, joined or got room.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::Spread;
use bellows_types::{AppId, NodeId, Reason};

use super::projection::{MoveCause, PlannedMove, Projection};
use crate::placement::filters::out_of_service;
use crate::plan::victims::{SpreadDomain, spread_domain, victims};
use crate::state::replica::{ReplicaRole, ReplicaSlot};

pub(super) fn repair(projection: &mut Projection<'_>) {
    for declared in projection.view.model.apps.values() {
        let Some(spread) = &declared.serving().spec.spread else { continue };
        if projection.has_budget(declared.id)
            && projection.zones_of(declared.id).values().any(|count| *count > spread.max_skew)
        {
            repair_app(projection, declared.id, spread);
        }
    }
}

fn repair_app(projection: &mut Projection<'_>, app: AppId, spread: &Spread) {
    let view = projection.view;
    let Some(spec) = view.model.apps.get(&app).map(|declared| &declared.serving().spec) else { return };
    let mut targets: BTreeMap<SpreadDomain<'_>, Vec<NodeId>> = BTreeMap::new();
    for node in projection.nodes.keys().filter(|node| out_of_service(&view, **node, spec).is_none()) {
        targets.entry(spread_domain(&view, spread, *node)).or_default().push(*node);
    }
    targets.remove(&SpreadDomain::Label(None));
    let zones = projection.zones_of(app).clone();
    let mut emptiest: BTreeSet<_> = targets.keys().map(|zone| (zones.get(zone).copied().unwrap_or(0), *zone)).collect();
    let mut fullest: BTreeSet<_> = zones.into_iter().map(|(zone, count)| (Reverse(count), zone)).collect();
    let mut sources = None;
    while projection.has_budget(app) && !projection.is_full() {
        let (Some((Reverse(most), from)), Some((fewest, to))) = (fullest.pop_first(), emptiest.pop_first()) else {
            return;
        };
        if most <= fewest + spread.max_skew {
            return;
        }
        let candidates =
            sources.get_or_insert_with(|| movable_by_zone(projection, app, spread)).entry(from).or_default();
        let Some(slot) = candidates.last().copied() else {
            emptiest.insert((fewest, to));
            continue;
        };
        let Some(node) = best_node(projection, slot, &targets[&to]) else {
            fullest.insert((Reverse(most), from));
            continue;
        };
        candidates.pop();
        let reason = Reason::new("spread", format!("the spread over \"{}\" was uneven", spread.by));
        projection.add(PlannedMove { slot, to: node, cause: MoveCause::Spread, reason });
        fullest.insert((Reverse(most - 1), from));
        emptiest.insert((fewest + 1, to));
    }
}

/// The best one of each zone comes last.
fn movable_by_zone<'a>(
    projection: &mut Projection<'a>,
    app: AppId,
    spread: &Spread,
) -> BTreeMap<SpreadDomain<'a>, Vec<ReplicaSlot>> {
    let view = projection.view;
    let mut zones: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for slot in victims(&view, app, ReplicaRole::Current, usize::MAX)
        .into_iter()
        .rev()
        .filter(|slot| projection.is_movable(*slot))
    {
        zones.entry(spread_domain(&view, spread, view.state.replicas.at(slot).node)).or_default().push(slot);
    }
    zones
}

fn best_node(projection: &mut Projection<'_>, slot: ReplicaSlot, nodes: &[NodeId]) -> Option<NodeId> {
    let replica = projection.replica(slot);
    let able: Vec<NodeId> = nodes.iter().copied().filter(|node| projection.accepts(*node, replica, None)).collect();
    able.into_iter()
        .min_by_key(|node| (projection.count_on(replica.app, *node), projection.nodes[node].reserved_share()))
}
